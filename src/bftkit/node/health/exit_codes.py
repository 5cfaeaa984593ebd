"""Process exit codes, which a service manager uses to decide whether to restart a node."""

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
"""The exit code for a failure that a restart may fix.

Restarting does not help after any of the other failure codes.
"""
INVALID_FILES = 2
FROZEN = 4
REMOVED = 5

_TEMPORARY = TemporaryProblem, StorageFull, StorageLocked, StateDamaged, sqlite3.OperationalError, MemoryError


def is_temporary(error: BaseException | None) -> bool:
    """Return whether an error or one of its causes is a transient system condition rather than an invalid file."""
    if isinstance(error, OSError):
        return not (isinstance(error, ssl.SSLError) or is_wrong_path(error))
    return error is not None and (isinstance(error, _TEMPORARY) or is_temporary(error.__cause__))


def start_error(error: Exception) -> Exception:
    """Return the error to report for a failed start.

    Permanent storage errors become ConfigurationError.
    """
    if not isinstance(error, StorageError) or is_temporary(error):
        return error
    more = "; examine the log with `bftkit wal inspect`" if isinstance(error, CorruptLog) else ""
    refusal = ConfigurationError(f"{error}{more}")
    refusal.__cause__ = error
    return refusal


def exit_code(error: Exception) -> int:
    """Return the process exit code for an error that stopped a node or prevented it from starting."""
    if isinstance(error, ConfigurationError | UnsupportedFormat) and not is_temporary(error):
        return INVALID_FILES
    return FROZEN if isinstance(error, StateDiverged | DiskRolledBack) else FAILED
