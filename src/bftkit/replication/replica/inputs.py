"""Inputs that a replica receives from the runtime, beside `Received` and `TimerFired` of the core.

Each has `now`: the monotonic clock in milliseconds.
"""

from collections.abc import Hashable
from typing import Any

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import ReadIndexRequest, Received, SuspectLeader, TimerFired, TransferLeadership
from bftkit.core.merkle import MerkleRoot
from bftkit.protocol.reconfig.commands import AnyControl, ChangeState
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.reconfig.governance import Agenda


class Submission(msgspec.Struct, frozen=True, gc=False):
    """One client request. The node has verified its signature."""

    token: int
    """The runtime's number for this request, which `Refuse` repeats; 0 if it must not be refused any more."""
    key: bytes
    """Identifies the request, so that this replica does not put it into two batches."""
    data: bytes
    """The encoded request, as it will stand in a batch."""
    count: int
    """Number of commands in the request."""
    client: bytes = b""
    """The name in the client's certificate. Clients take turns."""
    is_read: bool = False
    """Whether it is a read. Those get batches of their own."""


class Submitted(msgspec.Struct, frozen=True, gc=False):
    """Clients submitted these requests since the last turn of the replica loop."""

    now: int
    submissions: tuple[Submission, ...]


class Executed(msgspec.Struct, frozen=True, gc=False):
    """The application has executed every position up to this one."""

    now: int
    position: int
    state_root: bytes | None = None
    """The roots at this position, if `Execute` requested them."""
    sessions_root: bytes | None = None
    quick_commands: int | None = None
    """How many commands the application has lately executed in a short time; None if the runtime does not measure."""
    time_ms: int = 0
    """The agreed time of the state, in Unix milliseconds."""
    next_due_ms: int | None = None
    """The earliest timer of the application; None if it has none."""
    agenda: Agenda | None = None
    """What the state needs of the replica, if the application governs or takes evidence."""
    snapshot_root: bytes = b""
    """With the roots, `Checkpoint.snapshot_root`."""


class SnapshotSaved(msgspec.Struct, frozen=True, gc=False):
    """The snapshot at a stable checkpoint is durable, so the log below it may be trimmed."""

    now: int
    certificate: CheckpointCertificate
    head: MerkleRoot


class SnapshotWanted(msgspec.Struct, frozen=True, gc=False):
    """An operator makes a backup, and needs a snapshot of this height or a later one."""

    now: int
    height: int


class SnapshotFetched(msgspec.Struct, frozen=True, gc=False):
    """An operator fetches a chunk of a snapshot for a backup."""

    now: int


class ChunksLost(msgspec.Struct, frozen=True, gc=False):
    """The stored chunks of a snapshot that is being fetched are damaged or deleted. No peer is to blame."""

    now: int
    head: MerkleRoot


class SnapshotInstalled(msgspec.Struct, frozen=True, gc=False):
    """The application installed a fetched snapshot, or rejected it."""

    now: int
    certificate: CheckpointCertificate
    head: MerkleRoot
    problem: str = ""
    """Why it was rejected; empty if it was installed."""
    changes: ChangeState | None = None
    """Pending reconfigurations in the installed state."""
    is_outdated: bool = False
    """Whether it was rejected only because the application has executed beyond it."""
    time_ms: int = 0
    """As in `Executed`, for the installed state."""
    next_due_ms: int | None = None
    agenda: Agenda | None = None


class OrderControlCommand(msgspec.Struct, frozen=True):
    """An operator requests a reconfiguration. Form and signatures of the command are verified."""

    now: int
    command: AnyControl


class EngineLoaded(msgspec.Struct, frozen=True):
    """Result of `LoadEngine`."""

    now: int
    name: str
    spec: EngineSpec | None
    problem: str = ""
    """Why the engine cannot be used here; empty if it can."""


class ChainProvided(msgspec.Struct, frozen=True):
    """An operator provided the chain of epochs, with all signatures verified.

    It helps a replica that missed too many epochs.
    """

    now: int
    links: tuple[EpochTransition, ...]
    """The transitions since the first epoch of the group."""


class TimeWanted(msgspec.Struct, frozen=True):
    """The agreed time should reach a time once the clocks show it, even if no command comes and no timer is due."""

    now: int
    time_ms: int
    """Unix milliseconds."""


class ConfirmationsWanted(msgspec.Struct, frozen=True):
    """A client or an observer needs signed confirmations of the epoch. A `SendConfirmation` follows for each member."""

    now: int
    nonce: bytes
    requester: Any
    """The runtime's handle, which the outputs repeat."""
    sender: Hashable
    """Identifies the requester's share of the rate limit."""
    is_observer: bool = False


class DiskMeasured(msgspec.Struct, frozen=True, gc=False):
    """The free space on this replica's disk, and what its log and snapshots take there."""

    now: int
    free_bytes: int
    log_bytes: int
    snapshot_bytes: int


class LinkUp(msgspec.Struct, frozen=True, gc=False):
    """A connection to another replica is established."""

    now: int
    peer: ReplicaIndex


class SetAway(msgspec.Struct, frozen=True, gc=False):
    """Tell the other members not to wait for this one as a leader, or to do so again."""

    now: int
    is_away: bool
    early: bool = False
    """Whether the word must overtake what waits for the disk."""


class LinkDown(msgspec.Struct, frozen=True, gc=False):
    """The connection to another replica was lost."""

    now: int
    peer: ReplicaIndex


ReplicaInput = (
    Received
    | TimerFired
    | Submitted
    | Executed
    | SnapshotSaved
    | SnapshotWanted
    | SnapshotFetched
    | SnapshotInstalled
    | ChunksLost
    | OrderControlCommand
    | EngineLoaded
    | ChainProvided
    | TimeWanted
    | ConfirmationsWanted
    | DiskMeasured
    | LinkUp
    | LinkDown
    | ReadIndexRequest
    | TransferLeadership
    | SetAway
    | SuspectLeader
)
"""Every input of `Replica.step`."""
