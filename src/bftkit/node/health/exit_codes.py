"""The exit codes of a node's process, from which a service manager decides whether to start it again."""

import sqlite3
import ssl

from bftkit.errors import (
    ConfigurationError,
    CorruptLog,
    DiskRolledBack,
    StateDamaged,
    StateDiverged,
    StorageError,
    StorageFull,
    StorageLocked,
    TemporaryProblem,
    UnsupportedFormat,
)
from bftkit.host.storage.plain_file import is_wrong_path

FAILED = 1
"""Another start may succeed. After the other codes, it would not."""
INVALID_FILES = 2
FROZEN = 4
REMOVED = 5

_TEMPORARY = TemporaryProblem, StorageFull, StorageLocked, StateDamaged, sqlite3.OperationalError, MemoryError


def is_temporary(error: BaseException | None) -> bool:
    """Return whether an error, or one that has caused it, comes from the state of the machine and not from a file."""
    if isinstance(error, OSError):
        return not (isinstance(error, ssl.SSLError) or is_wrong_path(error))
    return error is not None and (isinstance(error, _TEMPORARY) or is_temporary(error.__cause__))


def start_error(error: Exception) -> Exception:
    """Return why a node cannot start: as a ConfigurationError if the files in its data folder are at fault."""
    if not isinstance(error, StorageError) or is_temporary(error):
        return error
    more = "; `bftkit wal inspect` says what the log holds" if isinstance(error, CorruptLog) else ""
    refusal = ConfigurationError(f"{error}{more}")
    refusal.__cause__ = error
    return refusal


def exit_code(error: Exception) -> int:
    """Return the exit code of a node that has failed, or cannot start."""
    if isinstance(error, ConfigurationError | UnsupportedFormat) and not is_temporary(error):
        return INVALID_FILES
    return FROZEN if isinstance(error, StateDiverged | DiskRolledBack) else FAILED
