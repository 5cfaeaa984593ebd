"""The interface between the apply loop and state storage."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from bftkit.app.execution.blocks import LastBlock
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import DECODE_ERRORS
from bftkit.core.merkle import MerkleRoot
from bftkit.errors import StorageError
from bftkit.host.storage.snapshots.file import SnapshotInfo
from bftkit.host.storage.snapshots.store import ServedChunk, SnapshotStore
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.outputs import Execute, InstallSnapshot, SaveSnapshot
from bftkit.replication.replica.records import SnapshotManifest
from bftkit.replication.replica.sync.commit_log import CommitLog

SNAPSHOT_DIRECTORY = "snapshots"

SNAPSHOTS_KEPT = 2
"""Number of snapshots to keep.

The previous snapshot is kept along with the newest because a lagging replica may still be downloading it.
"""

Roots = tuple[bytes, bytes] | tuple[bytes, bytes, bytes]
"""State root, sessions root and, for a byte-level state machine, `Checkpoint.snapshot_root`."""


class Restored(NamedTuple):
    """The snapshot that a replica starts from."""

    certificate: CheckpointCertificate
    head: MerkleRoot | None
    """Merkle root of the snapshot, or None if the state is lost and must be fetched from peers."""
    links: tuple[EpochTransition, ...]
    """Epoch transitions up to the epoch that certified the snapshot."""


class ChunksDamaged(Exception):
    """The chunks of a fetched snapshot were lost or corrupted locally after they were received and verified."""


def manifest_of(snapshot: SnapshotInfo) -> SnapshotManifest:
    """Decode a snapshot's manifest.

    Raises:
        StorageError: The manifest is malformed.
    """
    try:
        return msgspec.msgpack.decode(snapshot.manifest, type=SnapshotManifest)
    except DECODE_ERRORS as error:
        raise StorageError(f"cannot read the snapshot manifest at height {snapshot.height}: {error}") from error


class StateKeeper(Protocol):
    """Persists an executor's state across restarts, and provides snapshots for peers and backups.

    The apply loop calls one method at a time unless noted otherwise. Any method may raise StorageError, which stops the
    node. Methods that write may also raise StorageFull, in which case the call can be retried.
    """

    snapshots: SnapshotStore
    """The store for complete and partly downloaded snapshot files."""
    damage: str
    """Description of any damage found at startup and how it will be repaired, or empty if there is none."""

    # -- at the start -----------------------------------------------------------------------------

    def restore_newest(self) -> Restored | None:
        """Restore the executor from the newest intact snapshot.

        Returns:
            The restored snapshot, or None if there is no intact snapshot.
        """

    @property
    def is_empty(self) -> bool:
        """Return whether the state must be built from the genesis.

        The result is meaningful only if `restore_newest` found no snapshot.
        """
        ...

    def start_from(
        self, certificate: CheckpointCertificate, last_block: LastBlock, stream: Callable[[], Iterable[bytes]]
    ) -> MerkleRoot | None:
        """Install a backup as the first snapshot in the executor's epoch.

        The installed state takes its height from `certificate` and its last block from `last_block`.

        Returns:
            The snapshot's Merkle root, or None if the backup's roots do not match the certificate.
        """

    def resume(self, commits: CommitLog, stable: Checkpoint, *, has_peers: bool) -> None:
        """Advance the executor to the last database commit, if that commit is newer than the snapshot.

        `commits` and `stable` are from the log.
        """

    @property
    def must_replay_first(self) -> bool:
        """Return whether the log must be replayed before any result is sent to a client or peer."""

    # -- while batches are executed ---------------------------------------------------------------

    @property
    def is_commit_due(self) -> bool:
        """Return whether `commit` must be called before the next batch is executed."""

    def commit(self) -> None:
        """Persist the executed batches' changes so that a restart need not replay them."""

    def after_batch(self) -> None:
        """Check the state after the executor has applied a batch."""

    def before_replies(self, sync_log: Callable[[], None]) -> None:
        """Perform any writes required before replies to the executed batches are sent."""

    def checkpoint(self, job: Execute) -> Roots:
        """Return the state's roots at the checkpoint or root request that was just executed.

        The state at this position is retained for as long as it is needed.
        """

    def roots_at(self, position: int) -> Roots | None:
        """Return the roots at a checkpoint executed before the last restart, or None if they are unknown."""

    @property
    def has_upkeep(self) -> bool:
        """Return whether background maintenance is pending.

        The event loop may read this property at any time.
        """

    def upkeep(self) -> bool:
        """Perform a bounded amount of background maintenance, and return whether to continue soon."""

    def erase(self, height: int) -> bool:
        """Request the erasure of the data that was deleted up to `height`, and return whether it is complete.

        The event loop calls this method once both snapshots have reached that height. `upkeep` does the work.
        """

    # -- snapshots --------------------------------------------------------------------------------

    @property
    def kept(self) -> tuple[int, ...]:
        """Return the log positions whose states are held in memory, in ascending order."""

    def hold(self, position: int) -> None:
        """Retain the state at `position` until that state has been saved.

        If several states are waiting to be saved, at least one is retained. The event loop may call this method at any
        time.
        """

    def save(self, job: SaveSnapshot) -> MerkleRoot | None:
        """Save a retained state as a durable snapshot.

        This method may run in another thread, concurrently with execution.

        Returns:
            The snapshot's Merkle root, or None if the state was already discarded.
        """

    def saved(self, position: int) -> bool:
        """Discard the data that the durable snapshot at `position` supersedes.

        Returns:
            False if a newer snapshot was installed in the meantime, and True otherwise.
        """

    def install(self, job: InstallSnapshot) -> str:
        """Durably replace the state with a fetched snapshot.

        Return an empty string on success, or the reason why the snapshot does not match its certificate.

        Raises:
            ChunksDamaged: The stored chunks are incomplete or corrupt.
        """

    def refuse(self, job: InstallSnapshot) -> None:
        """Delete a fetched snapshot without installing it."""

    def serve(self, height: int, number: int) -> ServedChunk | None:
        """Return a snapshot chunk, or None if the chunk is no longer available.

        This method is thread-safe.
        """

    def parts(self, height: int) -> Iterator[bytes]:
        """Yield the serialized state of the snapshot at `height`."""

    def total_bytes(self) -> int:
        """Return the disk space used by the state and snapshots.

        This method is thread-safe.
        """

    def close(self, failure: BaseException | None = None) -> None:
        """Release resources after the last job.

        `failure` is the error that stopped the node, if any.
        """
