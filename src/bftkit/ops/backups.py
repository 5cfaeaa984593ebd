"""Save a running node's backup to a file, and restore a home from one."""

import os
import shutil
import tempfile
from contextlib import closing, suppress
from pathlib import Path

import anyio

from bftkit.chain import BackupSummary, stage_backup, verify_backup
from bftkit.errors import BftkitError, ConfigurationError, StorageLocked
from bftkit.ops.audit.stopped import record_command
from bftkit.ops.control import ControlRequest, ask
from bftkit.ops.home import Home
from bftkit.ops.kind import Kind
from bftkit.platform import sync_directory, sync_file

SYNCED_BYTES = 16 << 20
"""How much is written between two syncs. More unsynced data would delay the log of a node on the same disk."""


def save_backup(home: Home, path: str | os.PathLike[str], *, timeout: float = 60.0) -> BackupSummary:
    """Write the backup of a running node to a new file, which appears only when it is durable and verified.

    Args:
        home: The node's directory. The node must run under `operate`.
        path: The file. Only its owner can read it.
        timeout: How long the node waits for a snapshot of its application, in seconds.

    Returns:
        What the backup contains.

    Raises:
        ConfigurationError: The file exists, or its directory does not.
        NotReady: The node is not running, or has stopped.
        BftkitError: The node cannot make a backup. The message says why.
        OSError: The file cannot be written.
    """
    path, genesis = Path(path), home.config().genesis
    if not path.parent.is_dir():
        raise ConfigurationError(f"cannot write {path}: {path.parent} is not a directory")
    _require_new(path)
    descriptor, temporary = tempfile.mkstemp(prefix=".bftkit-backup-", dir=path.parent)
    try:
        with (
            os.fdopen(descriptor, "wb") as file,
            closing(ask(home, ControlRequest("backup", timeout_ms=int(1_000 * timeout)))) as parts,
        ):
            unsynced = 0
            for part in parts:
                if (unsynced := unsynced + file.write(part)) >= SYNCED_BYTES:
                    file.flush()
                    sync_file(descriptor)
                    unsynced = 0
            file.flush()
            sync_file(descriptor)
        summary = verify_backup(temporary, genesis, needs_trust=False)
        _require_new(path)
        Path(temporary).rename(path)
    finally:
        Path(temporary).unlink(missing_ok=True)
    sync_directory(str(path.parent))
    return summary


def _require_new(path: Path) -> None:
    if os.path.lexists(path):
        raise ConfigurationError(f"{path} already exists, and a backup overwrites nothing; choose another name")


async def restore_backup(
    home: Home, path: str | os.PathLike[str], kind: Kind | None, *, trusted_hash: bytes | None = None
) -> BackupSummary:
    """Restore a home without data from a backup. After a failure, the node cannot start until a restore succeeds.

    Args:
        home: The node's directory, with its settings, genesis and key.
        path: The backup.
        kind: Runs the node until the application has the backup's last block, which proves the snapshot. With None,
            that is left to the node's next start.
        trusted_hash: As for `verify_backup`.

    Returns:
        What the backup contains.

    Raises:
        InvalidBackup: As for `verify_backup`.
        ApplicationError: The snapshot is not the certified one, or the application still has a state.
        ConfigurationError: The data directory is not empty, or the node cannot start.
        StorageError: The node is running, or the disk has failed.
    """
    config, key = home.config(), home.public_key()
    with home.claim():
        summary = stage_backup(path, config, key, trusted_hash=trusted_hash)
        is_restored = False
        try:
            if kind is not None:
                await anyio.lowlevel.checkpoint()
                async with kind.open(home) as validator:
                    await validator.wait_for_height(summary.header.height)
                    is_restored = True
                if not is_restored:
                    raise ConfigurationError(f"the node has stopped itself before height {summary.header.height}")
        except BaseException as error:
            if not is_restored and not isinstance(error, StorageLocked):  # another process may have started the node
                with suppress(OSError):  # then the staged data stays, with which the key abstains
                    _discard(home.data_dir)
                if isinstance(error, BftkitError):
                    error.add_note("nothing is restored; repeat the restore before you start the node")
            raise
        height, block_hash = summary.header.height, summary.header.hash.hex()
        text = f"restored the backup {os.fspath(path)} up to block {height}"
        record_command(home, "backup.restored", text, height, block_hash=block_hash, is_state_proved=is_restored)
    return summary


def _discard(directory: Path) -> None:
    """Leave a data directory as a failed `stage_backup` does. In an empty one, the key would start as a new one."""
    (mark := directory / "restoring").mkdir(exist_ok=True)
    sync_directory(str(directory))
    for entry in directory.iterdir():
        if entry.name not in (mark.name, "lost+found"):
            with suppress(OSError):
                shutil.rmtree(entry) if entry.is_dir() and not entry.is_symlink() else entry.unlink()
