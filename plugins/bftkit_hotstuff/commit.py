"""The commit rule and commit proofs (Jolteon Fig. 2, Commit; HotStuff §5).

`commits_last` is the rule, `decide` applies it to the newest QC, and `commit_problem` checks a proof from elsewhere.
"""

from collections.abc import Sequence
from itertools import pairwise

from bftkit.core.block import ChainedHeader, block_of, chain_problem, follows
from bftkit.core.block_tree import BlockNode
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import EngineOutput
from bftkit_hotstuff.block_sync import report_behind, want_block
from bftkit_hotstuff.messages import LeaderRecord
from bftkit_hotstuff.request_timers import note_ordered
from bftkit_hotstuff.state import State
from bftkit_hotstuff.validation import block_refs_problem, certificate_problem, window_length

# --- The commit rule --------------------------------------------------------------------------------------------------


def commits_last(chain: Sequence[ChainedHeader], length: int) -> bool:
    """Return whether a certified chain, ordered newest first, commits its oldest block and that block's ancestors.

    `length` is 2 under Jolteon's rules and 3 under those of the first HotStuff paper.
    """
    # Jolteon Fig. 2, Commit: "two adjacent certified blocks" with "consecutive round numbers". HotStuff §5 wants three
    # direct parents. Links alone are not enough: another branch may have a certified block in a round that was skipped.
    return len(chain) == length and all(
        child.round == parent.round + 1 and follows(child, parent) for child, parent in pairwise(chain)
    )


def decided_branch(state: State, node: BlockNode) -> list[BlockNode]:
    """Return the blocks that a QC for `node` would commit, newest first."""
    branch = list(state.tree.branch(node.id))
    length = state.chain_length
    for place in range(len(branch) - length + 1):
        if commits_last([one.header for one in branch[place : place + length]], length):
            return branch[place + length - 1 :]
    return []


def decide(state: State, out: list[EngineOutput]) -> None:
    """Commit the blocks that the newest QC decides, ancestors first, each with its shortest proof."""
    if state.high_qc is state.undecided:
        return
    branch = list(state.tree.branch(block_of(state.high_qc)))
    if not branch:
        return
    state.settled = max(state.settled, settled_height(state, branch))
    if not state.tree.is_joined(branch[-1]) or state.is_left_behind:
        _close_gap(state, branch, out)
        return
    length = state.chain_length
    commits = state.tree.commit_branch(state.high_qc, length, lambda _, chain: commits_last(chain, length))
    if not commits:
        state.undecided = state.high_qc
        return
    for node, commit in commits:
        record_history(state, node)
        out.append(commit)
        for ref in node.block.refs:
            note_ordered(state, ref)
        state.failures = state.skipped_rounds = 0
    state.tree.prune()


def _close_gap(state: State, branch: list[BlockNode], out: list[EngineOutput]) -> None:
    """Fill the gap between the committed height and a certified branch, which is ordered newest first.

    The branch's voters have already committed its lower part, which catch-up will deliver. Those blocks are discarded
    to bound memory, because the branch keeps growing during a long state transfer.
    """
    settled = settled_height(state, branch)
    if settled > state.committed:
        voters = tuple(voter for voter in state.high_qc.signers if voter != state.own)
        report_behind(state, settled, voters, out)
        state.tree.discard_through(settled)
    lowest = next(node for node in reversed(branch) if node.height > settled)
    if lowest.height > max(settled, state.committed) + 1:
        want_block(state, lowest.block.justify, out)


def settled_height(state: State, branch: Sequence[BlockNode]) -> int:
    """Return a height that f + 1 correct members must have committed in order to certify this branch."""
    # A correct member votes for a block with batches only within the window above its stable checkpoint, and for an
    # empty one only `MAX_LINKS` above its committed height: see `may_vote`.
    filled = next((node.height for node in branch if node.block.refs), 0)
    return max(filled - window_length(state.context), branch[0].height - state.longest_branch)


# --- Proofs of decisions ----------------------------------------------------------------------------------------------


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why an entry's commit proof is invalid, or None if the proof is well-formed.

    The caller must still verify the signatures.
    """
    length = context.options.chain_length

    def rule(certificate: QuorumCertificate, chain: Sequence[ChainedHeader]) -> str | None:
        if not commits_last(chain[:length], length):
            return "the certified chain does not satisfy the commit rule"
        return certificate_problem(context, certificate)

    return chain_problem(entry, rule) or block_refs_problem(context, entry.refs)


# --- History of committed blocks, from which `leader_reputation.py` elects leaders ------------------------------------


def history_length(state: State) -> int:
    """Return the number of committed blocks in a full leader reputation history, which equals the group size."""
    return state.quorum.members


def leader_record(header: ChainedHeader) -> LeaderRecord:
    """Return the leader reputation record for a block."""
    return LeaderRecord(header.height, header.author, header.voters)


def record_history(state: State, node: BlockNode) -> None:
    """Add a committed block to the leader reputation history, and penalize members that have not voted recently."""
    if state.history and state.history[-1].height != node.height - 1:
        state.history.clear()
    state.history.append(leader_record(node.header))
    del state.history[: -history_length(state)]
    if len(state.history) == history_length(state):
        voters = voters_in(state.history)
        for member in range(state.quorum.members):
            if not voters >> member & 1:
                state.slow_leaders.on_missed_votes(member, state.now)


def voters_in(history: Sequence[LeaderRecord]) -> int:
    """Return the bit mask of the members that voted for the parent of any block in the history."""
    voters = 0
    for record in history:
        voters |= int.from_bytes(record.voters, "little")
    return voters


def rebuild_history(state: State, tip: ChainedHeader | None) -> None:
    """Rebuild the leader reputation history from a committed block and its stored ancestors."""
    history: list[LeaderRecord] = []
    header = tip
    while header is not None and header.height > state.context.start.position and len(history) < history_length(state):
        history.append(leader_record(header))
        parent = state.tree.get(header.parent)
        header = parent.header if parent is not None else None
    history.reverse()
    below = [record for record in state.history if history and record.height < history[0].height]
    if below and below[-1].height == history[0].height - 1:
        history = [*below, *history]
    state.history = history[-history_length(state) :]
