"""The events of a node: one for each change of its state, none for single messages.

``str(event)`` is a sentence for people. The node logs the same sentence, and the event's fields, to the logger
`bftkit.node`; only `Committed` is not logged.
"""

import logging
import re
from datetime import datetime
from typing import ClassVar

import msgspec


def _snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()


class _Event(msgspec.Struct, frozen=True, gc=False, tag_field="event", tag=_snake_case):
    """Base class: in JSON, and in log records, `event` is the name of the class in lower case, as in "peer_up"."""

    level: ClassVar[int] = logging.INFO
    """Level of the log record."""


class Started(_Event, frozen=True):
    """The node has executed its log, and takes part."""

    engine: str
    height: int

    def __str__(self) -> str:
        return f"started with {self.engine} at height {self.height}"


class Committed(_Event, frozen=True):
    """The group has decided commands, and this node has executed them.

    One event covers all commands since the listener took the one before, so a slow listener gets fewer events.
    """

    height: int
    """Height of the last batch."""
    commands: int
    """Number of commands. Reads, and sessions that begin or end, cause no event."""

    def __str__(self) -> str:
        return f"executed {self.commands} commands up to height {self.height}"


class LeaderChanged(_Event, frozen=True):
    """The node names another leader, or none: the member that a quorum backs. It is no lock on that member's work."""

    leader: str | None
    """Name of the member; None during an election or a reconfiguration, and if this node is cut off or stops."""
    view: int
    """The engine's view, term or round."""

    def __str__(self) -> str:
        return f"view {self.view}, leader {self.leader}" if self.leader else f"view {self.view}, no leader"


class EngineChanged(_Event, frozen=True):
    """A new epoch has begun: with another engine, other options, members or keys."""

    epoch: int
    engine: str
    height: int
    """Height of its first batch."""

    def __str__(self) -> str:
        return f"epoch {self.epoch} runs {self.engine} from height {self.height}"


class ChangeProgress(_Event, frozen=True):
    """A reconfiguration has reached its next step, or cannot reach it."""

    step: str

    def __str__(self) -> str:
        return f"reconfiguration: {self.step}"


class PeerUp(_Event, frozen=True):
    """A member is connected."""

    peer: str

    def __str__(self) -> str:
        return f"connected to {self.peer}"


class PeerDown(_Event, frozen=True):
    """The connection to a member has ended; the node connects again by itself."""

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"disconnected from {self.peer}: {self.reason}"


class PeerRefused(_Event, frozen=True):
    """This node or another program has refused to be connected. A repetition within a minute is not reported."""

    level: ClassVar[int] = logging.WARNING
    address: str
    reason: str

    def __str__(self) -> str:
        return f"no connection with {self.address}: {self.reason}"


class PeerMisbehaved(_Event, frozen=True):
    """A member has sent what a correct one never sends. Further cases within a minute are not reported."""

    level: ClassVar[int] = logging.WARNING
    peer: str | None
    """Name of the member; None if several may be responsible."""
    reason: str

    def __str__(self) -> str:
        return f"{self.peer or 'a member'} misbehaved: {self.reason}"


class StateCertified(_Event, frozen=True):
    """A quorum has signed the state at a checkpoint."""

    level: ClassVar[int] = logging.DEBUG
    position: int
    height: int

    def __str__(self) -> str:
        return f"a quorum certified the state at position {self.position}, height {self.height}"


class StatesDiffer(_Event, frozen=True):
    """The members' states differ so much that no state has a quorum: the node takes no commands.

    It takes them again once a quorum has signed one state.
    """

    level: ClassVar[int] = logging.ERROR
    height: int
    """Height at which the members have compared their states."""
    reason: str

    def __str__(self) -> str:
        return f"takes no commands: {self.reason}"


class FellBehind(_Event, frozen=True):
    """The node fetches a snapshot, because the others no longer have the commands that it lacks."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"fell behind: {self.reason}"


class ReachedOthers(_Event, frozen=True):
    """The node has fetched everything that it lacked."""

    position: int

    def __str__(self) -> str:
        return f"caught up with the others at position {self.position}"


class SignatureWithheld(_Event, frozen=True):
    """The node has not signed a message of its engine, because it contradicts an earlier one."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"did not sign a message: {self.reason}"


class SignerLost(_Event, frozen=True):
    """The node's signer is gone, slow, or cannot sign; the member casts no signed vote until `SignerBack`."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"gets no signatures: {self.reason}"


class SignerBack(_Event, frozen=True):
    """The node's signer signs again."""

    def __str__(self) -> str:
        return "gets signatures again"


class DiskScarce(_Event, frozen=True):
    """The disk is too small for the limit of the log, so the node has lowered that."""

    level: ClassVar[int] = logging.WARNING
    free_bytes: int
    missing_bytes: int

    def __str__(self) -> str:
        return (
            f"the disk has only {self.free_bytes >> 20:,} MiB free: the node takes snapshots earlier, and may take "
            f"commands more slowly. Free {(self.missing_bytes >> 20) + 1:,} MiB, or lower max_log_bytes in [storage]"
        )


