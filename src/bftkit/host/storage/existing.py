"""What a node has stored in a data folder: open it for reading, or refuse it if another release has written it."""

import os

from bftkit.errors import StorageError, UnsupportedFormat
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.formats import check_formats
from bftkit.host.storage.interface import Storage

_DATABASES = {"storage.lmdb": "LMDB", "storage.sqlite": "SQLite"}
"""Files in which earlier releases kept the log. A node that began a new log beside one would have lost its votes, and
could vote twice in one view."""


def open_existing(root: str | os.PathLike[str]) -> Storage | None:
    """Open a data folder for reading; None if it has no log. The node may be running.

    Raises UnsupportedFormat if an earlier release has kept the log in a database there.
    """
    _refuse_databases(root)
    return FileStorage(root) if os.path.lexists(os.path.join(root, "log")) else None


def check_folder(root: str | os.PathLike[str]) -> None:
    """Raise UnsupportedFormat if a data folder has files that this release cannot read. It only reads."""
    _refuse_databases(root)
    if not os.path.isdir(root):
        return
    try:
        check_formats(FileStorage(root), "log", "snapshots")
    except UnsupportedFormat as error:
        raise UnsupportedFormat(f"in {os.fspath(root)}, {error}", error.path) from None
    except StorageError:
        # The start reports a folder that cannot be listed, with the reason.
        return


def _refuse_databases(root: str | os.PathLike[str]) -> None:
    for name, database in _DATABASES.items():
        if os.path.lexists(path := os.path.join(root, name)):
            raise UnsupportedFormat(
                f"{path} is a log in {database}, which this bftkit does not read: use the release that wrote it, or "
                "make a new cluster",
                name,
            )
