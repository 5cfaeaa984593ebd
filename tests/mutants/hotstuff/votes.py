"""Votes and proposals, broken on purpose (Jolteon Fig. 2, "Vote" and "Propose")."""

from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.block import VOTE_KIND, ChainedBlock
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.epoch import EngineLimits
from bftkit.core.inputs import BatchesAvailable, Received
from bftkit.core.membership import Member, Membership
from bftkit.core.outputs import Persist
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import Statement
from bftkit.core.votes import VoteTally
from bftkit_hotstuff import proposing, voting
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.messages import GENESIS_QC, Proposal, TimeoutCertificate, TimeoutVote, Vote
from bftkit_hotstuff.state import initial_state
from tests.mutants.hotstuff.schedules import aimed, calm, rough
from tests.mutants.runner import ConformanceHunt, DirectCheck, Mutant, doing_nothing


def _unrecorded(original: Any) -> Any:
    def cast_vote(state: Any, node: Any, out: list[Any]) -> None:
        original(state, node, out)
        out[:] = [output for output in out if not isinstance(output, Persist)]

    return cast_vote


def _without_bodies(original: Any) -> Any:
    def try_vote(state: Any, out: list[Any]) -> None:
        if state.proposal is not None:
            state.proposal.missing = {}
        original(state, out)

    return try_vote


def _after_a_timeout(original: Any) -> Any:
    def time_out(state: Any, out: list[Any]) -> None:
        before = state.voted_round
        original(state, out)
        state.voted_round = before

    return time_out


def _replaceable(original: Any) -> Any:
    def compare(state: Any, node: Any, message: Any, out: list[Any]) -> None:
        if message.statement().content != node.id and not state.has_timed_out:
            second = state.tree.add(message.block)
            second.proposal = message
            state.proposal, state.voted_round = second, node.round - 1
            return
        original(state, node, message, out)

    return compare


def _any_certificate(original: Any) -> Any:
    def jolteon_allows(block: Any, tc: Any) -> bool:
        return bool(original(block, tc)) or (tc is not None and block.round == tc.round + 1)

    return jolteon_allows


def _old_certificates_get_no_vote() -> str | None:
    """A block on an older certificate than its timeout certificate speaks of gets no vote."""
    qc = QuorumCertificate(Statement(VOTE_KIND, 3, 0, bytes(32)), b"\x07", ())
    tc = TimeoutCertificate(4, tuple(TimeoutVote(who, who + 1, bytes(64)) for who in range(3)), qc)
    block = ChainedBlock(5, 1, 0, (), GENESIS_QC)
    if not voting.jolteon_allows(msgspec.structs.replace(block, justify=qc), tc):
        return "a block on the newest certificate gets no vote"
    return "it gets one" if voting.jolteon_allows(block, tc) else None


class _Mixed(VoteTally):
    """Counts all votes of a round together, for any block."""

    __slots__ = ()

    def certificate(self, content: bytes) -> QuorumCertificate | None:
        if not self._quorum.is_quorum(self._votes):
            return None
        chosen = {signer: self._votes[signer][1] for signer in sorted(self._votes)[: self._quorum.max_signers]}
        statement = next(vote for vote, _ in self._votes.values() if vote.content == content)
        return QuorumCertificate.of(statement, chosen, self._quorum.members)


def _mixed(original: Any) -> Any:
    return lambda self, quorum: _Mixed(quorum)


def _ordered_when_proposed(original: Any) -> Any:
    def accept(state: Any, message: Any, out: list[Any], sender: int) -> None:
        original(state, message, out, sender)
        if state.proposal is not None:
            for ref in state.proposal.block.refs:
                state.pending.discard(ref.digest)
                state.tracked.pop(ref.digest, None)

    return accept


def _what_was_proposed_waits_on() -> str | None:
    """A batch waits until it is committed, also while a block names it that may be left behind."""
    members = Membership(tuple(Member(f"n{who}", bytes([who + 1]) * 32) for who in range(4)), FaultModel.BYZANTINE)
    context = EngineContext(0, members, HotStuffOptions(), EngineLimits())
    state = initial_state(context, CheckpointCertificate(EMPTY_CHECKPOINT, None))
    ref = BatchRef(bytes(32), 1, 1, 1)
    proposing.on_available(state, BatchesAvailable(0, (ref,)))
    proposing.on_proposal(state, Received(0, 1, Proposal(ChainedBlock(1, 1, 1, (ref,), GENESIS_QC), None)))
    return None if state.pending.holds(ref) else "it does not"


def _newest_lock(original: Any) -> Any:
    def cast_vote(state: Any, node: Any, out: list[Any]) -> None:
        lock = voting.lock_of(state, node)
        original(state, node, out)
        if lock is not None:
            state.lock = lock

    return cast_vote


def _voting_ahead(to: int, message: Any) -> list[Any]:
    """Vote in many later rounds too."""
    if not isinstance(message, Vote):
        return [message]
    return [msgspec.structs.replace(message, round=message.round + ahead) for ahead in range(40)]


def _proposing_twice(to: int, message: Any) -> list[Any]:
    """Follow each proposal with one for the same round that has no batches."""
    if not isinstance(message, Proposal):
        return [message]
    return [message, msgspec.structs.replace(message, block=msgspec.structs.replace(message.block, refs=()))]


