"""The messages, and the checks that a node applies before the engine sees them."""

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta

from bftkit import core
from bftkit.core.batch import refs_problem
from bftkit.core.block import quorum_problem, refs_digest
from bftkit.core.log import CommitEntry

NIL = bytes(32)
MAX_BATCHES = 64  # in one value


class Proposal(core.SignedMessage, frozen=True, tag=True):
    """The paper's PROPOSAL. A value is a list of batches."""

    height: core.Number
    round: core.Number
    refs: core.Refs
    valid_round: Annotated[int, Meta(ge=-1, le=2**53 - 1)]
    signature: core.Signature = b""

    def statement(self) -> core.Statement:
        return core.Statement("proposal", self.round, self.height, refs_digest((self.valid_round, *self.refs)))


class Vote(core.SignedMessage, frozen=True, tag=True):
    """The paper's PREVOTE or PRECOMMIT, for the digest of a value or for NIL."""

    kind: Literal["prevote", "precommit"]
    height: core.Number
    round: core.Number
    value: core.Digest
    signature: core.Signature = b""

    def statement(self) -> core.Statement:
        return core.Statement(self.kind, self.round, self.height, self.value)


class Certified(core.WireStruct, frozen=True, tag=True):
    """A value with a quorum of prevotes (a polka) or of precommits. It replaces the paper's gossip layer."""

    certificate: core.QuorumCertificate
    refs: core.Refs


class Lock(core.WireStruct, frozen=True, tag=True):
    """The record of lockedValue and lockedRound."""

    polka: Certified


Message = Proposal | Vote | Certified
Record = tuple[Proposal | Vote | Lock, ...]


def value_problem(context: core.EngineContext, refs: core.Refs) -> str | None:
    """The paper's valid(v)."""
    problem = refs_problem("a value", refs, MAX_BATCHES, len(context.membership), context.limits.max_batch_bytes)
    return problem or (None if refs else "a value is empty")


def certified_problem(context: core.EngineContext, message: Certified, *kinds: str) -> str | None:
    statement = message.certificate.statement
    if statement.kind not in kinds or statement.content != refs_digest(message.refs):
        return "a certificate has other votes"
    return value_problem(context, message.refs) or quorum_problem(context, message.certificate)


def proposer(context: core.EngineContext, height: int, round: int) -> int:
    """Return the leader of a round. The epoch's first height begins with the first member of the schedule."""
    return context.leaders.leader(max(0, height - context.start.position - 1) + round)


def check(context: core.EngineContext, sender: int, message: Message) -> str | None:
    """Return why the node must drop a message, or None."""
    match message:
        case Proposal(height, round, refs, valid_round):
            if sender != proposer(context, height, round) or valid_round >= round:
                return "a proposal has the wrong sender or valid round"
            return value_problem(context, refs)
        case Certified():
            return certified_problem(context, message, "prevote", "precommit")
    return None


def claims(sender: int, message: Message) -> Iterable[core.MemberSignature]:
    """List the signatures that the node must verify."""
    if isinstance(message, Certified):
        return message.certificate.claims()
    return [core.MemberSignature(sender, message.statement(), message.signature)]


def commit_problem(context: core.EngineContext, entry: CommitEntry) -> str | None:
    """Check a decision from a peer's log."""
    certificate = entry.proof.certificate
    if not certificate or entry.proof.links or certificate.statement.position != entry.position:
        return "the proof is not for this position"
    return certified_problem(context, Certified(certificate, entry.refs), "precommit")
