"""Atomically replace a file in a `Storage`.

After a crash, the file has either its old content or its new content.
"""

from collections.abc import Iterable

from bftkit.chain.storage.interface import Buffer, Storage
from bftkit.errors import StorageFull

TEMPORARY_SUFFIX = ".temporary"
"""Suffix of a file that is still being written.

Any such file found at startup was left by a crash.
"""
MAX_UNSYNCED_BYTES = 16 * 1024 * 1024
"""Number of bytes to write between syncs of a large file.

More unsynced data would stall the write-ahead log, which shares the disk.
"""


def join(directory: str, name: str) -> str:
    """Return the path of `name` in `directory`."""
    return f"{directory}/{name}" if directory else name


def parent(path: str) -> str:
    """Return the parent directory of `path`."""
    return path.rpartition("/")[0]


def replace_file(storage: Storage, path: str, chunks: Iterable[Buffer]) -> None:
    """Atomically create or replace a file with the given chunks.

    The file is durable on return.

    The disk needs space for both versions. After `StorageFull`, the old file is unchanged and the new file is removed.
    """
    temporary = path + TEMPORARY_SUFFIX
    file = storage.open_append(temporary)
    try:
        file.truncate(0)  # a crash may have left a part of an earlier attempt
        unsynced = 0
        for chunk in chunks:
            file.write((chunk,))
            unsynced += len(chunk)
            if unsynced >= MAX_UNSYNCED_BYTES:
                file.sync()
                unsynced = 0
        file.sync()
    except StorageFull:
        file.close()
        storage.remove(temporary)
        raise
    finally:
        file.close()
    # Rename after the sync. Otherwise a crash could replace the old file with a partially written one.
    storage.rename(temporary, path)
    # Without this sync, a power failure could bring back the old file after this function has returned.
    storage.sync_directory(parent(path))


def remove_leftovers(storage: Storage, directory: str) -> None:
    """Remove the temporary files that a crash has left in a directory."""
    for name in storage.list(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            storage.remove(join(directory, name))


def sync_existing_entries(storage: Storage, directory: str) -> None:
    """Sync the directory entries left by the previous run.

    Call this before relying on any file in the directory.

    If the previous process was killed between a rename and the directory sync, the new name is visible but would not
    survive a power failure.
    """
    storage.sync_directory(directory)


def make_durable_directory(storage: Storage, directory: str) -> None:
    """Create a directory if it is missing, and sync its parent."""
    if directory:
        storage.make_directory(directory)
        storage.sync_directory(parent(directory))
