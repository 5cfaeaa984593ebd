"""Choose a storage backend by name: plain files, or an LMDB database."""

import os
from functools import partial
from typing import Literal, get_args

from bftkit.errors import ConfigurationError
from bftkit.extras import missing_extra
from bftkit.storage.files import FileStorage
from bftkit.storage.interface import Storage
from bftkit.storage.key_value import KeyValueStorage

StorageKind = Literal["files", "lmdb"]
KINDS: tuple[StorageKind, ...] = get_args(StorageKind)

# SQLite was removed as a backend. Its file is still recognised: a node that began a new log beside it would have lost
# its votes, and could vote twice in one view.
_MARKERS = {"files": "log", "lmdb": "storage.lmdb", "sqlite": "storage.sqlite"}
"""By backend: the entry of a data folder that shows that it has written there."""


def kind_problem(kind: StorageKind) -> str | None:
    """Return why this backend cannot be used on this machine, or None."""
    return missing_extra("the LMDB storage", "lmdb") if kind == "lmdb" else None


def open_storage(kind: StorageKind, root: str | os.PathLike[str]) -> Storage:
    """Open the storage of this kind in a data folder, which is created if missing.

    Raises:
        ConfigurationError: the backend is not installed, or another backend has written this folder. A node cannot
            change its backend: it would start without the votes that it has cast.
    """
    for writer, name in _MARKERS.items():
        if writer != kind and os.path.lexists(os.path.join(root, name)):
            raise ConfigurationError(f"{os.fspath(root)} was written with the storage {writer}: {kind} cannot read it")
    return _open(kind, root)


def open_existing(root: str | os.PathLike[str]) -> Storage | None:
    """Open what a node has stored in a data folder, for reading only; None where there is nothing.

    The node may be running.

    Raises:
        ConfigurationError: the backend that has written the folder is not installed.
    """
    for kind in KINDS:
        if os.path.lexists(os.path.join(root, _MARKERS[kind])):
            return _open(kind, root, read_only=True)
    return None


def _open(kind: StorageKind, root: str | os.PathLike[str], *, read_only: bool = False) -> Storage:
    problem = kind_problem(kind)
    if problem is not None:
        raise ConfigurationError(problem)
    if kind == "files":
        return FileStorage(root)
    # Imported here because its dependency is optional.
    from bftkit.storage.lmdb import LmdbMap

    return KeyValueStorage(os.fspath(root), _MARKERS[kind], partial(LmdbMap, read_only=read_only), read_only=read_only)
