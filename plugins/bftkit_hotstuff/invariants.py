"""HotStuff's safety invariants, which the test kit checks after each step.

Most of them restrict what honest members sign, across crashes, rounds and Byzantine behaviour of others.
"""

from collections.abc import Container
from itertools import pairwise
from typing import Any, NamedTuple

from bftkit.core.block_tree import MAX_SIDE_BLOCKS
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import VOTE_KIND, block_of, headers_of, round_of
from bftkit.core.ids import MemberIndex
from bftkit.core.log import Commit
from bftkit.core.statement import Statement
from bftkit_hotstuff.block_sync import MAX_WANTED
from bftkit_hotstuff.messages import MAX_BLOCKS, PROPOSAL_KIND, TIMEOUT_KIND
from bftkit_hotstuff.retransmission import REPEAT_FETCH, REPEAT_ROUND, REPEAT_TIMEOUT
from bftkit_hotstuff.state import State

CHAINS = {"jolteon": 2, "three_chain": 3}
"""Commit chain length for each rule set, duplicated here to keep the check independent of the engine."""


class HotStuffInvariants:
    """Checks HotStuff's invariants across all honest members of one simulation."""

    def __init__(self, members: int) -> None:
        self._voted: list[dict[int, bytes]] = [{} for _ in range(members)]
        """The block that each member voted for, by round."""
        self._timed_out = [0] * members
        """For each member, the highest round for which it signed a TIMEOUT, which is the last round of a view."""
        self._certified: dict[int, bytes] = {}
        """The id of the unique certified block in each round."""
        self._decided: dict[int, bytes] = {}
        """Ids of committed blocks by height."""
        self._marks = [Marks()] * members
        """Each member's monotonic counters after its last step."""
        self._recorded = [Marks()] * members
        """Each member's monotonic counters as last persisted."""

    def signs(self, member: MemberIndex, statement: Statement) -> str | None:
        """Return the invariant that an honest member would violate by signing a statement, or None."""
        kind, number, _ = statement.slot
        if kind == TIMEOUT_KIND:
            self._timed_out[member] = max(self._timed_out[member], number)
        elif kind == VOTE_KIND:
            return self._votes_for(member, number, statement.content)
        elif kind == PROPOSAL_KIND and number <= self._timed_out[member] and number not in self._voted[member]:
            return f"the member proposes in round {number} after it has timed out in round {self._timed_out[member]}"
        return None

    def _votes_for(self, member: MemberIndex, number: int, block: bytes) -> str | None:
        if number <= self._timed_out[member]:
            return f"the member votes in round {number} after it has timed out in round {self._timed_out[member]}"
        known = self._voted[member].setdefault(number, block)
        return None if known == block else f"the member votes twice in round {number}"

    def decided(self, position: int, certificate: QuorumCertificate) -> str | None:
        """Check that a commit certificate does not conflict with earlier certificates."""
        return self._note_certified(certificate)

    def _note_certified(self, certificate: QuorumCertificate) -> str | None:
        number, block = round_of(certificate), block_of(certificate)
        first = self._certified.setdefault(number, block)
        return None if first == block else f"two blocks are certified in round {number}"

    def forgotten(self, engine: Any, running: Container[str]) -> str | None:
        """Describe any pending work that has no running timer, or return None."""
        state: State = engine.state
        for timer, is_needed, what in (
            (REPEAT_ROUND, _has_work(state), "payloads to be committed"),
            (REPEAT_FETCH, bool(state.wanted), "missing blocks"),
            (REPEAT_TIMEOUT, state.has_timed_out, "the end of the view"),
        ):
            if is_needed and timer not in running:
                return what
        return None

    def stepped(self, member: MemberIndex, engine: Any) -> str | None:
        """Check that a member's rounds never decrease, its commits match other members', and its tables are bounded."""
        state: State = engine.state
        marks = marks_of(state)
        if not marks.are_not_below(self._marks[member]):
            return f"a round number decreased: {marks} after {self._marks[member]}"
        self._marks[member] = marks
        newest = max(marks.high_qc, state.tc.round if state.tc is not None else 0)
        if state.round != newest + 1:
            return f"the member is in round {state.round}, but its newest certificate is from round {newest}"
        return (
            self._note_certified(state.high_qc)
            or _tc_problem(state)
            or self._committed(state)
            or _branch_problem(state, state.high_qc, "newest certificate")
            or _branch_problem(state, state.lock, "lock")
            or _size_problem(state)
        )

    def _committed(self, state: State) -> str | None:
        tip = state.tree.tip
        if self._decided.setdefault(tip.height, tip.id) != tip.id:
            return f"two members committed different blocks at height {tip.height}"
        return None

    def proved(self, member: MemberIndex, engine: Any, commit: Commit) -> str | None:
        """Check that a certified chain in consecutive rounds commits the block (Jolteon Fig. 2; HotStuff §5)."""
        certificate = commit.proof.certificate
        chain = headers_of(commit.proof.links)
        if certificate is None or not chain:
            return f"height {commit.position} was committed without a chain"
        if (round_of(certificate), block_of(certificate)) != (chain[0].round, chain[0].id):
            return f"height {commit.position} was committed with votes for another block"
        length = CHAINS[engine.state.options.rules]
        rounds = [header.round for header in chain[:length]]
        if rounds != list(range(chain[0].round, chain[0].round - length, -1)):
            return f"height {commit.position} was committed by an invalid chain with rounds {rounds}"
        if any(child.parent != parent.id for child, parent in pairwise(chain)):
            return f"height {commit.position} was committed by blocks that do not extend each other"
        return None

    def recorded(self, member: MemberIndex, engine: Any) -> None:
        """Record a member's persisted round numbers, which must survive a restart (Jolteon Fig. 2).

        Only the certificates in the last vote and the last TIMEOUT are guaranteed to be persisted.
        """
        state: State = engine.state
        high = self._recorded[member].high_qc
        if state.timeout is not None:
            high = max(high, round_of(state.timeout.high_qc))
        if state.proposal is not None and state.has_voted:
            high = max(high, round_of(state.proposal.node.block.justify))
        self._recorded[member] = marks_of(state)._replace(round=high + 1, high_qc=high)

    def restarted(self, member: MemberIndex) -> None:
        """Reset a restarted member's expected round numbers to the values that the member had persisted."""
        self._marks[member] = self._recorded[member]


