"""The data folder of a node: open it, report damage that was found in it, and leave file descriptors for it."""

import os
from pathlib import Path
from typing import Final

from bftkit.errors import ConfigurationError, TemporaryProblem
from bftkit.host.platform import open_file_limits, raise_open_file_limit, require_posix
from bftkit.host.storage.existing import check_folder
from bftkit.host.storage.files import DIRECTORY_MODE, FileStorage
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.wal.log import Log
from bftkit.node.state.keeper import StateKeeper


def open_data_folder(path: Path) -> Storage:
    """Return the storage in a data folder; raises as `prepare_data_folder`."""
    prepare_data_folder(path)
    return FileStorage(path)


def prepare_data_folder(path: Path) -> None:
    """Create a data folder if it is missing.

    Raises ConfigurationError if the path is a file; TemporaryProblem if this user may not read and write there, as
    before its volume is mounted; and UnsupportedFormat if another release has written the folder.
    """
    require_posix("a node's data directory")
    check_folder(path)
    try:
        path.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError) as error:
        if any(each.is_symlink() and not each.exists() for each in (path, *path.parents)):
            raise TemporaryProblem(f"the data folder {path} cannot be made: a link to it has no target") from error
        raise ConfigurationError(f"the data folder {path} cannot be made: a file is in its place") from error
    except OSError as error:
        raise TemporaryProblem(f"the data folder {path} cannot be made: {error.strerror}") from error
    if (problem := folder_problem(path)) is not None:
        raise TemporaryProblem(f"the data folder {path} cannot be used: {problem}")


def folder_problem(path: Path) -> str | None:
    """Return why this user cannot read and write in a folder, or None."""
    if os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
        return None
    try:
        if os.statvfs(path).f_flag & os.ST_RDONLY:
            return "its file system is mounted read-only"
        status = path.stat()
    except OSError as error:
        return str(error.strerror)
    owner, mode = status.st_uid, status.st_mode & 0o777
    return f"user {os.geteuid()}, who runs this, may not read and write there; it is user {owner}'s, with mode {mode:o}"


def damage_found(log: Log, state: StateKeeper) -> str:
    """Describe the damage that recovery has found on the disk, and how the node repairs it; empty without damage."""
    damages = [
        f"the snapshot at height {damaged.height} cannot be used ({damaged.reason}): "
        "the node starts from an older one and the log"
        for damaged in state.snapshots.damaged.values()
    ]
    if state.damage:
        damages.append(state.damage)
    if log.damaged:
        first = min(log.damaged)
        damages.append(
            f"of the batches in the log, {len(log.damaged)} cannot be read, the first in record {first}: "
            "the node fetches those that it still needs from other members"
        )
    return "; ".join(damages)


WANTED: Final = 4096
"""Open files that suffice for 1,024 clients, the members and the files of a node; the usual default is 1,024."""


def raise_open_files(clients: int = 0) -> None:
    """Raise the limit of open files of this process to `WANTED`, or for more clients, as far as the system allows."""
    raise_open_file_limit(max(WANTED, 4 * clients))


def room_for_clients(most: int) -> int:
    """Return how many clients may connect: at most `most`, and at most as many as take half of the file descriptors.

    A client takes two descriptors. The other half is for the log, snapshots, members and unauthenticated connections.
    Otherwise, too many clients could keep the log from opening a segment; and since they connect to each member, all
    members would stop together.
    """
    return min(most, open_file_limits()[0] // 4)
