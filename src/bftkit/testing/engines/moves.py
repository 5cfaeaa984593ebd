"""The moves with which the adversary attacks a group of bare engines."""

from enum import StrEnum
from typing import NamedTuple

import msgspec

DECISION = "decision"
"""The kind of the phase in which a member is the first to decide a position."""

BODIES = "bodies"
"""The kind of the phase in which members fetch batch bodies."""


class Phase(NamedTuple):
    """One step of a protocol: all messages of one kind, view and position.

    A signed message has the slot of its statement, and a message that forwards signatures has the slot of the first.
    Any other message is named after its type, and has its sender's view and next position.
    """

    kind: str
    view: int
    position: int

    def __str__(self) -> str:
        return f"{self.kind} v{self.view} p{self.position}"


class Tactic(StrEnum):
    """What a move does to the members that it lists. The moves of a phase take effect in this order."""

    WITHHOLD = "withhold"
    """The members do not see the certificate of this phase, although it forms.

    They receive the votes up to just below a quorum, and a dissenting vote from each Byzantine member. Later messages
    that carry the certificate are held back too, except proposals. In a phase without votes they receive nothing.
    """
    MUTE = "mute"
    """The members' messages of this phase are held back."""
    THIN = "thin"
    """About half of the messages of this phase are held back from the members, whatever they carry."""
    ISOLATE = "isolate"
    """The members are disconnected and paused, and those that were isolated before are reconnected."""
    COMPACT = "compact"
    """The members learn of their newest stable checkpoint, which the adversary has held back."""
    RESTART = "restart"
    """The members crash, and restart from their records."""
    REVEAL = "reveal"
    """The members receive all messages of an earlier phase, and its certificate from a Byzantine member."""
    TIMEOUT = "timeout"
    """The members' clocks jump ahead until their timers have made them enter a new phase."""
    SUBMIT = "submit"
    """Each member receives a new batch that no other member has."""
    FORGE = "forge"
    """The members receive a variant of each Byzantine message before the original, with its certificate."""
    HIDE = "hide"
    """The member that decides is isolated, and the votes are withheld from the others, which must decide again.

    If the others would need that member, because it is Byzantine or another is isolated already, this is `FORGET`.
    """
    FORGET = "forget"
    """The member that decides crashes before it logs the decision, and the votes are withheld from all members.

    The decision still counts: a replica may lose its latest commits, and a Byzantine member could present the proof.
    """


class Move(msgspec.Struct, frozen=True):
    """One step of an attack, which is made just before the first message of a phase arrives.

    Its string form is a scenario command.
    """

    phase: Phase
    tactic: Tactic
    members: tuple[int, ...] = ()
    earlier: Phase | None = None
    """The phase that `REVEAL` shows."""
    variant: int = 0
    """The seed from which `FORGE` derives its variant, and `THIN` its choice."""

    def __str__(self) -> str:
        words = ["on", str(self.phase), self.tactic.value]
        if self.earlier is not None:
            words += [str(self.earlier), "to"]
        elif self.tactic in (Tactic.FORGE, Tactic.THIN):
            words += [f"#{self.variant}", "to"]
        elif self.tactic is Tactic.WITHHOLD:
            words.append("from")
        return " ".join([*words, *map(str, self.members)])
