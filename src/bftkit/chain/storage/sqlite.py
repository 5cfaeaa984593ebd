"""The SQLite implementation of `Database` (decision 0065).

SQLite's write-ahead log is synced only by `sync`. A power failure may lose the commits since then, but never part of a
commit. Later commits reuse the space of removed blobs, so the file does not shrink.
"""

import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Any
from urllib.parse import quote

from bftkit.chain.storage.interface import FILE_MODE
from bftkit.errors import StateDamaged, StorageError, StorageFull
from bftkit.platform import sync_directory, sync_file

ROWS_PER_STATEMENT = 256
"""Maximum number of rows per SQL statement.

Rows are batched because each statement releases the GIL, which can be slow to reacquire.
"""


_SETTINGS = """
PRAGMA fullfsync = ON;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = ON;
PRAGMA checkpoint_fullfsync = ON;
PRAGMA cell_size_check = ON;
PRAGMA cache_size = -16384;
PRAGMA cache_spill = OFF;
PRAGMA temp_store = MEMORY;
PRAGMA wal_autocheckpoint = 8000;
PRAGMA journal_size_limit = 67108864;
CREATE TABLE IF NOT EXISTS blobs (number INTEGER PRIMARY KEY, data BLOB NOT NULL);
PRAGMA busy_timeout = 0;
BEGIN;
"""
"""The script that initialises a connection.

A transaction is always open, because otherwise every read would acquire and release a file lock. Nothing is written
before the commit, so a full disk fails the commit, which can be retried, and never a command. The file is not
mapped, because mapped pages count as resident memory.
"""

_DAMAGE = (
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    # Our statements never change, so these three errors indicate a corrupt schema or header.
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_TOOBIG,
)
_HEADER_BYTES = 20
_WAL_FORMAT = b"\x02\x02"
"""The format versions at offsets 18 and 19 of the file.

SQLite treats a file with higher versions as read-only.
"""


class SqliteDatabase:
    """A database with a single SQLite connection that all threads share."""

    def __init__(self, path: str) -> None:
        """Open the database at an absolute path, and create it if it is missing."""
        self._path = path
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None
        with self._translated():
            self._prepare_file()
            self._connection = sqlite3.connect(
                f"file:{quote(path)}?mode=rw", uri=True, isolation_level=None, check_same_thread=False
            )
            self._connection.text_factory = bytes  # a flipped bit may turn a blob into a TEXT value
            self._cursor = self._connection.cursor()
        try:
            with self._translated():
                self._cursor.executescript(_SETTINGS)
        except StorageError:
            self.close()
            raise

    def _prepare_file(self) -> None:
        """Create the database file if it is missing, and check its header.

        A new file gets owner-only permissions, which SQLite copies to its auxiliary files.
        """
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, FILE_MODE)
        try:
            header = os.read(descriptor, _HEADER_BYTES)
        finally:
            os.close(descriptor)
        if header[18:] > _WAL_FORMAT:
            raise StateDamaged(f"corrupt database {self._path}: damaged header", self._path)

    def blob(self, number: int) -> bytes | None:
        """Return the blob with the given number, or None if it does not exist."""
        # Avoid `_translated`, which would account for a quarter of the time on this hot path.
        try:
            with self._lock:
                found = self._cursor.execute("SELECT data FROM blobs WHERE number = ?", (number,)).fetchall()
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise self._error(error) from error
        return found[0][0] if found and type(found[0][0]) is bytes else None

    def next_number(self, lowest: int) -> int | None:
        """Return the lowest number of a blob from `lowest` on, or None if there is none."""
        with self._lock, self._translated():
            found = self._cursor.execute("SELECT min(number) FROM blobs WHERE number >= ?", (lowest,)).fetchall()
        number: int | None = found[0][0]
        if number is not None and number < lowest:  # a caller that walks the numbers would never end
            raise StateDamaged(f"corrupt database {self._path}: its rows are out of order", self._path)
        return number

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Store and remove blobs in one transaction."""
        with self._writing():
            # Delete first, so that the new blobs reuse the freed pages.
            self._each("DELETE FROM blobs WHERE number IN ({})", "?", sorted(removed))
            self._each("INSERT OR REPLACE INTO blobs VALUES {}", "(?, ?)", list(chain.from_iterable(blobs.items())))
            self._cursor.execute("COMMIT")
            self._cursor.execute("BEGIN")

    def _each(self, statement: str, row: str, values: Sequence[Any]) -> None:
        """Execute a statement in batches of rows.

        `values` is the flattened list of all rows' parameters.
        """
        width, done, count = row.count("?"), 0, ROWS_PER_STATEMENT
        while done < len(values):
            # Batch sizes are powers of two, so that all variants fit in the prepared statement cache.
            while done + count * width > len(values):
                count //= 2
            self._cursor.execute(statement.format(",".join([row] * count)), values[done : done + count * width])
            done += count * width

    def sync(self) -> None:
        """Make all commits durable by syncing the WAL.

        SQLite itself syncs the main file when it checkpoints.
        """
        with self._translated():
            # Closing a descriptor drops the POSIX locks on its file, but SQLite holds none on the WAL.
            descriptor = os.open(f"{self._path}-wal", os.O_RDONLY | os.O_CLOEXEC)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)
            sync_directory(os.path.dirname(self._path))

    def close(self) -> None:
        """Close the database."""
        with self._lock, self._translated():
            if self._connection is not None:
                self._connection.close()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with self._lock, self._translated():
            connection = self._cursor.connection
            try:
                if not connection.in_transaction:
                    self._cursor.execute("BEGIN")
                yield
            except sqlite3.Error:
                with suppress(sqlite3.Error):  # the first error is the one to report
                    connection.rollback()
                raise

    @contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
            raise self._error(error) from error

    def _error(self, error: Exception) -> StorageError:
        code = getattr(error, "sqlite_errorcode", 0) & 0xFF
        # SQLite's error message may be invalid UTF-8 if it quotes a corrupt schema.
        if code in _DAMAGE or isinstance(error, UnicodeDecodeError):
            return StateDamaged(f"{self._path}: {error}", self._path)
        kind = StorageFull if code == sqlite3.SQLITE_FULL else StorageError
        return kind(f"the database {self._path} has failed: {error}", self._path)
