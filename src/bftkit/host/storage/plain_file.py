"""Write ordinary files atomically: keys, certificates, configuration and JSON that people keep.

A file is written under a temporary name, synced and renamed, so after a full disk or a loss of power its name stands
for the old content or the new one. The log and snapshots go through `Storage`: see `storage/atomic_write.py`.
"""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.host.platform import (
    copy_permissions,
    directory_lock,
    private_file_problem,
    rename_over,
    sync_directory,
    sync_file,
)

_NO_HARD_LINKS = (errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)
"""Errors of file systems without hard links, such as FAT and some network file systems."""


def create_file(path: Path, content: bytes, mode: int) -> None:
    """Write a new file with these permissions; ConfigurationError if that fails, or if `path` exists."""
    with _configuration_errors(path), _temporary_file(path, content, mode) as temporary:
        try:
            _rename_to_new(temporary, path)
        except FileExistsError:
            raise ConfigurationError(f"{path} exists and is not replaced") from None


def _rename_to_new(temporary: Path, path: Path) -> None:
    """Give a file a name that is still free; FileExistsError if it is taken."""
    try:
        path.hardlink_to(temporary)  # a rename would replace an existing file
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        # Claim the name with an empty file, which the rename may replace. A kill between the two leaves it empty.
        path.touch(exist_ok=False)
        try:
            temporary.replace(path)
        except OSError:
            path.unlink()
            raise


def replace_file(path: Path, content: bytes) -> None:
    """Write a file in place of the one that is there; ConfigurationError if that fails.

    The file keeps its permissions and, where this user may set them, its owner and group. A link keeps pointing to the
    file that it names, and that file is replaced. A device or a pipe, such as the terminal, gets the content
    written to it.
    """
    with _configuration_errors(path):
        target = path.resolve()
        if target.exists() and not target.is_file():
            target.write_bytes(content)
            return
        old = target.stat() if target.exists() else None
        with _temporary_file(target, content, 0o666 if old is None else old.st_mode & 0o777) as temporary:
            if old is not None:
                copy_permissions(old, temporary)
            rename_over(temporary, target)


@contextmanager
def writing_private_file(path: Path) -> Iterator[BinaryIO]:
    """Yield a file for content of any length, which only this user may read; it may be read back, too.

    It takes the place of `path` if the block ends without an exception. Otherwise nothing is left of it. Raises
    ConfigurationError for each `OSError`.
    """
    with _configuration_errors(path), _temporary_file(path, b"", 0o600) as temporary:
        with temporary.open("r+b") as file:
            yield file
            file.flush()
            sync_file(file.fileno(), metadata=True)
        rename_over(temporary, path)


def write_json(path: Path, value: Any) -> None:
    """Write a value as indented JSON, in place of the file that is there; raises as `replace_file`."""
    replace_file(path, msgspec.json.format(msgspec.json.encode(value), indent=1) + b"\n")


@contextmanager
def locked_directory(path: Path) -> Iterator[None]:
    """Create a directory if it is missing, and exclude other callers; raise ConfigurationError for each `OSError`."""
    with _configuration_errors(path):
        path.mkdir(exist_ok=True)
        with directory_lock(path):
            yield


def read_private_file(path: Path) -> bytes:
    """Return the content of a private file; raises `ConfigurationError` as `private_file_problem` says."""
    try:
        with path.open("rb") as file:
            # Check the open file and not the path, which may name another file a moment later.
            if problem := private_file_problem(path, os.fstat(file.fileno())):
                raise ConfigurationError(f"{problem[0]}; run: {problem[1]}")
            return file.read()
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror}") from error


@contextmanager
def decoding_file(path: Path, content: str) -> Iterator[None]:
    """Turn errors of reading and decoding a file into a ConfigurationError; `content` names what it should hold."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be read: {error.strerror}") from error
    except (OverflowError, *DECODE_ERRORS) as error:
        raise ConfigurationError(f"{path} holds no {content}: {error}") from error


@contextmanager
def reading_files() -> Iterator[None]:
    """Turn an `OSError` into a ConfigurationError: even `Path.is_file` raises one in the folder of another user."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(f"{error.filename or 'a file'} cannot be read: {error.strerror or error}") from error


@contextmanager
def _configuration_errors(path: Path) -> Iterator[None]:
    """Turn an `OSError` into a ConfigurationError with the path: the system names no file when a disk is full."""
    try:
        yield
    except OSError as error:
        raise ConfigurationError(f"{path} cannot be written: {error.strerror}") from error


@contextmanager
def _temporary_file(path: Path, content: bytes, mode: int) -> Iterator[Path]:
    """Write and sync a temporary file beside `path`. The caller renames it; then the directory is synced."""
    # In the same directory, because a rename cannot cross file systems.
    temporary = path.parent / f"{path.name}.{os.getpid()}.temporary"
    temporary.unlink(missing_ok=True)  # from a killed process with the same process id
    try:
        with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            file.write(content)
            file.flush()
            sync_file(file.fileno(), metadata=True)
        yield temporary
    finally:
        temporary.unlink(missing_ok=True)
    sync_directory(str(path.parent))


def is_wrong_path(error: OSError) -> bool:
    """Return whether a file is missing, of another type or forbidden; False for troubles of the disk or the system."""
    kinds = FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError, PermissionError
    return isinstance(error, kinds) or error.errno in (errno.ELOOP, errno.ENAMETOOLONG)
