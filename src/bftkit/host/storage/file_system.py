"""Find out the type of the file system that holds a path."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

IN_MEMORY = frozenset({"tmpfs", "ramfs", "devtmpfs"})
"""File systems on which a sync reaches no disk."""
UNKNOWN = "unknown"

MOUNT_TABLE = Path("/proc/self/mountinfo")
_MOUNT_LINE = re.compile(r" on (/.*?) (?:type (\S+) \(|\(([^,)]+))")
"""A line that the program `mount` prints, on Linux or on macOS."""


def file_system(path: Path) -> str:
    """Return the type of a path's file system, such as ext4 or tmpfs; `UNKNOWN` if the system does not say."""
    path = path.resolve()
    best, kind = -1, UNKNOWN
    for mount, its_kind in _mounts():
        # At the same place, a later mount hides the earlier one.
        if path.is_relative_to(mount) and len(mount.parts) >= best:
            best, kind = len(mount.parts), its_kind
    return kind


def _mounts() -> Iterator[tuple[Path, str]]:
    if MOUNT_TABLE.exists():
        for line in MOUNT_TABLE.read_text(encoding="utf-8", errors="replace").splitlines():
            # proc(5): the mount point is the fifth field, and the type is the first one after a single dash.
            fields, _, rest = line.partition(" - ")
            yield Path(fields.split()[4].encode().decode("unicode_escape")), rest.split()[0]
        return
    try:
        listing = subprocess.run(["mount"], capture_output=True, text=True, errors="replace", timeout=5, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return
    for found in _MOUNT_LINE.finditer(listing.stdout):
        yield Path(found[1]), found[2] or found[3]
