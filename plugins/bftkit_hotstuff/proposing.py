"""Creating and receiving proposals (Jolteon Fig. 2, Propose; HotStuff Algorithm 5)."""

from bftkit.core.block import ChainedBlock, block_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.inputs import BatchesAvailable, Received
from bftkit.core.outputs import Broadcast, EngineOutput, FetchBatches, Reject
from bftkit.core.votes import EquivocationProof
from bftkit_hotstuff.block_sync import is_in_reach, take_blocks, want_block
from bftkit_hotstuff.messages import Certificates, Proposal
from bftkit_hotstuff.pacemaker import may_resend, send_certificates, take_qc, take_tc
from bftkit_hotstuff.progress import is_unfinished, next_height
from bftkit_hotstuff.state import State
from bftkit_hotstuff.views import last_round
from bftkit_hotstuff.voting import cast_vote, repeat_vote

# --- The leader -------------------------------------------------------------------------------------------------------


def propose(state: State, out: list[EngineOutput]) -> None:
    """Propose a child of the newest certified block, if this replica is the leader and has work.

    The block takes the offers in their order. It is committed only by certified blocks on top of it, so a leader
    without new offers proposes empty blocks until that has happened.
    """
    if not may_propose(state):
        return
    height = next_height(state)
    taken = state.tree.batches_in_branch(block_of(state.high_qc))
    room = state.options.batches_per_block if height <= state.vote_limit else 0
    refs = tuple(ref for digest, ref in state.offers.items() if digest not in taken)[:room]
    if not refs and not is_unfinished(state):
        return
    # Jolteon Fig. 2, Propose: extend qc_high, with the TC of the previous round if that round has no QC. Entering the
    # round took the QC inside that TC, so no correct member has a newer one that would forbid its vote.
    block = ChainedBlock(state.round, height, state.own, refs, state.high_qc)
    node = state.tree.add(block)
    node.proposal = Proposal(block, state.entry_tc)
    state.proposal = node
    state.unannounced = False
    cast_vote(state, node, out)
    state.tree.shrink(block_of(state.high_qc), node.id)


def may_propose(state: State) -> bool:
    """Return whether this replica leads the view, may still vote in the round, and has stored the certified branch."""
    return (
        state.is_leader
        and state.voted_round < state.round < last_round(state.view)
        and state.proposal is None
        and is_joined(state)
        and next_height(state) <= state.branch_limit
    )


def is_joined(state: State) -> bool:
    """Return whether all blocks between the committed tip and the newest certified block are stored locally.

    Without them, the leader might order a batch again that a missing block contains.
    """
    branch = list(state.tree.branch(block_of(state.high_qc)))
    if branch:
        return state.tree.is_joined(branch[-1])
    return state.tree.tip is not None and state.tree.tip.id == block_of(state.high_qc)


def broadcast_new_qc(state: State, out: list[EngineOutput]) -> None:
    """Broadcast a newly formed QC that no proposal has carried."""
    if state.unannounced:
        state.unannounced = False
        out.append(Broadcast(Certificates(state.high_qc, None)))


# --- The other replicas -----------------------------------------------------------------------------------------------


def on_proposal(state: State, event: Received) -> list[EngineOutput]:
    """Handle a proposal, accepting its block if the block is valid for the current round.

    The proposal's certificates are processed first. They advance this replica at least to the block's round.
    """
    out: list[EngineOutput] = []
    message: Proposal = event.message
    take_qc(state, message.block.justify, out)
    take_tc(state, message.tc, out)
    if message.round != state.round:
        _on_late_proposal(state, message.block, out)
    elif state.proposal is None:
        accept(state, message, out)
    else:
        _on_second_proposal(state, state.proposal, message, out)
    return out


def accept(state: State, message: Proposal, out: list[EngineOutput]) -> None:
    """Make a valid proposal the current round's, and request its batches and any missing parent block."""
    block = message.block
    parent = state.tree.header(block_of(block.justify))
    if parent is not None and block.height != parent.height + 1:
        out.append(Reject(block.author, "the block's height is not its parent's height plus one"))
        return
    if not is_in_reach(state, block, out):
        want_block(state, block.justify, out)  # catch-up cannot help if no member has committed more
        return
    if block.height <= state.committed or state.tree.is_orphan(block.header()):
        return
    node = state.tree.add(block)
    node.proposal = message
    state.proposal = node
    node.missing = {ref.digest: ref for ref in block.refs}
    fetch_batches(state, node, out)
    want_block(state, block.justify, out)
    state.tree.shrink(block_of(state.high_qc), node.id)


def fetch_batches(state: State, node: BlockNode, out: list[EngineOutput]) -> None:
    """Ask the host for the batches of a proposed block that it has not yet reported as available."""
    if node.missing:
        author = node.block.author
        sources = tuple(dict.fromkeys((author, *state.others)))
        out.append(FetchBatches(tuple(node.missing.values()), sources, author))


def _on_late_proposal(state: State, block: ChainedBlock, out: list[EngineOutput]) -> None:
    """Store the block of an earlier round if it is being fetched, or else tell its author that the round is over."""
    block_id = block.header().id
    if block_id in state.wanted:
        take_blocks(state, block_id, (block,))
    else:
        send_certificates(state, block.author, out)


def _on_second_proposal(state: State, node: BlockNode, message: Proposal, out: list[EngineOutput]) -> None:
    """Handle a second proposal in one round.

    The message is either the signed copy of this replica's own proposal, a retransmission, or equivocation.
    """
    first = node.proposal
    second = message.statement()
    is_signed = first is not None and bool(first.signature)
    if second.content == node.id:
        if not is_signed:
            node.proposal = message
        if may_resend(state, state.leader):
            repeat_vote(state, node, out)  # a leader repeats its proposal only to members whose votes it lacks
    elif is_signed:
        evidence = EquivocationProof(state.leader, first.statement(), first.signature, second, message.signature)
        state.report_equivocation(evidence, out)


# --- The host ---------------------------------------------------------------------------------------------------------


def on_available(state: State, event: BatchesAvailable) -> list[EngineOutput]:
    """Add or withdraw the host's offers, and remove the batches from those that the current block lacks."""
    node = state.proposal
    for ref in event.refs:
        if event.decided:
            state.offers.pop(ref.digest, None)
        else:
            state.offers[ref.digest] = ref
        if node is not None and node.missing.get(ref.digest) == ref:
            del node.missing[ref.digest]
    return []
