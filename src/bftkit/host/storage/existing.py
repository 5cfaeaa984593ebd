"""Open an existing data directory for reading, and reject directories written in an unsupported format."""

import os

from bftkit.errors import StorageError, UnsupportedFormat
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.formats import check_formats
from bftkit.host.storage.interface import Storage

_DATABASES = {"storage.lmdb": "LMDB", "storage.sqlite": "SQLite"}
"""Database files in which earlier releases stored the log.

A node that ignored such a file and started a new log would forget its votes, and could vote twice in one view.
"""


def open_existing(root: str | os.PathLike[str]) -> Storage | None:
    """Open a data directory for reading, or return None if it has no log.

    The node may be running.

    Raises:
        UnsupportedFormat: An earlier release stored the log in a database.
    """
    _refuse_databases(root)
    return FileStorage(root) if os.path.lexists(os.path.join(root, "log")) else None


def check_dir(root: str | os.PathLike[str]) -> None:
    """Check the format of a data directory without modifying any files.

    Raises:
        UnsupportedFormat: This release cannot read the files.
    """
    _refuse_databases(root)
    if not os.path.isdir(root):
        return
    try:
        check_formats(FileStorage(root), "log", "snapshots")
    except UnsupportedFormat as error:
        raise UnsupportedFormat(f"in {os.fspath(root)}, {error}", error.path) from None
    except StorageError:
        # Node startup reports an unreadable directory with a more specific error.
        return


def _refuse_databases(root: str | os.PathLike[str]) -> None:
    for name, database in _DATABASES.items():
        if os.path.lexists(path := os.path.join(root, name)):
            raise UnsupportedFormat(
                f"unsupported log format: {path} uses {database}; use the release that wrote it, or create a new "
                "cluster",
                name,
            )
