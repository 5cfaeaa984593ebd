"""The interface between the apply loop and the place where the replicated state is kept."""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, Protocol

import msgspec

from bftkit.app.execution.blocks import LastBlock
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import DECODE_ERRORS
from bftkit.core.merkle import MerkleRoot
from bftkit.errors import StorageError
from bftkit.host.storage.snapshots.file import SnapshotInfo
from bftkit.host.storage.snapshots.incoming import IncomingSnapshot
from bftkit.host.storage.snapshots.store import ServedChunk, SnapshotStore
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.outputs import Execute, InstallSnapshot, SaveSnapshot
from bftkit.replication.replica.records import SnapshotManifest
from bftkit.replication.replica.sync.commit_log import CommitLog

SNAPSHOT_DIRECTORY = "snapshots"

SNAPSHOTS_KEPT = 2
"""Snapshots that are kept: the newest, and the one before it, which a lagging replica may be downloading."""

Roots = tuple[bytes, bytes] | tuple[bytes, bytes, bytes]
"""State root, sessions root and, for a state machine of bytes, `Checkpoint.snapshot_root`."""


class Restored(NamedTuple):
    """The snapshot that a replica starts from."""

    certificate: CheckpointCertificate
    head: MerkleRoot | None
    """None if its state is lost: the replica must fetch one from its peers."""
    links: tuple[EpochTransition, ...]
    """Transitions up to the epoch that certified it."""


class ChunksDamaged(Exception):
    """The chunks of a fetched snapshot were valid when they arrived, and are not any more."""


def manifest_of(snapshot: SnapshotInfo) -> SnapshotManifest:
    """Return what was stored with a snapshot; raise StorageError if it cannot be read."""
    try:
        return msgspec.msgpack.decode(snapshot.manifest, type=SnapshotManifest)
    except DECODE_ERRORS as error:
        raise StorageError(f"the manifest of the snapshot at height {snapshot.height} cannot be read") from error


class StateKeeper(Protocol):
    """Keeps the state of one executor across restarts, and its snapshots for peers and backups.

    The apply loop calls one method at a time, except where a method says otherwise. All of them raise StorageError,
    which stops the node, and those that write StorageFull, after which they can be called again.
    """

    snapshots: SnapshotStore
    """The snapshot files, and those that are being received."""
    damage: str
    """Damage that the start has found, and how it is repaired; empty without any."""

    # -- at the start -----------------------------------------------------------------------------

    def restore_newest(self) -> Restored | None:
        """Set the executor to the newest intact snapshot, and return that; None if there is none."""

    @property
    def is_empty(self) -> bool:
        """Return whether the state must be built from the genesis; ask if `restore_newest` has found no snapshot."""
        ...

    def start_from(
        self, certificate: CheckpointCertificate, last_block: LastBlock, stream: Callable[[], Iterable[bytes]]
    ) -> MerkleRoot | None:
        """Make the state of a backup the first snapshot, in the executor's epoch; None if it has other roots.

        The state gets the height of the certificate, and `last_block` in place of its own last block.
        """

    def resume(self, commits: CommitLog, stable: Checkpoint, *, has_peers: bool) -> None:
        """Let the executor continue from the last commit, if that is ahead.

        `commits` and `stable` are from the log.
        """

    @property
    def must_replay_first(self) -> bool:
        """Return whether the log must be executed again before any client or peer hears of a result."""

    # -- while batches are executed ---------------------------------------------------------------

    @property
    def is_commit_due(self) -> bool:
        """Return whether `commit` must come before the next batch."""

    def commit(self) -> None:
        """Store what was executed, so that a restart need not execute it again."""

    def after_batch(self) -> None:
        """Check what the executor has just done."""

    def before_replies(self, sync_log: Callable[[], None]) -> None:
        """Do what must precede the replies for the executed batches."""

    def checkpoint(self, job: Execute) -> Roots:
        """Return the roots at a position that was just executed, and keep the state there as long as it is needed."""

    def roots_at(self, position: int) -> Roots | None:
        """Return the roots at a checkpoint that an earlier run has executed, if they are known."""

    @property
    def has_upkeep(self) -> bool:
        """Return whether `upkeep` has work; the event loop may call this at any time."""

    def upkeep(self) -> None:
        """Do a bounded part of the work that no command waits for."""

    # -- snapshots --------------------------------------------------------------------------------

    @property
    def kept(self) -> tuple[int, ...]:
        """Return the positions whose states are in memory, ascending."""

    def hold(self, position: int) -> None:
        """Keep the state at a position until `save` is called for it; the event loop may call this at any time.

        If several states wait for that, at least one of them stays.
        """

    def save(self, job: SaveSnapshot) -> MerkleRoot | None:
        """Make a kept state a durable snapshot; None if it is gone. Another thread may do this beside the execution."""

    def saved(self, position: int) -> bool:
        """Discard what a durable snapshot makes unnecessary; return False if a newer one was installed meanwhile."""

    def install(self, job: InstallSnapshot, incoming: IncomingSnapshot) -> str:
        """Replace the state by a fetched snapshot, durably; or return why it is not the certified one.

        Raises ChunksDamaged. The caller discards `incoming` unless that has succeeded.
        """

    def serve(self, height: int, number: int) -> ServedChunk | None:
        """Return a chunk of a snapshot; None if it is gone. Any thread may call this."""

    def parts(self, height: int) -> Iterator[bytes]:
        """Yield a whole snapshot."""

    def total_bytes(self) -> int:
        """Return the space that state and snapshots take. Any thread may call this."""

    def close(self, failure: BaseException | None = None) -> None:
        """Release the state, after the last job; `failure` is why the node has stopped by itself."""
