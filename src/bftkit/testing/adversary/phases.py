"""Sort the messages of any engine into phases, without a description of the engine.

Independent random losses rarely break a consensus protocol, because retransmission repairs them. A fork needs
correlated faults, so each move of the adversary affects all messages of a phase (round-based faults; Winter et al.,
"Randomized Testing of Byzantine Fault Tolerant Algorithms", OOPSLA 2023).
"""

from collections.abc import Container
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple, Protocol, Self

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import MemberIndex, canonical
from bftkit.core.statement import SignedMessage, Statement

DECISION = "decision"
"""The kind of the phase in which a member is the first to decide a position."""

BLOCKS = "blocks"
"""The kind of the phase in which hosts send each other the blocks that their engines order."""

VOTES, PROPOSALS, VIEW_CHANGES = SORTS = ("votes", "proposals", "view changes")
"""The kinds of the phases that span a view. Each message belongs to one of these too."""

ALL = "all"
"""The kind that stands for all of `SORTS` in a move."""

_NAMES_OF_VIEW_CHANGES = ("ViewChange", "NewView", "Suspect", "Timeout", "RequestVote", "PreVote", "Election")
_NAMES_OF_PROPOSALS = ("PrePrepare", "Propos", "Append", "Block")
_VIEW_FIELDS = ("view", "term", "round")


class Phase(NamedTuple):
    """One step of a protocol: all messages of one kind, view and position.

    A signed message has the slot of its statement, and a message that forwards signatures has the slot of the first.
    Any other message is named after its type, and has its sender's view and next position.
    """

    kind: str
    view: int
    position: int | None = None
    """None for a phase that spans a view."""

    def __str__(self) -> str:
        return f"{self.kind} v{self.view}" + ("" if self.position is None else f" p{self.position}")


def span_of(message: Any, sender_view: int) -> Phase:
    """Return the phase without a position to which a message belongs: its sort, in the view that it names.

    The sender's view is the limit, because a message may name one of the many rounds of a view.
    """
    named = next((view for name in _VIEW_FIELDS if (view := getattr(message, name, None)) is not None), sender_view)
    return Phase(sort_of(type(message).__name__), min(named, sender_view))


@lru_cache
def sort_of(name: str) -> str:
    """Classify a message as a proposal, a view change or else a vote, by the name of its type."""
    if name.endswith("Reply"):
        return VOTES  # a `RequestVoteReply` of Raft is the vote itself
    if any(part in name for part in _NAMES_OF_VIEW_CHANGES):
        return VIEW_CHANGES
    return PROPOSALS if any(part in name for part in _NAMES_OF_PROPOSALS) else VOTES


class Target(Protocol):
    """A bare engine or a node of a chain, as the adversary sees it."""

    @property
    def number(self) -> int:
        """The number by which moves list the target. Twins have different numbers."""

    @property
    def identity(self) -> MemberIndex:
        """The member whose key the target uses."""

    @property
    def honest(self) -> bool:
        """Whether the target follows the protocol and has no twin."""


@dataclass(eq=False, slots=True)
class Packet[T: Target]:
    """One distinct message of one sender, with all that the adversary can see in it."""

    sender: T
    message: Any
    encoded: bytes
    phase: Phase
    span: Phase
    is_proposal: bool = False
    is_vote: bool = False
    """Whether the message is signed, is not a proposal, and could as well come from another member."""
    is_for_value: bool = False
    """Whether the message is a vote for a value, unlike a nil vote or a timeout."""
    statement: Statement | None = None
    """What the sender has signed, if anything."""
    signers: dict[Statement, list[MemberIndex]] = field(default_factory=dict)
    """All signatures in the message."""
    evidence: int = -1
    """The highest view of a vote for a value that the message forwards, or -1."""
    receivers: dict[T, tuple[int, int, int] | None] = field(default_factory=dict)
    """The targets to which it was addressed, each with its progress after the last delivery, if there was one."""

    @classmethod
    def of(
        cls,
        spec: EngineSpec,
        sender: T,
        message: Any,
        values: Container[bytes],
        *,
        view: int,
        position: int,
        is_proposal: bool,
        is_vote: bool,
    ) -> Self:
        """Examine an engine's message.

        Args:
            spec: The engine.
            sender: The target that sends the message.
            message: The message, with its signature.
            values: The signed digests that stand for values.
            view: The sender's view.
            position: The last position in the sender's log.
            is_proposal: Whether the message is a proposal.
            is_vote: Whether the message is a vote.
        """
        statement = message.statement() if isinstance(message, SignedMessage) else None
        signers: dict[Statement, list[MemberIndex]] = {}
        for claim in spec.claims(sender.identity, message):
            signers.setdefault(claim.statement, []).append(claim.signer)
        first, name = statement or (None if is_proposal else next(iter(signers), None)), type(message).__name__
        if first is None:
            phase = Phase(name, view, position + 1)
        else:
            phase = Phase(name if is_proposal else first.kind, first.view, first.position)
        return cls(
            sender,
            message,
            canonical((sender.number, message)),
            phase,
            span_of(message, view),
            is_proposal,
            is_vote,
            is_vote and statement is not None and statement.content in values,
            statement,
            signers,
            max((each.view for each in signers if each != statement and each.content in values), default=-1),
        )
