"""The file that lists revoked grants for programs that cannot ask the members.

An authority's tools use it to avoid renewing a revoked certificate. A client uses it to refuse a revoked observer.
"""

from collections.abc import Iterable
from pathlib import Path

from bftkit.errors import ConfigurationError
from bftkit.host.storage.plain_file import replace_file

REVOKED_FILE = "revoked.txt"
"""File in an authority or client directory with one grant digest per line, in hexadecimal."""


def read_revoked(directory: Path) -> frozenset[bytes]:
    """Return the digests in a directory's file, or an empty set if there is no file.

    Raises:
        ConfigurationError: The file is unreadable or malformed.
    """
    try:
        return frozenset(map(bytes.fromhex, (directory / REVOKED_FILE).read_text(encoding="ascii").split()))
    except FileNotFoundError:
        return frozenset()
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"cannot read {directory / REVOKED_FILE}: {error}") from error


def add_revoked(directory: Path, digests: Iterable[bytes]) -> None:
    """Add digests to a directory's file.

    Raises:
        ConfigurationError: The file cannot be read or written.
    """
    known = read_revoked(directory)
    if (revoked := known.union(digests)) != known:
        replace_file(directory / REVOKED_FILE, "".join(f"{each.hex()}\n" for each in sorted(revoked)).encode())
