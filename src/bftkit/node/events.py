"""Events that report changes in a node's state.

Individual messages do not produce events.

``str(event)`` is a human-readable description. The node logs this description and the event's fields to the
`bftkit.node` logger, for every event except `Committed`.
"""

import logging
import re
from datetime import datetime
from typing import ClassVar

import msgspec


def _snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()


class _Event(msgspec.Struct, frozen=True, gc=False, tag_field="event", tag=_snake_case):
    """Base class of events.

    In JSON and log records, `event` is the class name in snake case, such as "peer_up".
    """

    level: ClassVar[int] = logging.INFO
    """The level at which the event is logged."""


class Started(_Event, frozen=True):
    """The node has replayed its log and is participating in the group."""

    engine: str
    height: int

    def __str__(self) -> str:
        return f"started with {self.engine} at height {self.height}"


class Committed(_Event, frozen=True):
    """The group has decided commands, and this node has executed them.

    Each event covers all commands since the listener received the previous one, so a slow listener gets fewer events.
    """

    height: int
    """Height of the last batch."""
    commands: int
    """Number of commands executed, excluding reads and requests that open or close sessions."""

    def __str__(self) -> str:
        return f"executed {self.commands} commands up to height {self.height}"


class LeaderChanged(_Event, frozen=True):
    """The leader that a quorum supports has changed, as seen by this node.

    Do not use leadership as a lock.
    """

    leader: str | None
    """The leader's name, or None if no leader is known.

    No leader is known during an election or reconfiguration, or while this node is partitioned or stopping.
    """
    view: int
    """The engine's view, term or round."""

    def __str__(self) -> str:
        return f"view {self.view}, leader {self.leader}" if self.leader else f"view {self.view}, no leader"


class EngineChanged(_Event, frozen=True):
    """A new epoch has begun because the group's engine, options, members or keys changed."""

    epoch: int
    engine: str
    height: int
    """Height of the epoch's first batch."""

    def __str__(self) -> str:
        return f"epoch {self.epoch} runs {self.engine} from height {self.height}"


class ChangeProgress(_Event, frozen=True):
    """A reconfiguration has advanced to its next step or is blocked."""

    step: str

    def __str__(self) -> str:
        return f"reconfiguration: {self.step}"


class PeerUp(_Event, frozen=True):
    """A connection to a member was established."""

    peer: str

    def __str__(self) -> str:
        return f"connected to {self.peer}"


class PeerDown(_Event, frozen=True):
    """The connection to a member was lost.

    The node reconnects automatically.
    """

    peer: str
    reason: str

    def __str__(self) -> str:
        return f"disconnected from {self.peer}: {self.reason}"


class PeerRefused(_Event, frozen=True):
    """This node or the remote side refused a connection.

    Repeats within a minute are not reported.
    """

    level: ClassVar[int] = logging.WARNING
    address: str
    reason: str

    def __str__(self) -> str:
        return f"no connection with {self.address}: {self.reason}"


class PeerMisbehaved(_Event, frozen=True):
    """A member sent a message that violates the protocol.

    Repeats within a minute are not reported.
    """

    level: ClassVar[int] = logging.WARNING
    peer: str | None
    """The name of the faulty member, or None if the fault cannot be attributed to a single member."""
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
    """The members' states have diverged, and no state is backed by a quorum.

    The node rejects commands until a quorum signs the same state.
    """

    level: ClassVar[int] = logging.ERROR
    height: int
    """Height at which the members compared their states."""
    reason: str

    def __str__(self) -> str:
        return f"rejecting commands: {self.reason}"


class FellBehind(_Event, frozen=True):
    """The node is fetching a snapshot because its peers no longer have the commands that it is missing."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"fell behind: {self.reason}"


class ReachedOthers(_Event, frozen=True):
    """The node has caught up with its peers."""

    position: int

    def __str__(self) -> str:
        return f"caught up with the others at position {self.position}"


class SignatureWithheld(_Event, frozen=True):
    """The node refused to sign an engine message that conflicts with an earlier message."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"did not sign a message: {self.reason}"


class SignerLost(_Event, frozen=True):
    """The node's signer is unreachable, slow or unable to sign.

    The member cannot vote until a `SignerBack` event follows.
    """

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"signer unavailable: {self.reason}"


class SignerBack(_Event, frozen=True):
    """The node's signer is available again."""

    def __str__(self) -> str:
        return "signer available again"


