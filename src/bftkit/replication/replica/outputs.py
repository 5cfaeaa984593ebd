"""Outputs of a replica, in addition to the core's `Send`, `Broadcast`, `SetTimer` and `CancelTimer`.

The runtime passes them through the durability gate and performs them in order.
"""

from typing import Any

import msgspec

from bftkit.app.execution.requests import Reason
from bftkit.core.batch import BatchRef
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import LARGEST_NUMBER, ReplicaIndex
from bftkit.core.merkle import MerkleRoot
from bftkit.core.outputs import Broadcast, CancelTimer, ReadIndexReady, Send, SetTimer
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.messages import EpochConfirmation
from bftkit.replication.replica.reports import Report as Report  # noqa: PLC0414 - exported beside the other outputs
from bftkit.replication.replica.settings import ReplicaSettings


class Append(msgspec.Struct, frozen=True, gc=False):
    """Append one record to the log.

    If it is a `barrier`, no later output may become visible before the record is durable.
    """

    kind: int
    """The record type; see `bftkit.replication.replica.records.RecordKind`."""
    payload: tuple[bytes | memoryview, ...]
    """The encoded record; empty to rewrite a batch body that is already stored."""
    barrier: bool
    ref: BatchRef | None = None
    """The batch, if the record is a body. Its `content` is the SHA-256 of the payload."""
    epoch: int = 0
    """Epoch to which the record belongs."""


STATES_KEPT = 3
"""Maximum number of states that the runtime keeps in memory until one of them is at a stable checkpoint.

There is no size limit: an application that takes snapshots must have memory for this many copies of its state. The
runtime keeps more than one only if earlier checkpoints become stable without a local copy.
"""


class Execute(msgspec.Struct, frozen=True, gc=False):
    """Execute the batches of one decided position, in order and after all earlier positions. `Executed` follows."""

    position: int
    first_height: int
    """Height of the first batch. The remaining batches have consecutive heights."""
    refs: tuple[BatchRef, ...]
    certificate: QuorumCertificate | None
    roots: bool
    """Whether `Executed` must contain the roots, because this position is a checkpoint."""
    snapshot: bool
    """Whether to keep the state at this position in memory until it or a later one is saved. See `STATES_KEPT`."""
    epoch: int = 0
    """Epoch to which the position belongs."""
    trusts_members: bool = False
    """Whether the members of this epoch trust each other. Then the signatures of clients are not verified again."""
    stable: int = 0
    """Position of the stable checkpoint. States at earlier checkpoints are needed only for snapshots."""
    reads: tuple[BatchRef, ...] = ()
    """Read batches, which have no height. They are answered after the batches in `refs` are executed."""


class SendBody(msgspec.Struct, frozen=True, gc=False):
    """Send a locally stored batch body to a peer."""

    to: ReplicaIndex
    ref: BatchRef


class DeleteBodies(msgspec.Struct, frozen=True, gc=False):
    """Delete these batch bodies."""

    digests: tuple[bytes, ...]


class SaveSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Write the retained state at a stable checkpoint to disk, with its certificate. `SnapshotSaved` follows."""

    certificate: CheckpointCertificate
    links: tuple[EpochTransition, ...] = ()
    """The transitions that lead to the certificate's epoch, to be saved with the snapshot."""


class SendSnapshotChunk(msgspec.Struct, frozen=True, gc=False):
    """Send a chunk of the durable snapshot at a position, if it still exists."""

    to: ReplicaIndex
    position: int
    number: int


class StoreChunk(msgspec.Struct, frozen=True, gc=False):
    """Store the next chunk of a snapshot that is being fetched. `ChunksLost` follows if that fails."""

    height: int
    head: MerkleRoot
    number: int
    """Index of the chunk.

    Chunks arrive in order; repeating an index replaces that chunk and discards all later ones.
    """
    data: bytes


class InstallSnapshot(msgspec.Struct, frozen=True, gc=False):
    """Verify a fetched snapshot, restore it and make it durable. `SnapshotInstalled` follows."""

    certificate: CheckpointCertificate
    head: MerkleRoot
    links: tuple[EpochTransition, ...] = ()
    """The transitions that lead to the certificate's epoch, to be saved with the snapshot."""
    replaces_log: bool = False
    """Whether to install the snapshot even if the local state is ahead, because the local log was discarded."""
    certified_height: int = LARGEST_NUMBER
    """Blocks above this height must be discarded: after the gap, no certified hash can ever link to them."""


class SendConfirmation(msgspec.Struct, frozen=True):
    """Send a member's confirmation of the epoch to the requester in a `ConfirmationsWanted`."""

    requester: Any
    confirmation: EpochConfirmation


class LoadEngine(msgspec.Struct, frozen=True):
    """Load an installed engine by name. `EngineLoaded` follows."""

    name: str


class EnterEpoch(msgspec.Struct, frozen=True):
    """Enter a new epoch. All later outputs belong to that epoch.

    The runtime cancels the timers of the old engine, signs, encodes and decodes messages according to `settings` from
    now on, and closes its connections to replicas that are no longer part of the group.
    """

    settings: ReplicaSettings
    handoff: EpochTransition


class Trim(msgspec.Struct, frozen=True, gc=False):
    """Delete the log records below an index."""

    below_index: int


class Refuse(msgspec.Struct, frozen=True, gc=False):
    """Notify a client that its request was refused. This submission will not be executed."""

    token: int
    reason: Reason
    retry_after_ms: int = 0
    """Milliseconds after which the client may try again; 0 if it should not."""


ReplicaOutput = (
    Send
    | Broadcast
    | SetTimer
    | CancelTimer
    | ReadIndexReady
    | Append
    | Execute
    | SendBody
    | SendConfirmation
    | DeleteBodies
    | SaveSnapshot
    | SendSnapshotChunk
    | StoreChunk
    | InstallSnapshot
    | LoadEngine
    | EnterEpoch
    | Trim
    | Refuse
    | Report
)
"""Every output of `Replica.step`."""
