"""Store a byte-level state machine's state as one complete file per snapshot (decisions 0031 and 0032)."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from threading import Lock

import msgspec

from bftkit.app.execution.blocks import LastBlock
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.snapshot_codec import SnapshotStream, open_snapshot_stream
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.core.merkle import MerkleRoot, merkle_root_of
from bftkit.errors import ApplicationError, ConfigurationError, StorageError, StorageFull
from bftkit.host.storage.snapshots.store import ServedChunk, SnapshotStore
from bftkit.node.body_cache import BodyCache
from bftkit.node.failpoints.failpoints import Hit, ignore_hit
from bftkit.node.state.keeper import SNAPSHOTS_KEPT, ChunksDamaged, Restored, Roots, manifest_of
from bftkit.replication.replica.outputs import STATES_KEPT, Execute, InstallSnapshot, Replay, SaveSnapshot
from bftkit.replication.replica.records import SnapshotManifest
from bftkit.replication.replica.sync.commit_log import CommitLog


class StateInFiles:
    """A `StateKeeper` for applications that keep their state in memory or in their own database."""

    damage = ""
    must_replay_first = is_commit_due = has_upkeep = False

    def __init__(self, executor: Executor, snapshots: SnapshotStore, hit: Hit = ignore_hit) -> None:
        self._executor = executor
        self.snapshots = snapshots
        self._hit = hit
        self._kept: dict[int, Iterable[bytes]] = {}
        """In-memory state copies that await certification, keyed by position."""
        self._reading_kept = Lock()
        self._held: int | None = None
        """The log position of a certified state that is waiting to be saved.

        Newer states never evict this state.
        """
        self._durable = 0
        """The log position of the newest snapshot written or installed since startup."""
        self._final: int | None = None
        """Position of the newest retained state that ends an epoch."""
        self._committed_with = 0
        """The value of `_durable` when the application's own database was last committed."""

    # -- at the start -----------------------------------------------------------------------------

    def restore_newest(self) -> Restored | None:
        """Restore the newest intact snapshot, unless the application's own database has already reached that state."""
        executor, durable = self._executor, self._executor.durable
        if durable is not None:
            durable.load_commit()
        newest = self.snapshots.newest()
        if newest is None:
            return None
        manifest = manifest_of(newest)
        if manifest.database:
            raise ConfigurationError(
                "incompatible data directory: written by a typed class, not a byte-level state machine; "
                "start the node with the original application"
            )
        checkpoint = manifest.certificate.checkpoint
        if durable is None or not durable.assume_checkpoint(checkpoint):
            executor.restore(self.snapshots.parts(newest.height))
            if not self._is_at(checkpoint):
                raise ApplicationError(
                    f"the state restored at height {newest.height} does not match the roots in its certificate: "
                    "check that `restore` rebuilds exactly the state that `snapshot` saved"
                )
            if durable is not None:
                durable.restored(checkpoint)
        return Restored(manifest.certificate, self.head(newest.height), manifest.links)

    @property
    def is_empty(self) -> bool:
        """Return whether the state machine lacks a committed state in a database of its own."""
        return self._executor.durable is None or not self._executor.durable.has_commit

    def _is_at(self, checkpoint: Checkpoint) -> bool:
        found = self._executor.height, *self._executor.roots()
        return found == (checkpoint.height, checkpoint.state_root, checkpoint.sessions_root)

    def start_from(
        self, certificate: CheckpointCertificate, last_block: LastBlock, stream: Callable[[], Iterable[bytes]]
    ) -> MerkleRoot | None:
        """Restore the executor from a backup, and save that state."""
        executor, start, changes = self._executor, certificate.checkpoint, self._executor.changes.state

        def in_this_epoch() -> SnapshotStream:
            header, parts = open_snapshot_stream(stream())
            header = msgspec.structs.replace(header, height=start.height, changes=changes, last_block=last_block)
            return SnapshotStream(header, parts)

        executor.restore(in_this_epoch())
        if not self._is_at(start):
            return None
        self.snapshots.save(start.height, in_this_epoch(), canonical(SnapshotManifest(certificate)))
        if executor.durable is not None:
            executor.durable.restored(start)
        return self.head(start.height)

    def resume(self, commits: CommitLog, stable: Checkpoint, *, has_peers: bool) -> None:
        """Resume from the last commit in the application's own database, if the application has a database."""
        if self._executor.durable is not None and not commits.lacks_state:
            self._executor.durable.resume(commits.height)

    # -- while batches are executed ---------------------------------------------------------------

    def commit(self) -> None:
        """Do nothing, because a restart replays the log after the snapshot."""

    def after_batch(self) -> None:
        """Do nothing, because a byte-level state needs no checks between batches."""

    def upkeep(self) -> bool:
        """Return False, because snapshot files need no background maintenance."""
        return False

    def erase(self, height: int) -> bool:
        """Return True, because a snapshot file holds no deleted data."""
        return True

    def before_replies(self, sync_log: Callable[[], None]) -> None:
        """Commit the application's own database, if there are changes that can safely be committed."""
        durable = self._executor.durable
        # While a state awaits its certificate, a restart must be able to rebuild it by replay, so the database must not
        # advance past it. Under load some state is always waiting, so each new snapshot permits one commit. That commit
        # must not cross the end of an epoch, because new members may need exactly that state.
        is_allowed = not self._kept or (self._committed_with < self._durable and self._final not in self._kept)
        if durable is None or not is_allowed or not durable.is_dirty:
            return
        # Sync the log first: the database must never be ahead of it.
        self._hit("application.before_commit")
        try:
            sync_log()
        except StorageFull:
            return  # a later call commits
        self._executor.sync_blocks()
        durable.commit()
        self._committed_with = self._durable
        self._hit("application.after_commit")

    def checkpoint(self, job: Execute) -> Roots:
        """Return the state's roots at a checkpoint.

        If the job requests a snapshot, a copy of the state is kept in memory.
        """
        executor = self._executor
        roots = executor.roots_with_snapshot(self.snapshots.chunk_bytes)
        if executor.durable is not None:
            executor.durable.record_roots(job.position, *roots[:2])
        if job.snapshot and job.position > self._durable:
            self._kept[job.position] = executor.snapshot()
            if executor.changes.state.epoch > job.epoch:
                self._final = job.position
            if len(self._kept) > STATES_KEPT:
                self._kept.pop(min(self._kept.keys() - {self._held}))
        return roots

    def roots_at(self, position: int) -> Roots | None:
        """Return the roots that the application's own database has stored for a position."""
        return None if self._executor.durable is None else self._executor.durable.roots_at(position)

    # -- snapshots --------------------------------------------------------------------------------

    @property
    def kept(self) -> tuple[int, ...]:
        """Return the log positions whose states are held in memory, in ascending order."""
        return tuple(sorted(self._kept))

    def hold(self, position: int) -> None:
        """Pin the state at `position` until it is saved, unless another state is already pinned.

        Always pinning the newest state could prevent any snapshot from being saved.
        """
        if self._held not in self._kept:
            self._held = position

    def save(self, job: SaveSnapshot) -> MerkleRoot | None:
        """Write a retained copy of the state to a snapshot file."""
        with self._reading_kept:
            state = self._kept.get(job.certificate.position)
            if self._held == job.certificate.position:
                self._held = None  # even if the disk is full: a newer state may be smaller
            return None if state is None else self._write(job, state)

    def rebuild(self, job: SaveSnapshot, replay: Replay, bodies: BodyCache) -> MerkleRoot | None:
        """Execute logged batches again, and save the resulting snapshot unless it is already durable.

        Raises:
            StorageError: The earlier snapshot or a batch is unreadable, the result is not the certified state, or the
                snapshot cannot be written. The current state is intact.
        """
        checkpoint, executor = job.certificate.checkpoint, self._executor
        if checkpoint.position <= self._durable:
            return None
        with (
            self._checking_kept(),
            self.snapshots.set_aside(executor.snapshot()) as current,
            executor.rewound(self.parts(replay.height), current) as scratch,
        ):
            for height, (ref, is_verified) in enumerate(replay.batches, replay.height + 1):
                if (body := bodies.get(ref.digest)) is None:
                    raise StorageError(f"the batch at height {height} is missing from the log")
                scratch.execute(ref, body[1], height, is_verified=is_verified)
            if scratch.roots() != (checkpoint.state_root, checkpoint.sessions_root):
                raise StorageError("the replayed state differs from the certified state; run `bftkit check-app`")
            return self._write(job, scratch.snapshot())

    @contextmanager
    def _checking_kept(self) -> Iterator[None]:
        """Pause saving, and afterwards discard the retained states that have changed.

        A retained state may be a view, which survives `apply` but not `restore_parts`.
        """
        with self._reading_kept:
            before = {at: self._head_of(state) for at, state in self._kept.items()}
            try:
                yield
            finally:
                self._kept = {at: state for at, state in self._kept.items() if self._head_of(state) == before[at]}

    def _head_of(self, state: Iterable[bytes]) -> MerkleRoot | None:
        try:
            return merkle_root_of(state, self.snapshots.chunk_bytes)
        except ApplicationError:  # the view can no longer be read
            return None

    def _write(self, job: SaveSnapshot, state: Iterable[bytes]) -> MerkleRoot:
        height = job.certificate.checkpoint.height
        self._hit("application.before_snapshot")
        with self.snapshots.adding(keep=SNAPSHOTS_KEPT):
            self.snapshots.save(height, state, canonical(SnapshotManifest(job.certificate, job.links)))
        self._hit("application.after_snapshot")
        return self.head(height)

    def saved(self, position: int) -> bool:
        """Discard the in-memory states that the durable snapshot at `position` supersedes."""
        if position <= self._durable:
            return False
        self._forget_states(position)
        return True

    def _forget_states(self, position: int) -> None:
        self._durable = position
        self._kept = {kept: state for kept, state in self._kept.items() if kept > position}
        if self._executor.durable is not None:
            self._executor.durable.forget(below=position)

    def refuse(self, job: InstallSnapshot) -> None:
        """Delete a fetched snapshot without installing it."""
        if (incoming := self.snapshots.received(job.certificate.checkpoint.height, job.head)) is not None:
            self.snapshots.refuse(incoming)

    def install(self, job: InstallSnapshot) -> str:
        """Restore a fetched snapshot and verify its roots.

        If the installation fails, the previous state is restored.
        """
        executor, checkpoint = self._executor, job.certificate.checkpoint
        if (incoming := self.snapshots.received(checkpoint.height, job.head)) is None:
            raise ChunksDamaged
        before, roots = executor.snapshot(), executor.roots()
        chunks = incoming.read()
        problem = self._try(chunks, checkpoint)
        # Read the remaining chunks: only a complete read shows whether our disk or the sender is to blame.
        deque(chunks, maxlen=0)
        is_sound = incoming.is_sound()
        if problem or not is_sound:
            executor.return_to(before, roots)
            self.snapshots.refuse(incoming)
            if not is_sound:
                raise ChunksDamaged
            return problem
        try:
            with self.snapshots.adding(keep=SNAPSHOTS_KEPT):
                self.snapshots.adopt(incoming, canonical(SnapshotManifest(job.certificate, job.links)))
        except StorageFull:
            # The job is repeated. Until then the replica does not know the new state, so reads must not see it.
            executor.return_to(before, roots)
            raise
        self._forget_states(checkpoint.position)
        if job.replaces_log:
            self._kept.clear()
        if executor.durable is not None:
            executor.durable.restored(checkpoint)
        return ""

    def _try(self, stream: Iterable[bytes], checkpoint: Checkpoint) -> str:
        """Restore a state received from another member and compare it with `checkpoint`.

        Returns:
            A description of the mismatch, or an empty string if the state matches.
        """
        try:
            self._executor.restore(stream)
            if self._executor.height != checkpoint.height:
                return "its height differs from that of its certificate"
            if self._executor.roots() != (checkpoint.state_root, checkpoint.sessions_root):
                return "its roots differ from the certified ones"
        except Exception as error:  # the disk may have damaged a chunk, or `restore` may have a defect
            return str(error) or repr(error)
        return ""

    def head(self, height: int) -> MerkleRoot:
        """Return the Merkle root of a snapshot's chunks.

        Raises:
            StorageError: There is no intact snapshot at `height`.
        """
        tree = self.snapshots.tree(height)
        if tree is None:
            raise StorageError(f"no intact snapshot found at height {height}")
        return tree.head

    def serve(self, height: int, number: int) -> ServedChunk | None:
        """Return a chunk of a snapshot file, with its Merkle path."""
        return self.snapshots.serve(height, number)

    def parts(self, height: int) -> Iterator[bytes]:
        """Yield the serialized state from the snapshot file for `height`."""
        return self.snapshots.parts(height)

    def total_bytes(self) -> int:
        """Return the total size of the snapshot files."""
        return self.snapshots.total_bytes()

    def close(self, failure: BaseException | None = None) -> None:
        """Do nothing, because no files are kept open."""
