"""Recover executor and replica after a restart, from the newest snapshot and the log."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import Genesis
from bftkit.core.merkle import MerkleRoot
from bftkit.errors import ApplicationError, ConfigurationError, CorruptLog, StorageError
from bftkit.execution.executor import Executor
from bftkit.execution.state_machine import application_name, supported_version
from bftkit.node.backup.start_state import install_start
from bftkit.reconfig.epoch_chain import EpochTransition
from bftkit.replica.records import SnapshotManifest
from bftkit.replica.recovery import LoggedRecord, RecoveredReplica, recover
from bftkit.replica.recovery_check import lost_height, start_problem
from bftkit.replica.settings import InstalledApplication, ReplicaSettings
from bftkit.replica.sync.state_transfer import PartialDownload
from bftkit.storage.snapshots.store import SnapshotStore


class Restored(NamedTuple):
    """The snapshot that the executor was restored from."""

    certificate: CheckpointCertificate
    head: MerkleRoot
    links: tuple[EpochTransition, ...]
    """Transitions up to the epoch that certified it."""


def head_of(snapshots: SnapshotStore, height: int) -> MerkleRoot:
    """Return the Merkle root of a snapshot's chunks; StorageError if there is no intact snapshot."""
    tree = snapshots.tree(height)
    if tree is None:
        raise StorageError(f"there is no intact snapshot of height {height}")
    return tree.head


def restore_newest(
    executor: Executor, snapshots: SnapshotStore, start: tuple[Genesis, Path] | None = None
) -> Restored | None:
    """Restore the executor from the newest intact snapshot and return that; None if there is no snapshot.

    `start` is the genesis of a restored cluster with its backup, which becomes the first snapshot.
    """
    durable = executor.durable
    if durable is not None:
        durable.load_commit()
    newest = snapshots.newest()
    if newest is None:
        # A node whose snapshots are damaged needs no backup: it fetches the state from other members.
        if start is None or snapshots.damaged:
            return None
        certificate = install_start(executor, snapshots, *start)
        return Restored(certificate, head_of(snapshots, executor.height), ())
    try:
        manifest = msgspec.msgpack.decode(newest.manifest, type=SnapshotManifest)
    except msgspec.DecodeError as error:
        raise StorageError(f"the manifest of the snapshot at height {newest.height} cannot be read") from error
    checkpoint = manifest.certificate.checkpoint
    if durable is not None and durable.assume_checkpoint(checkpoint):
        return Restored(manifest.certificate, head_of(snapshots, newest.height), manifest.links)
    executor.restore(snapshots.parts(newest.height))
    if (executor.height, *executor.roots()) != (checkpoint.height, checkpoint.state_root, checkpoint.sessions_root):
        raise ApplicationError(f"the state restored at height {newest.height} has other roots than its certificate")
    if durable is not None:
        durable.restored(checkpoint)
    return Restored(manifest.certificate, head_of(snapshots, newest.height), manifest.links)


def recover_replica(
    settings: ReplicaSettings,
    executor: Executor,
    snapshots: SnapshotStore,
    records: Iterable[LoggedRecord],
    next_index: int,
    find_engine: Callable[[str], EngineSpec],
    links: tuple[EpochTransition, ...] = (),
    start_file: Path | None = None,
) -> RecoveredReplica:
    """Recover executor and replica from the newest snapshot and the log.

    `settings` are those of the first epoch that has this replica as a member, and `links` the transitions to it. Raises
    ConfigurationError if snapshot, log and genesis do not match, or need another application than that of the executor,
    and CorruptLog if a needed batch is lost for good.
    """
    application = executor.application
    try:
        settings = settings.running(InstalledApplication(application_name(application), supported_version(application)))
    except ValueError as error:
        raise ConfigurationError(str(error)) from error
    start = (settings.genesis, start_file) if start_file is not None and settings.genesis.is_restored else None
    restored = restore_newest(executor, snapshots, start)
    recovered = recover(
        settings,
        (restored.certificate, restored.head) if restored is not None else None,
        records,
        next_index,
        changes=executor.changes.state,
        links=restored.links if restored is not None else links,
        find_engine=find_engine,
        has_executed=executor.has_executed if restored is not None else None,
    )
    replica, arrived = recovered.replica, snapshots.arrived()
    if arrived is not None:
        replica.state_transfer.partial = PartialDownload(*arrived)
    snapshot = restored.certificate if restored is not None else None
    decided = replica.engine.status().position
    problem = start_problem(settings.genesis, replica.context, replica.commits, snapshot, decided, executor)
    if problem is not None:
        raise ConfigurationError(f"the data of this node does not fit together: {problem}")
    if executor.durable is not None and not replica.commits.lacks_state:
        executor.durable.resume(replica.commits.height)
    lost = lost_height(replica.settings, replica.commits, replica.bodies, executor.height)
    if lost is not None:
        raise CorruptLog(f"the batch at height {lost} is damaged, and no other member has it: restore a backup")
    return recovered
