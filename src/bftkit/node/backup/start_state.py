"""The first start of a member of a restored cluster: verify the backup against the genesis, and make it a snapshot."""

from pathlib import Path

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.state_machine import application_name
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError
from bftkit.node.backup.file import BackupFile
from bftkit.node.state.keeper import Restored, StateKeeper

START_FILE = "start.backup"
"""Name of the backup beside the genesis file of a member."""


def install_start(executor: Executor, state: StateKeeper, genesis: Genesis, path: Path) -> Restored:
    """Restore the executor from the backup that a genesis names, and save that state as the first snapshot.

    The state gets the epoch and the height of the genesis, and loses the pending reconfigurations of its origin.

    Raises:
        ConfigurationError: the file is missing or damaged, or holds another state. No snapshot is written then.
        ApplicationError: the state machine cannot restore the state.
    """
    start = genesis.start
    if not path.is_file():
        raise ConfigurationError(f"this cluster starts from a backup, and {path} is missing: copy the backup there")
    backup, certificate = BackupFile(path), CheckpointCertificate(start, None)
    is_same_kind = backup.manifest.is_typed == (executor.rows is not None)
    # The sessions root in the genesis covers the time, so it shows whether the operator has reset the time.
    last_block = backup.start_block(start.height, reset_time=False)
    if backup.sessions_root_with(executor.changes.state, last_block) != start.sessions_root:
        last_block = backup.start_block(start.height, reset_time=True)
    head = state.start_from(certificate, last_block, backup.chunks) if is_same_kind else None
    if head is None:
        raise ConfigurationError(
            f"the state in {path} is not the one that [start] of the genesis file names: it is another backup, it was "
            f"altered, or {application_name(executor.application)} is not the program that has made it"
        )
    return Restored(certificate, head, ())