class DiskFull(_Event, frozen=True):
    """The node waits for space on its disk."""

    level: ClassVar[int] = logging.ERROR

    def __str__(self) -> str:
        return "the disk is full: the node waits for space"


class DiskHasSpace(_Event, frozen=True):
    """The disk was full, and the node continues."""

    def __str__(self) -> str:
        return "the disk has space again: the node continues, and nothing was lost"


class Stalled(_Event, frozen=True):
    """A sync of the log, a command or other work has not ended for seconds."""

    level: ClassVar[int] = logging.ERROR
    reason: str

    def __str__(self) -> str:
        return f"stalled: {self.reason}"


class StallEnded(_Event, frozen=True):
    """The work that was stalled has ended."""

    def __str__(self) -> str:
        return "no longer stalled: the node continues"


class AgreedTimeAhead(_Event, frozen=True):
    """The agreed time is ahead of the node's clock: this clock is slow, or several clocks were ahead."""

    level: ClassVar[int] = logging.WARNING
    ahead_ms: int

    def __str__(self) -> str:
        return (
            f"the agreed time is {self.ahead_ms // 1_000:,} s ahead of this node's clock; if the clock is right, "
            "timers and leases stand still for that long: see `bftkit doctor`"
        )


class PeerSilent(_Event, frozen=True):
    """A member is connected, but has not answered for seconds."""

    level: ClassVar[int] = logging.WARNING
    peer: str

    def __str__(self) -> str:
        causes = "its disk hangs, its process stands still, or messages are lost"
        return f"{self.peer} is connected but does not answer: {causes}; see its log"


class QuorumLost(_Event, frozen=True):
    """The node hears too few members to decide or to lead."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"lost its quorum: {self.reason}"


class DiskDamaged(_Event, frozen=True):
    """The node has found damaged data at its start, which it repairs."""

    level: ClassVar[int] = logging.WARNING
    damage: str

    def __str__(self) -> str:
        return f"damage on the disk: {self.damage}"


class CertificateExpires(_Event, frozen=True):
    """The node's TLS certificate expires soon; reported once a day."""

    level: ClassVar[int] = logging.WARNING
    at: datetime

    def __str__(self) -> str:
        return f"the certificate expires on {self.at:%Y-%m-%d %H:%M} UTC: renew it with `bftkit certs renew`"


class CertificateRenewed(_Event, frozen=True):
    """The node's certificate files have changed, and it uses them for new connections."""

    expires_at: datetime

    def __str__(self) -> str:
        return f"uses a new certificate, which is valid until {self.expires_at:%Y-%m-%d %H:%M} UTC"


class CertificateRefused(_Event, frozen=True):
    """The node's certificate files have changed and are unusable; it keeps the certificate that it has in memory."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"keeps its old certificate: {self.reason}"


class Frozen(_Event, frozen=True):
    """The node takes no more part, and waits for an operator: its state or its votes contradict the others'."""

    level: ClassVar[int] = logging.ERROR
    reason: str

    def __str__(self) -> str:
        return f"frozen, until an operator stops it: {self.reason}"


class EvidenceFound(_Event, frozen=True):
    """A frozen node has saved evidence, or has found out more about the cause."""

    level: ClassVar[int] = logging.ERROR
    finding: str

    def __str__(self) -> str:
        return self.finding


class Missed(_Event, frozen=True):
    """The listener was too slow: as many events are missing here. It is sent to this listener only."""

    events: int

    def __str__(self) -> str:
        return f"{self.events} events are missing here"


class Stopped(_Event, frozen=True):
    """The node has stopped; always the last event."""

    reason: str
    error: str = ""
    """Type of the exception that has stopped the node; empty if it was stopped in order."""

    def __str__(self) -> str:
        return f"failed with {self.error}: {self.reason}" if self.error else f"stopped: {self.reason}"


NodeEvent = (
    Started
    | Committed
    | LeaderChanged
    | EngineChanged
    | ChangeProgress
    | PeerUp
    | PeerDown
    | PeerRefused
    | PeerMisbehaved
    | StateCertified
    | StatesDiffer
    | FellBehind
    | ReachedOthers
    | SignatureWithheld
    | SignerLost
    | SignerBack
    | DiskFull
    | DiskHasSpace
    | Stalled
    | StallEnded
    | AgreedTimeAhead
    | PeerSilent
    | QuorumLost
    | DiskScarce
    | DiskDamaged
    | CertificateExpires
    | CertificateRenewed
    | CertificateRefused
    | Frozen
    | EvidenceFound
    | Missed
    | Stopped
)
"""Every event of `Node.events`."""
