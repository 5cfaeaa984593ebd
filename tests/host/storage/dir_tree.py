"""The whole content of a directory, for tests that require it to stay untouched."""

from hashlib import sha256
from pathlib import Path


def tree(directory: Path) -> dict[Path, tuple[str, int, int]]:
    """Return digest, mode and time of change of all entries; a directory's time also shows temporary files."""
    return {
        path: (sha256(path.read_bytes()).hexdigest() if path.is_file() else "", status.st_mode, status.st_mtime_ns)
        for path in (directory, *directory.rglob("*"))
        for status in (path.stat(),)
    }
