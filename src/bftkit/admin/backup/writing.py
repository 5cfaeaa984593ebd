"""What all ways to save a backup share: checking the state, writing the file, and the record of the last backup."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Literal

import msgspec

from bftkit.app.execution.executor import Executor
from bftkit.core.bounds import LongText, Number
from bftkit.core.quorum import FaultModel
from bftkit.errors import ApplicationError, ConfigurationError, StorageError
from bftkit.host.storage.plain_file import write_json, writing_private_file
from bftkit.node.backup.file import BackupManifest
from bftkit.node.load_application import load_application
from bftkit.protocol.state.stream import certifies_bytes, verify_stream
from bftkit.protocol.wire.auth import verify

LAST_BACKUP_FILE = "last-backup.json"
"""Name of the record of the last backup, in the folder of a cluster."""

StateCheck = Literal["root", "members", "application", "none"]
"""What shows that the bytes are the certified state: the state root, which covers them for a typed application; the
word of members of which one is correct; the root that the application computes from them here; or nothing yet."""


class SavedBackup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup that was written."""

    file: LongText
    at: datetime
    height: Number
    """The backup has the effect of every command up to this height, and of none behind it."""
    epoch: Number
    state_root: LongText
    size: Number
    """Length of the state in bytes."""
    source: LongText
    """The members or the folder that it came from."""
    is_complete: bool = msgspec.field(name="complete")
    """Whether it is sure to hold every command that was acknowledged before it was requested."""
    is_certified: bool = msgspec.field(name="certified")
    """Whether a quorum has signed height and roots."""
    checked_by: StateCheck

    @classmethod
    def of(cls, path: Path, manifest: BackupManifest, source: str, check: StateCheck) -> "SavedBackup":
        """Describe a file that may lack the newest commands."""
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
    """A snapshot cannot be fetched, or is not the certified state; another one may do."""


def record_backup(where: Path, at: datetime, height: int | None, file: str) -> None:
    """Note a backup in the folder of its cluster; one of several groups has no height. Raises ConfigurationError."""
    write_json(where / LAST_BACKUP_FILE, {"at": at, "height": height, "file": file})


@contextmanager
def scratch_folder(beside: Path) -> Iterator[Path]:
    """Yield a temporary folder on the disk of a backup: the system's own may be too small for a state."""
    with TemporaryDirectory(prefix=f"{beside.name}.", suffix=".temporary", dir=beside.absolute().parent) as folder:
        yield Path(folder)


class BackupWriter:
    """A backup that is being written."""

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
        """Compare the complete state with its checkpoint; raise UnusableSnapshot if it differs.

        `is_confirmed` says that a correct member has these bytes. Otherwise they are loaded into `application`
        ("package.module:Class"), which takes as much memory as it does in a node.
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
        with scratch_folder(self._path) as folder:
            try:
                executor = Executor(load_application(application, folder), manifest.genesis, verify)
                executor.restore(self._read_back())
                if executor.roots()[0] == manifest.checkpoint.state_root:
                    return "application"
                problem = "its state differs from the certified one"
            except ConfigurationError:
                return "none"  # the application is not installed here, or too old
            except (ApplicationError, StorageError) as error:
                problem = str(error)
        # A cluster that names no application may run any, so the default one may just be the wrong judge.
        if application:
            raise UnusableSnapshot(problem)
        return "none"


def trusts_one_member(manifest: BackupManifest) -> bool:
    """Return whether no epoch of a cluster has expected Byzantine members, so that the word of one of them counts."""
    configs = (manifest.first.config, *(link.config for link in manifest.links))
    return all(config.fault_model is FaultModel.CRASH for config in configs)


@contextmanager
def writing_backup(path: Path, manifest: BackupManifest) -> Iterator[BackupWriter]:
    """Yield a writer; its file takes the place of `path` if the block ends without an exception, durably."""
    if path.exists() and not path.is_file():
        raise ConfigurationError(f"{path} is not a regular file")
    with writing_private_file(path) as file:
        yield BackupWriter(path, file, manifest)
