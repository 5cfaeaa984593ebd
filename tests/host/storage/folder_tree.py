"""The whole content of a folder, for tests that require it to stay untouched."""

from hashlib import sha256
from pathlib import Path


def tree(folder: Path) -> dict[Path, tuple[str, int, int]]:
    """Return digest, mode and time of change of all entries; a folder's time also shows a file that came and went."""
    return {
        path: (sha256(path.read_bytes()).hexdigest() if path.is_file() else "", status.st_mode, status.st_mtime_ns)
        for path in (folder, *folder.rglob("*"))
        for status in (path.stat(),)
    }
