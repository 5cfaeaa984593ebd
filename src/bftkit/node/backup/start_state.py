"""The first start of a member of a restored cluster: verify the backup against the genesis, and make it a snapshot."""

from collections.abc import Iterator
from pathlib import Path

import msgspec

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import canonical
from bftkit.errors import ConfigurationError
from bftkit.execution.executor import Executor
from bftkit.execution.snapshot_codec import SnapshotStream, open_image
from bftkit.node.backup.file import BackupFile
from bftkit.reconfig.commands import ChangeState
from bftkit.replica.records import SnapshotManifest
from bftkit.storage.snapshots.store import SnapshotStore

START_FILE = "start.backup"
"""Name of the backup beside the genesis file of a member."""


def install_start(executor: Executor, snapshots: SnapshotStore, genesis: Genesis, path: Path) -> CheckpointCertificate:
    """Restore the executor from the backup that a genesis names, and save that state as the first snapshot.

    Raises:
        ConfigurationError: the file is missing or damaged, or holds another state. Nothing is written then.
        ApplicationError: the state machine cannot restore the state.
    """
    start = genesis.start
    if not path.is_file():
        raise ConfigurationError(
            f"this cluster starts from a backup of height {start.height}, and {path} is missing: copy the backup there"
        )
    backup = BackupFile(path)
    executor.restore(_state_in_first_epoch(backup, genesis))
    if (executor.height, *executor.roots()) != (start.height, start.state_root, start.sessions_root):
        raise ConfigurationError(
            f"the state in {path} is not the one that [start] of the genesis file names: it is another backup, it was "
            f"altered, or {type(executor.application).__name__} is not the program that has made it"
        )
    certificate = CheckpointCertificate(start, None)
    snapshots.save(start.height, _state_in_first_epoch(backup, genesis), canonical(SnapshotManifest(certificate)))
    if executor.durable is not None:
        executor.durable.restored(start)
    return certificate


def _state_in_first_epoch(backup: BackupFile, genesis: Genesis) -> Iterator[bytes]:
    """Return the state of a backup without the epoch and the pending reconfigurations of its origin."""
    header, parts = open_image(backup.chunks())
    return iter(SnapshotStream(msgspec.structs.replace(header, changes=ChangeState.at_start(genesis.config)), parts))
