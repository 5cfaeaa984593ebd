"""Write and verify a backup file, and record the most recent backup."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Literal

import msgspec

from bftkit.app.execution.executor import Executor
from bftkit.core.quorum import FaultModel
from bftkit.errors import ApplicationError, ConfigurationError, StorageError
from bftkit.host.storage.plain_file import write_json, writing_private_file
from bftkit.node.backup.file import BackupManifest
from bftkit.node.load_application import load_application
from bftkit.protocol.state.stream import certifies_bytes, verify_stream
from bftkit.protocol.wire.auth import verify

LAST_BACKUP_FILE = "last-backup.json"
"""File in the cluster directory that records the most recent backup."""

StateCheck = Literal["root", "members", "application", "none"]
"""How a backup's bytes were verified against its checkpoint.

With "root", the state root covers the bytes. With "members", at least one correct member offered them. With
"application", the application recomputed the root locally. With "none", they are not verified yet.
"""


class SavedBackup(msgspec.Struct, frozen=True, kw_only=True):
    """Metadata about a saved backup."""

    file: str
    at: datetime
    height: int
    """The height of the last block included in the backup."""
    epoch: int
    state_root: str
    size: int
    """Length of the state in bytes."""
    source: str
    """The members or the directory that supplied the state."""
    is_complete: bool = msgspec.field(name="complete")
    """Whether the backup is guaranteed to include every command acknowledged before it was requested."""
    is_certified: bool = msgspec.field(name="certified")
    """Whether a quorum signed the height and the state roots."""
    checked_by: StateCheck

    @classmethod
    def of(cls, path: Path, manifest: BackupManifest, source: str, check: StateCheck) -> "SavedBackup":
        """Create a `SavedBackup` from a manifest, with `is_complete` set to False."""
        return cls(
            file=str(path.absolute()),
            at=manifest.saved_at,
            height=manifest.checkpoint.height,
            epoch=manifest.genesis.config.epoch,
            state_root=manifest.checkpoint.state_root.hex(),
            size=manifest.head.size,
            source=source,
            is_complete=False,
            is_certified=manifest.is_certified,
            checked_by=check,
        )


class UnusableSnapshot(Exception):
    """A snapshot cannot be fetched or does not match its checkpoint.

    The caller may try another snapshot.
    """


def record_backup(where: Path, at: datetime, height: int, file: str) -> None:
    """Record the most recent backup in the cluster directory.

    Raises:
        ConfigurationError: The record cannot be written.
    """
    write_json(where / LAST_BACKUP_FILE, {"at": at, "height": height, "file": file})


@contextmanager
def scratch_dir(beside: Path) -> Iterator[Path]:
    """Yield a temporary directory next to a backup file.

    The system's temporary directory is avoided because it may be too small for the state.
    """
    with TemporaryDirectory(prefix=f"{beside.name}.", suffix=".temporary", dir=beside.absolute().parent) as directory:
        yield Path(directory)


class BackupWriter:
    """Writes the manifest and state chunks to a backup file, and verifies the result."""

    def __init__(self, path: Path, file: BinaryIO, manifest: BackupManifest) -> None:
        self._path, self._file, self._manifest = path, file, manifest
        self._state_at = file.write(manifest.encode())

    def add(self, chunks: Iterable[bytes]) -> None:
        """Append the next chunks of the state."""
        self._file.writelines(chunks)

    def _read_back(self) -> Iterator[bytes]:
        self._file.seek(self._state_at)
        return iter(partial(self._file.read, self._manifest.head.chunk_bytes), b"")

    def check(self, application: str, *, is_confirmed: bool) -> StateCheck:
        """Verify the written state against its checkpoint, and return the method used.

        Args:
            application: The "package.module:Class" that loads the state if no cheaper check applies. Loading needs as
                much memory as a running node.
            is_confirmed: Whether a correct member is known to have these bytes.

        Raises:
            UnusableSnapshot: The state does not match the checkpoint.
        """
        manifest = self._manifest
        try:
            if manifest.is_typed:
                verify_stream(self._read_back(), manifest.checkpoint)
                return "root"
            manifest.library_state(self._read_back())
        except StorageError as error:
            raise UnusableSnapshot(str(error)) from error
        if is_confirmed:
            return "members"
        if certifies_bytes(manifest.checkpoint, manifest.head):
            return "root"
        with scratch_dir(self._path) as directory:
            try:
                executor = Executor(load_application(application, directory), manifest.genesis, verify)
                executor.restore(self._read_back())
                if executor.roots()[0] == manifest.checkpoint.state_root:
                    return "application"
                problem = "its state differs from the certified one"
            except ConfigurationError:
                return "none"  # the application is not installed here, or too old
            except (ApplicationError, StorageError) as error:
                problem = str(error)
        # If the genesis specifies no application, a mismatch may only mean that the cluster does not run the default.
        if application:
            raise UnusableSnapshot(problem)
        return "none"


def trusts_one_member(manifest: BackupManifest) -> bool:
    """Return whether every epoch used the crash fault model, so that a single member can be trusted."""
    configs = (manifest.first.config, *(link.config for link in manifest.links))
    return all(config.fault_model is FaultModel.CRASH for config in configs)


@contextmanager
def writing_backup(path: Path, manifest: BackupManifest) -> Iterator[BackupWriter]:
    """Yield a writer whose file durably replaces `path` if the block exits without an exception."""
    if path.exists() and not path.is_file():
        raise ConfigurationError(f"{path} is not a regular file: choose another path for the backup")
    with writing_private_file(path) as file:
        yield BackupWriter(path, file, manifest)