class DiskScarce(_Event, frozen=True):
    """The node has lowered its log size limit because disk space is low."""

    level: ClassVar[int] = logging.WARNING
    free_bytes: int
    missing_bytes: int

    def __str__(self) -> str:
        return (
            f"the disk has only {self.free_bytes >> 20:,} MiB free: the node takes snapshots earlier and may accept "
            f"commands more slowly. Free {(self.missing_bytes >> 20) + 1:,} MiB, or lower max_log_bytes in [storage]"
        )


class DiskFull(_Event, frozen=True):
    """The disk is full, and the node is waiting for free space."""

    level: ClassVar[int] = logging.ERROR

    def __str__(self) -> str:
        return "the disk is full: waiting for free space"


class DiskHasSpace(_Event, frozen=True):
    """The disk is no longer full, and the node has resumed."""

    def __str__(self) -> str:
        return "the disk has space again: the node continues, and nothing was lost"


class Stalled(_Event, frozen=True):
    """A log sync, a command or other work has been running for several seconds without finishing."""

    level: ClassVar[int] = logging.ERROR
    reason: str

    def __str__(self) -> str:
        return f"stalled: {self.reason}"


class StallEnded(_Event, frozen=True):
    """The stalled work has finished."""

    def __str__(self) -> str:
        return "no longer stalled: the node continues"


class AgreedTimeAhead(_Event, frozen=True):
    """The agreed time is ahead of the node's clock.

    Either the node's clock is slow, or the clocks of several other members were fast.
    """

    level: ClassVar[int] = logging.WARNING
    ahead_ms: int

    def __str__(self) -> str:
        return (
            f"the agreed time is {self.ahead_ms // 1_000:,} s ahead of this node's clock; if the clock is right, "
            "timers and leases are delayed for that long: see `bftkit doctor`"
        )


class PeerSilent(_Event, frozen=True):
    """A member is connected but has not responded for several seconds."""

    level: ClassVar[int] = logging.WARNING
    peer: str

    def __str__(self) -> str:
        causes = "its disk or process may be stalled, or messages are being lost"
        return f"{self.peer} is connected but does not answer: {causes}; see its log"


class QuorumLost(_Event, frozen=True):
    """Too few members are responding for this node to reach a quorum."""

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"lost its quorum: {self.reason}"


class DiskDamaged(_Event, frozen=True):
    """The node found damaged data at startup and is repairing it."""

    level: ClassVar[int] = logging.WARNING
    damage: str

    def __str__(self) -> str:
        return f"damage on the disk: {self.damage}"


class CertificateExpires(_Event, frozen=True):
    """The node's TLS certificate expires soon.

    This event is repeated once a day.
    """

    level: ClassVar[int] = logging.WARNING
    at: datetime

    def __str__(self) -> str:
        return f"the certificate expires on {self.at:%Y-%m-%d %H:%M} UTC: renew it with `bftkit certs renew`"


class CertificateRenewed(_Event, frozen=True):
    """The node has loaded a renewed TLS certificate for new connections."""

    expires_at: datetime

    def __str__(self) -> str:
        return f"loaded a new certificate, valid until {self.expires_at:%Y-%m-%d %H:%M} UTC"


class CertificateRefused(_Event, frozen=True):
    """The node's certificate files have changed but are invalid.

    The node keeps using its previous certificate.
    """

    level: ClassVar[int] = logging.WARNING
    reason: str

    def __str__(self) -> str:
        return f"keeping the old certificate: {self.reason}"


class Frozen(_Event, frozen=True):
    """The node has stopped participating because its state or votes conflict with those known to its peers.

    An operator must intervene.
    """

    level: ClassVar[int] = logging.ERROR
    reason: str

    def __str__(self) -> str:
        return f"frozen until an operator stops it: {self.reason}"


class EvidenceFound(_Event, frozen=True):
    """A frozen node has saved evidence or has new diagnostic information about the freeze."""

    level: ClassVar[int] = logging.ERROR
    finding: str

    def __str__(self) -> str:
        return self.finding


class Missed(_Event, frozen=True):
    """Events were dropped at this point because the listener was too slow.

    Only that listener receives this event.
    """

    events: int

    def __str__(self) -> str:
        return f"{self.events} events were dropped because the listener was too slow"


class Stopped(_Event, frozen=True):
    """The node has stopped.

    This is always the last event.
    """

    reason: str
    error: str = ""
    """Name of the exception type that stopped the node, or empty after a graceful shutdown."""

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
"""Any event that `Node.events` can yield."""
