"""The `Database` of a state in one SQLite file (decision 0065).

It has a write-ahead log that is not synced at each commit. A loss of power may take the last commits, but never a part
of one; the node executes its own log again for them.
"""

import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Any
from urllib.parse import quote

from bftkit.errors import StateDamaged, StorageError, StorageFull
from bftkit.host.platform import sync_directory, sync_file
from bftkit.host.storage.files import FILE_MODE

ROWS_AT_ONCE = 256
"""Rows in one statement. Python gives up the interpreter lock for each statement, and may wait long to get it back."""

_SETTINGS = """
PRAGMA fullfsync = ON;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = OFF;
PRAGMA checkpoint_fullfsync = ON;
PRAGMA cell_size_check = ON;
PRAGMA cache_size = -16384;
PRAGMA cache_spill = OFF;
PRAGMA temp_store = MEMORY;
PRAGMA mmap_size = 2147418112;
PRAGMA wal_autocheckpoint = 2000;
PRAGMA journal_size_limit = 67108864;
CREATE TABLE IF NOT EXISTS blobs (number INTEGER PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY) WITHOUT ROWID;
BEGIN;
"""
"""A transaction is always open: outside of one, each read would take and release a lock of the file. Nothing is written
before the commit, so a full disk fails that, which can be repeated, and not a command."""

_DAMAGE = (
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    # The statements are fixed, so these three mean that the schema or the header is not what it was.
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_TOOBIG,
)
_HEADER_BYTES = 20
_WAL_FORMAT = b"\x02\x02"
"""Bytes 18 and 19 of the file. With higher numbers, SQLite takes it for read-only."""


class SqliteDatabase:
    """One connection, which all threads share."""

    def __init__(self, path: str, *, read_only: bool = False) -> None:
        """Open the database at an absolute path. Unless it is `read_only`, it is created if missing."""
        self._path = path
        self._lock = threading.Lock()
        self._connection: sqlite3.Connection | None = None
        with self._translated():
            if read_only:
                # Without a log beside it no node uses the file, and SQLite need not create one to read it.
                options = "mode=ro" if os.path.exists(f"{path}-wal") else "immutable=1"
            else:
                options = "mode=rw"
                self._prepare_file()
            self._connection = sqlite3.connect(
                f"file:{quote(path)}?{options}", uri=True, isolation_level=None, check_same_thread=False
            )
            self._connection.text_factory = bytes  # a flipped bit may turn a blob into a text
            self._cursor = self._connection.cursor()
        try:
            with self._translated():
                # A reader keeps the view of this moment, even if a running node deletes blobs later.
                self._cursor.executescript("BEGIN; SELECT 1 FROM blobs LIMIT 1;" if read_only else _SETTINGS)
        except StorageError:
            self.close()
            raise

    def _prepare_file(self) -> None:
        """Create the file for its owner alone; SQLite gives its other files the same permissions."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, FILE_MODE)
        try:
            header = os.read(descriptor, _HEADER_BYTES)
        finally:
            os.close(descriptor)
        if header[18:] > _WAL_FORMAT:
            raise StateDamaged(f"{self._path} has a damaged header", self._path)

    def blob(self, number: int) -> bytes | None:
        """Return a blob, or None."""
        # Without `_translated`, which would take a quarter of the time of this frequent call.
        try:
            with self._lock:
                found = self._cursor.execute("SELECT data FROM blobs WHERE number = ?", (number,)).fetchall()
        except (sqlite3.Error, UnicodeDecodeError) as error:
            raise self._error(error) from error
        return found[0][0] if found and type(found[0][0]) is bytes else None

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return up to `limit` keys of a range."""
        query = f"SELECT key FROM keys WHERE key >= ? AND key < ? ORDER BY key {'DESC' if reverse else 'ASC'} LIMIT ?"
        with self._lock, self._translated():
            keys = [key for (key,) in self._cursor.execute(query, (start, stop, limit))]
        if not all(type(key) is bytes for key in keys):
            raise StateDamaged(f"{self._path} has a damaged key", self._path)
        return keys

    def change_keys(self, changes: Mapping[bytes, bool]) -> None:
        """Add and remove keys."""
        keys = sorted(changes)
        with self._writing():
            self._each("INSERT OR IGNORE INTO keys VALUES {}", "(?)", [key for key in keys if changes[key]])
            self._each("DELETE FROM keys WHERE key IN ({})", "?", [key for key in keys if not changes[key]])

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Store and remove blobs, and commit all changes."""
        with self._writing():
            # Removed first, so that the new blobs take the pages that are freed.
            self._each("DELETE FROM blobs WHERE number IN ({})", "?", sorted(removed))
            self._each("INSERT OR REPLACE INTO blobs VALUES {}", "(?, ?)", list(chain.from_iterable(blobs.items())))
            self._cursor.execute("COMMIT")
            self._cursor.execute("BEGIN")

    def _each(self, statement: str, row: str, values: Sequence[Any]) -> None:
        """Execute a statement for all rows, many at a time; `values` are those of all rows, one after the other."""
        width, done, count = row.count("?"), 0, ROWS_AT_ONCE
        while done < len(values):
            # Powers of two only, so that the few different statements stay prepared.
            while done + count * width > len(values):
                count //= 2
            self._cursor.execute(statement.format(",".join([row] * count)), values[done : done + count * width])
            done += count * width

    def sync(self) -> None:
        """Make all commits durable. SQLite has synced what it has moved from its log into the main file."""
        with self._translated():
            # SQLite has no lock on its log, so closing this descriptor releases none.
            descriptor = os.open(f"{self._path}-wal", os.O_RDONLY | os.O_CLOEXEC)
            try:
                sync_file(descriptor)
            finally:
                os.close(descriptor)
            sync_directory(os.path.dirname(self._path))

    def close(self) -> None:
        """Undo the changes since the last commit, and close the file."""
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
        # Python cannot decode the message of SQLite if that quotes a damaged schema.
        if code in _DAMAGE or isinstance(error, UnicodeDecodeError):
            return StateDamaged(f"{self._path}: {error}", self._path)
        kind = StorageFull if code == sqlite3.SQLITE_FULL else StorageError
        return kind(f"the database {self._path} has failed: {error}", self._path)
