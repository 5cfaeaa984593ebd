"""A disk of a node's own, so small that it can be filled, and emptied again, while the node runs.

It is a file system in memory that only the node's process sees, in a mount namespace of its own; that takes no rights
where users may have namespaces.
"""

import errno
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

SIZE = 512 * 1024 * 1024
"""Bytes of the disk: a log that is trimmed at the usual distance fits in."""
PAGE = 4096
FILLER = "filler"
"""The file that takes the space."""
IN_NAMESPACE = ("unshare", "--user", "--map-root-user", "--mount")


class SmallDisk:
    """The disk that a node finds at a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def command(self, command: Sequence[str]) -> list[str]:
        """Return the command that runs another one with this disk, empty at first."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        mount = f'mount -t tmpfs -o size={SIZE},mode=700 none "$0" && exec "$@"'
        return [*IN_NAMESPACE, "sh", "-c", mount, str(self._directory), *command]

    def _seen_by(self, pid: int) -> Path:
        return Path(f"/proc/{pid}/root{self._directory}")

    def fill(self, pid: int) -> None:
        """Take whatever space there is at the moment; `pid` is the node's process."""
        directory = self._seen_by(pid)
        piece = SIZE
        with (directory / FILLER).open("ab") as file:
            while piece >= PAGE:
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, piece)
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    piece //= 2

    def free(self, pid: int) -> None:
        """Give the space back."""
        (self._seen_by(pid) / FILLER).unlink()


def can_have_small_disks() -> bool:
    """Say whether this user may mount a file system in a namespace."""
    if shutil.which("unshare") is None:
        return False
    return subprocess.run([*IN_NAMESPACE, "true"], capture_output=True, check=False).returncode == 0