class Marks(NamedTuple):
    """A member's round numbers that must never decrease."""

    round: int = 1
    voted_round: int = 0
    high_qc: int = 0
    lock: int = 0

    def are_not_below(self, others: Marks) -> bool:
        """Return whether every field is at least as high as the same field of `others`."""
        return all(own >= other for own, other in zip(self, others, strict=True))


def marks_of(state: State) -> Marks:
    """Return a member's monotonic counters, representing each certificate by its round."""
    lock = round_of(state.lock) if state.lock is not None else 0
    return Marks(state.round, state.voted_round, round_of(state.high_qc), lock)


def _has_work(state: State) -> bool:
    """Return whether a payload is waiting to be proposed, or is in a certified but uncommitted block."""
    branch = state.tree.branch(block_of(state.high_qc))
    return bool(state.offers) or any(node.block.payload is not None for node in branch)


def _tc_problem(state: State) -> str | None:
    """Return an error message if a member's TC lacks a quorum of TIMEOUTs or omits their highest QC."""
    tc = state.tc
    if tc is None:
        return None
    signers = {vote.signer for vote in tc.votes}
    if not state.quorum.is_quorum(signers) or not all(0 <= signer < state.quorum.members for signer in signers):
        return f"the TC for round {tc.round} lacks a quorum: it is signed by members {sorted(signers)}"
    newest = max(vote.high_qc_round for vote in tc.votes)
    if round_of(tc.high_qc) < newest:
        return f"the TC for round {tc.round} hides a QC from round {newest}"
    return None


def _branch_problem(state: State, certificate: QuorumCertificate | None, what: str) -> str | None:
    """Return why a certified block conflicts with the last committed block, or None if no conflict is known.

    An older certified block may be on an abandoned branch, and the ancestors of some blocks are unknown.
    """
    tip = state.tree.tip
    if certificate is None or round_of(certificate) < tip.round:
        return None
    lowest = None
    for node in state.tree.branch(block_of(certificate)):
        lowest = node.header
    joined = lowest is None or lowest.height != tip.height + 1 or lowest.parent == tip.id
    if not joined or (round_of(certificate) == tip.round and block_of(certificate) != tip.id):
        return f"the {what} from round {round_of(certificate)} conflicts with the committed branch"
    return None


def _size_problem(state: State) -> str | None:
    """Return an error message if any of the engine's tables has outgrown its bound."""
    if state.tree.uncommitted > state.longest_branch + MAX_BLOCKS + MAX_SIDE_BLOCKS:
        return f"the member keeps {state.tree.uncommitted} blocks that are not committed"
    tree = state.tree
    for node in tree.nodes.values():
        if node.height <= state.stable:
            return f"the member keeps a block at height {node.height}, although height {state.stable} is stable"
        if node.height > state.committed and tree.is_orphan(node.header):
            return f"the member keeps a block at height {node.height} that conflicts with the committed branch"
    if len(state.votes.tallies) > 1:
        return f"the member counts votes in {len(state.votes.tallies)} rounds, not only in the current one"
    if len(state.wanted) > MAX_WANTED:
        return f"the member asks for {len(state.wanted)} blocks, more than {MAX_WANTED}"
    return None
