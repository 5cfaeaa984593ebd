"""The voting rules, and the aggregation of votes into quorum certificates.

Jolteon Fig. 2, Vote; HotStuff Algorithm 4 and 5 for `three_chain`.
"""

from bftkit.core.block import ChainedBlock, round_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import Received
from bftkit.core.outputs import Broadcast, EngineOutput, Persist, Send
from bftkit.core.votes import EquivocationProof
from bftkit_hotstuff.messages import TimeoutCertificate, Vote, Voted
from bftkit_hotstuff.pacemaker import take_qc
from bftkit_hotstuff.state import State

# --- The voting rules -------------------------------------------------------------------------------------------------


def may_vote(state: State, node: BlockNode) -> bool:
    """Return whether a block follows a known parent, lies within the window, and satisfies the voting rules."""
    block, parent = node.block, state.tree.header(node.header.parent)
    if parent is None or node.height != parent.height + 1:
        return False
    # Empty blocks may exceed the window so that its last blocks can be committed, but only as far as a commit proof can
    # reach.
    if node.height > (state.vote_limit if block.refs else state.branch_limit):
        return False
    tc = node.proposal.tc if node.proposal is not None else None
    if state.options.rules == "jolteon":
        return jolteon_allows(block, tc)
    return three_chain_allows(block, tc, state.lock)


def jolteon_allows(block: ChainedBlock, tc: TimeoutCertificate | None) -> bool:
    """Return whether Jolteon's rule allows a vote for a block of the current round (FC'22, Fig. 2, Vote)."""
    qc_round = round_of(block.justify)
    # (1) "r = qc.r + 1"
    if block.round == qc_round + 1:
        return True
    # (2) "r = tc.r + 1 and qc.r >= max {qc_high.r | qc_high in tc}"
    return tc is not None and block.round == tc.round + 1 and qc_round >= tc.high_qc_round


def three_chain_allows(block: ChainedBlock, tc: TimeoutCertificate | None, lock: QuorumCertificate | None) -> bool:
    """Return whether HotStuff's rule allows a vote for a block of the current round (PODC'19, Alg. 1, safeNode)."""
    qc_round = round_of(block.justify)
    if block.round != qc_round + 1 and (tc is None or block.round != tc.round + 1):
        return False
    # Safety: the block "extends from lockedQC.node". Liveness: "qc.viewNumber > lockedQC.viewNumber". One comparison
    # covers both: rounds rise along a branch, and each round has at most one certified block.
    return lock is None or qc_round >= round_of(lock)


def lock_of(state: State, node: BlockNode) -> QuorumCertificate | None:
    """Return the QC that a vote for this block locks, if any."""
    # Jolteon needs no lock: a TIMEOUT carries the newest QC, and the TC made of them binds the next leader.
    if state.options.rules == "jolteon":
        return None
    # HotStuff Algorithm 5, "precommit": lock the certified parent of a certified parent.
    parent = state.tree.parent(node)
    return parent.block.justify if parent is not None else None


# --- Voting -----------------------------------------------------------------------------------------------------------


def try_vote(state: State, out: list[EngineOutput]) -> None:
    """Vote for the current block if its batches are available and the voting rules permit a vote."""
    node = state.proposal
    if node is None or node.missing or state.voted_round >= node.round:
        return
    if may_vote(state, node) and not state.is_left_behind:
        cast_vote(state, node, out)


def cast_vote(state: State, node: BlockNode, out: list[EngineOutput]) -> None:
    """Persist and send a vote for a block.

    The record includes the block, the newest QC and the lock. If this replica is the block's author, the proposal is
    broadcast too.
    """
    lock = lock_of(state, node)
    if lock is not None and (state.lock is None or round_of(lock) > round_of(state.lock)):
        state.lock = lock
    state.voted_round, state.voted_block = node.round, node.id
    newer = state.high_qc if round_of(state.high_qc) > round_of(node.block.justify) else None
    proposal = node.proposal
    state.voted_tc = proposal.tc if proposal is not None else None
    out.append(Persist(Voted(node.block, state.voted_tc, newer, state.lock)))
    if node.block.author == state.own and proposal is not None:
        out.append(Broadcast(proposal))
    out.append(Send(state.leader, state.vote_for(node)))


def repeat_vote(state: State, node: BlockNode, out: list[EngineOutput]) -> None:
    """Resend this replica's vote for the current block, unless the replica has not voted or has timed out."""
    if state.voted_block == node.id and not state.has_timed_out:
        out.append(Send(state.leader, state.vote_for(node)))


def counts_votes(state: State, round_number: int) -> bool:
    """Return whether this replica is the leader, and still lacks the QC of a round.

    A correct member cannot vote in a later round than the leader's, because the leader has not proposed there.
    """
    return state.is_leader and round_number == state.round


def on_vote(state: State, event: Received) -> list[EngineOutput]:
    """Count a vote.

    A quorum of matching votes forms the block's QC, which starts the next round.
    """
    out: list[EngineOutput] = []
    message: Vote = event.message
    if not counts_votes(state, message.round):
        return out
    result = state.votes.add(event.sender, message)
    if isinstance(result, EquivocationProof):
        state.report_equivocation(result, out)
    elif result is not None:
        take_qc(state, result, out)
        state.unannounced = True
    return out
