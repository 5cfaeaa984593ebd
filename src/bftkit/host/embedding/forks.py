"""Close locks and sockets in forked children.

A process that is forked without `exec`, as `multiprocessing` does by default on Linux before Python 3.14, inherits all
file descriptors. A lock or a listening socket would then outlive its node for as long as any child runs, and the node
could not start again.
"""

import os
from contextlib import suppress

from bftkit.host.platform import OPEN_DESCRIPTORS, call_after_fork

_ancestors: list[int] = []
"""Process ids of the Python processes that this one was forked from."""
_private: set[tuple[int, int]] = set()
"""Device and inode of each file that children must not keep open."""


def fork_count() -> int:
    """Return how often this process was forked from another Python process: it differs between parent and child."""
    return len(_ancestors)


def close_in_children(descriptor: int) -> tuple[int, int]:
    """Let forked children close a file or socket, and its duplicates; return the argument for `forget`."""
    # An event loop may close its descriptor at any time, and the system reuses the number. The inode stays unique.
    with suppress(OSError):  # on Windows, a socket is not a file descriptor
        status = os.fstat(descriptor)
        if status.st_ino:  # macOS may report 0 for all TCP sockets, including those of the application
            _private.add(file := (status.st_dev, status.st_ino))
            return file
    return 0, 0


def forget(file: tuple[int, int]) -> None:
    """Undo `close_in_children`; call it when the file is closed."""
    _private.discard(file)


def _after_fork() -> None:
    _ancestors.append(os.getppid())
    files = set(_private)
    _private.clear()
    if not files:
        return
    nothing = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    for descriptor in [int(entry.name) for entry in OPEN_DESCRIPTORS.iterdir()]:
        with suppress(OSError):
            status = os.fstat(descriptor)
            if (status.st_dev, status.st_ino) in files:
                # The number stays taken, because objects that the child has copied will close it once more.
                os.dup2(nothing, descriptor, inheritable=False)
    os.close(nothing)


call_after_fork(_after_fork)
