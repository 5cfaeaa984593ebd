"""Replace a file of a `Storage` atomically: after a crash it has the old content or the new one, never a mix."""

from collections.abc import Iterable

from bftkit.errors import StorageFull
from bftkit.host.storage.interface import Buffer, Storage

TEMPORARY_SUFFIX = ".temporary"
"""End of the name of a file that is not complete yet. If one is found at a start, a crash has left it."""
MOST_UNSYNCED = 16 * 1024 * 1024
"""A long file is synced each time after so many bytes. The log shares the disk: its next sync would wait for them
all."""


def join(directory: str, name: str) -> str:
    """Return the path of `name` in `directory`."""
    return f"{directory}/{name}" if directory else name


def parent(path: str) -> str:
    """Return the directory of `path`."""
    return path.rpartition("/")[0]


def replace_file(storage: Storage, path: str, chunks: Iterable[Buffer]) -> None:
    """Write a file from chunks, in place of the one that has this name; durable when this returns.

    The disk needs space for both files. After `StorageFull` the old one is unchanged, and nothing is left of the new
    one.
    """
    temporary = path + TEMPORARY_SUFFIX
    file = storage.open_append(temporary)
    try:
        file.truncate(0)  # a crash may have left a part of an earlier attempt
        unsynced = 0
        for chunk in chunks:
            file.write((chunk,))
            unsynced += len(chunk)
            if unsynced >= MOST_UNSYNCED:
                file.sync()
                unsynced = 0
        file.sync()
    except StorageFull:
        file.close()
        storage.remove(temporary)
        raise
    finally:
        file.close()
    # Only now: a rename that became durable before the content would replace the old file by a torn one.
    storage.rename(temporary, path)
    # Without this, a loss of power could bring back the old file after the caller was told that the new one is durable.
    storage.sync_directory(parent(path))


def remove_leftovers(storage: Storage, directory: str) -> None:
    """Remove the temporary files that a crash has left in a directory."""
    for name in storage.list(directory):
        if name.endswith(TEMPORARY_SUFFIX):
            storage.remove(join(directory, name))


def settle_names(storage: Storage, directory: str) -> None:
    """Make durable which files the previous run has left in a directory; call this before relying on any of them.

    If that process was killed between a rename and the sync of the directory, the new name is visible now, but would be
    lost with the power.
    """
    storage.sync_directory(directory)


def make_durable_directory(storage: Storage, directory: str) -> None:
    """Create a directory if it is missing; durable when this returns."""
    if directory:
        storage.make_directory(directory)
        storage.sync_directory(parent(directory))