def _voting_for_another_block(to: int, message: Any) -> list[Any]:
    """Vote for a block that no leader has proposed."""
    return [msgspec.structs.replace(message, block=bytes(32)) if isinstance(message, Vote) else message]


def _a_false_leader_gives_way() -> str | None:
    """Who has spoken before the leader loses the round to him once the parent shows who leads it."""
    members = Membership(tuple(Member(f"n{who}", bytes([who + 1]) * 32) for who in range(4)), FaultModel.BYZANTINE)
    context = EngineContext(0, members, HotStuffOptions(leaders="reputation"), EngineLimits())
    state = initial_state(context, CheckpointCertificate(EMPTY_CHECKPOINT, None))
    parent = ChainedBlock(1, 1, 1, (), GENESIS_QC)
    qc = QuorumCertificate(Statement(VOTE_KIND, 1, 0, parent.header().id), b"\x07", ())
    for author in (3, 2):
        proposing.on_proposal(state, Received(0, author, Proposal(ChainedBlock(2, 2, author, (), qc), None)))
    state.tree.add(parent)
    proposing.recheck_proposal(state, [])
    return None if state.proposal is not None and state.proposal.block.author == 2 else "he keeps it"


def _wherever(original: Any) -> Any:
    return lambda state, node: voting.jolteon_allows(node.block, None) and node.round == state.round


def _one_correct_vote(original: Any) -> Any:
    def is_redundant(engine: Any, sender: int, message: Any) -> bool:
        tally = engine.state.votes.tallies.get(("vote", message.round)) if isinstance(message, Vote) else None
        return tally is not None and tally.includes_correct(message.block)

    return is_redundant


MUTANTS = (
    Mutant(
        "hotstuff: votes are surplus before the quorum is full",
        "Votes are dropped unverified once f + 1 members have voted alike.",
        "bftkit_hotstuff.engine:is_redundant",
        _one_correct_vote,
        (ConformanceHunt("hotstuff", "surplus", 4),),
    ),
    Mutant(
        "hotstuff: votes are kept for any round to come",
        "Votes whose proposals may be on their way are kept without a bound.",
        "bftkit_hotstuff.voting:ROUNDS_AHEAD",
        lambda original: 1 << 60,
        (calm(speak=_voting_ahead),),
    ),
    Mutant(
        "hotstuff: only what was decided counts as a vote",
        "A member whose vote may have decided something says that it has not voted, until it learns of the decision.",
        "bftkit_hotstuff.engine:_has_voted",
        lambda original: lambda state: state.committed > state.context.start.position,
        (ConformanceHunt("hotstuff", "admitted", 4),),
    ),
    Mutant(
        "hotstuff: a vote is not recorded",
        "A vote leaves without the record of its block and the newest QC (Jolteon Fig. 2; here: durable first).",
        "bftkit_hotstuff.voting:cast_vote",
        _unrecorded,
        (rough(),),
    ),
    Mutant(
        "hotstuff: a vote without the body",
        "A replica votes for batches that it does not hold.",
        "bftkit_hotstuff.voting:try_vote",
        _without_bodies,
        (rough(),),
    ),
    Mutant(
        "hotstuff: a vote after a timeout",
        "A replica votes in a round that it has given up (Jolteon Fig. 2, Timeout).",
        "bftkit_hotstuff.pacemaker:time_out",
        _after_a_timeout,
        (rough(),),
    ),
    Mutant(
        "hotstuff: two votes in a round",
        "A second block of a leader is voted for like the first (Jolteon Fig. 2, r > r_vote).",
        "bftkit_hotstuff.proposing:_on_second_proposal",
        _replaceable,
        (calm(speak=_proposing_twice),),
    ),
    Mutant(
        "hotstuff: rounds of the newest certificates are not compared",
        "After a timeout any parent will do (Jolteon Fig. 2, qc.r >= max).",
        "bftkit_hotstuff.voting:jolteon_allows",
        _any_certificate,
        (DirectCheck(_old_certificates_get_no_vote),),
    ),
    Mutant(
        "hotstuff: votes for all blocks are one",
        "A certificate counts all votes of a round, for any block.",
        "bftkit_hotstuff.certificates:Ed25519Certificates.votes",
        _mixed,
        (calm(speak=_voting_for_another_block),),
    ),
    Mutant(
        "hotstuff: an orphan keeps its batches",
        "A batch that was proposed once is never proposed again, though its block is orphaned.",
        "bftkit_hotstuff.proposing:accept",
        _ordered_when_proposed,
        (rough(), DirectCheck(_what_was_proposed_waits_on)),
    ),
    Mutant(
        "hotstuff: the parent is not looked at",
        "A block gets a vote without its parent, at any height.",
        "bftkit_hotstuff.voting:may_vote",
        _wherever,
        (rough(),),
    ),
    Mutant(
        "hotstuff: the first proposal keeps the round",
        "A block that came before its parent stays, also where the parent shows that another member leads.",
        "bftkit_hotstuff.proposing:recheck_proposal",
        doing_nothing,
        (DirectCheck(_a_false_leader_gives_way),),
    ),
    Mutant(
        "hotstuff: the lock falls",
        "A vote locks what it says, also where an earlier one has locked a later block (HotStuff Algorithm 5).",
        "bftkit_hotstuff.voting:cast_vote",
        _newest_lock,
        (aimed(rules="three_chain"),),
    ),
)
"""All of them."""
