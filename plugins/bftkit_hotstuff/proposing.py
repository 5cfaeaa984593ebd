"""Creating and receiving proposals (Jolteon Fig. 2, Propose; HotStuff Algorithm 5)."""

from bftkit.core.block import ChainedBlock, block_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import BatchesAvailable, Received
from bftkit.core.outputs import Broadcast, EngineOutput, FetchBatches, Reject
from bftkit.core.votes import EquivocationProof
from bftkit_hotstuff.block_sync import add_if_wanted, is_in_reach, relay, want_block
from bftkit_hotstuff.leader_reputation import leader, may_lead
from bftkit_hotstuff.messages import Certificates, Proposal, RelayedProposal
from bftkit_hotstuff.pacemaker import may_resend, take_qc, take_tc
from bftkit_hotstuff.request_timers import is_unfinished, next_height, note_ordered, track_request
from bftkit_hotstuff.state import State
from bftkit_hotstuff.voting import cast_vote, repeat_vote

# --- The leader -------------------------------------------------------------------------------------------------------


def propose(state: State, out: list[EngineOutput]) -> None:
    """Propose a child of the newest certified block, if this replica is the leader and has pending work.

    A block with batches is committed only by certified blocks on top of it. So a leader without new batches proposes
    empty blocks until that has happened, and then broadcasts the last QC, which no block will carry.
    """
    if not may_propose(state):
        return
    height = next_height(state)
    taken = state.tree.batches_in_branch(block_of(state.high_qc))
    room = state.options.batches_per_block if height <= state.vote_limit else 0
    refs = tuple(state.pending.choose(room, taken))
    if not refs and not is_unfinished(state):
        broadcast_new_qc(state, out)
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
    """Return whether this replica leads the round, has not proposed yet, and has stored the certified branch."""
    return (
        state.voted_round < state.round
        and state.proposal is None
        and leader(state) == state.own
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
    """Broadcast a newly formed QC that no proposal will carry."""
    if state.unannounced:
        state.unannounced = False
        out.append(Broadcast(Certificates(state.high_qc, None)))


# --- The other replicas -----------------------------------------------------------------------------------------------


def on_proposal(state: State, event: Received) -> list[EngineOutput]:
    """Handle a proposal, accepting its block if the block is valid for the current round.

    The proposal's certificates are processed first, because they may advance this replica to the block's round.
    """
    out: list[EngineOutput] = []
    message: Proposal = event.message
    take_qc(state, message.block.justify, out)
    take_tc(state, message.tc, out)
    if message.round != state.round:
        add_if_wanted(state, message.block)
    elif state.proposal is None:
        # Relay only accepted proposals, because an author could resend a rejected one indefinitely.
        if accept(state, message, out, event.sender) and event.sender == message.block.author:
            relay(state, event.sender, RelayedProposal(message), out)
    elif state.proposal.block.author == message.block.author:
        _on_second_proposal(state, state.proposal, message, out)
    elif may_lead(state, message.block):
        state.rivals.setdefault(message.block.author, message)
    return out


def on_relayed_proposal(state: State, event: Received) -> list[EngineOutput]:
    """Process a proposal relayed by a member other than its author."""
    return on_proposal(state, Received(event.now, event.sender, event.message.proposal))


def accept(state: State, message: Proposal, out: list[EngineOutput], sender: ReplicaIndex) -> bool:
    """Accept a valid proposal, and fetch any missing batch bodies and parent block.

    Returns:
        Whether the proposal was accepted.
    """
    block = message.block
    if not is_valid_here(state, block, out):
        return False
    if not is_in_reach(state, block, out):
        want_block(state, block.justify, out)  # catch-up cannot help if no member has committed more
        return False
    if block.height <= state.committed or state.tree.is_orphan(block.header()) or repeats_a_batch(state, block):
        return False
    node = state.tree.add(block)
    node.proposal = message
    state.proposal = node
    node.missing = {ref.digest: ref for ref in block.refs if not state.pending.holds(ref)}
    if node.missing:
        # The sender first: if it has only relayed the proposal, the author probably does not reach this replica.
        sources = tuple(dict.fromkeys((sender, block.author, *state.others)))
        out.append(FetchBatches(tuple(node.missing.values()), sources, block.author))
    else:
        _note_complete(state, node)
    want_block(state, block.justify, out)
    state.tree.shrink(block_of(state.high_qc), node.id)
    return True


def repeats_a_batch(state: State, block: ChainedBlock) -> bool:
    """Return whether a block repeats a batch from one of its uncommitted ancestors."""
    taken = state.tree.batches_in_branch(block_of(block.justify))
    return any(ref.digest in taken for ref in block.refs)


def _note_complete(state: State, node: BlockNode) -> None:
    """Record how long the leader took to deliver its block and all batch bodies."""
    parent = state.tree.header(node.header.parent)
    is_next = parent is not None and node.round == parent.round + 1
    previous = parent.author if parent is not None and is_next else None
    state.slow_leaders.on_proposal(node.block.author, state.now, previous)


def is_valid_here(state: State, block: ChainedBlock, out: list[EngineOutput]) -> bool:
    """Return whether a block comes from its round's leader and has the correct height.

    Checks that depend on a missing parent pass for now, and `recheck_proposal` repeats them later.
    """
    if not may_lead(state, block):
        return False
    parent = state.tree.header(block_of(block.justify))
    if parent is not None and block.height != parent.height + 1:
        out.append(Reject(block.author, "the block's height is not its parent's height plus one"))
        return False
    return True


def recheck_proposal(state: State, out: list[EngineOutput]) -> None:
    """Replace the current round's block if its newly arrived parent shows that the block is invalid.

    The leader is unknown until the parent arrives, so a Byzantine member's block may have been accepted first. The
    block may also repeat a batch from the parent.
    """
    node = state.proposal
    if node is None or state.voted_round >= node.round:
        return
    if is_valid_here(state, node.block, out) and not repeats_a_batch(state, node.block):
        return
    state.proposal = None
    for message in state.rivals.values():
        if state.proposal is None:
            accept(state, message, out, message.block.author)


def _on_second_proposal(state: State, node: BlockNode, message: Proposal, out: list[EngineOutput]) -> None:
    """Handle a second proposal from the same leader in one round.

    The message is either the signed copy of this replica's own proposal, a retransmission, or equivocation.
    """
    first = node.proposal
    second = message.statement()
    if second.content == node.id:
        if first is None or not first.signature:
            node.proposal = message
            _note_complete(state, node)  # the broadcast has now been sent to the other members too
        elif may_resend(state, message.block.author):
            repeat_vote(state, node, out)  # a leader repeats its proposal only while it lacks a QC
    elif first is not None and first.signature:
        author = message.block.author
        state.report_equivocation(
            EquivocationProof(author, first.statement(), first.signature, second, message.signature), out
        )


def on_available(state: State, event: BatchesAvailable) -> list[EngineOutput]:
    """Track newly stored batches, and remove them from the current block's missing batches."""
    out: list[EngineOutput] = []
    node = state.proposal
    for ref in event.refs:
        if event.decided:
            note_ordered(state, ref)
        else:
            track_request(state, ref)
        if node is not None and node.missing.get(ref.digest) == ref:
            del node.missing[ref.digest]
            if not node.missing:
                _note_complete(state, node)
    return out
