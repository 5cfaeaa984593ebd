"""Locate and read audit logs, and look up the owners and digests of watched files."""

from collections.abc import Iterator, Mapping
from hashlib import sha256
from pathlib import Path

from bftkit.errors import ConfigurationError
from bftkit.host.platform import account
from bftkit.node.audit.file import DIRECTORY, first_sequence


def audit_logs(path: Path) -> list[Path]:
    """Return the audit logs at `path`, which is a log file or a cluster, node, data or audit directory.

    Raises:
        ConfigurationError: No audit log was found.
    """
    if path.is_file():
        return [path]
    places = [path, path / DIRECTORY, path / "data" / DIRECTORY, *sorted(path.glob(f"*/data/{DIRECTORY}"))]
    found = [place for place in places if _files(place)]
    if not found:
        raise ConfigurationError(f"no audit log found in {path}: specify a node's data directory")
    return found


def read_log(log: Path) -> Iterator[tuple[str, bytes]]:
    """Yield each log file's name and content, oldest first.

    Raises:
        ConfigurationError: A file cannot be read.
    """
    for file in [log] if log.is_file() else _files(log):
        try:
            yield file.name, file.read_bytes()
        except OSError as error:
            raise ConfigurationError(f"cannot read {file}: {error.strerror}") from error


def _files(directory: Path) -> list[Path]:
    return sorted(file for file in directory.glob("*.jsonl") if first_sequence(file.name) is not None)


def owner_of(path: Path) -> str | None:
    """Return the account that owns a file, or None if the file does not exist."""
    try:
        return account(path.stat().st_uid)
    except OSError:
        return None


def digests_of(files: Mapping[str, Path]) -> dict[str, str | None]:
    """Return the SHA-256 digest of each file, keyed by name.

    Unreadable files map to None.
    """
    return {name: _digest_of(path) for name, path in files.items()}


def _digest_of(path: Path) -> str | None:
    try:
        return sha256(path.read_bytes()).hexdigest()
    except OSError:
        return None
