"""Numbers by key in SQLite: an example of a state machine with a database of its own.

It shows only how to commit to such a database. To store data, use a `bftkit.Table`.
"""

import errno
import sqlite3
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Self

import msgspec

SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS entries (key TEXT PRIMARY KEY, value INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, note BLOB NOT NULL);
"""


class SqliteKeyValue:
    """The command ``alice 5`` adds 5 to the value of ``alice`` and returns the sum; the query ``alice`` reads it."""

    def __init__(self, path: str | Path = ":memory:") -> None:
        # The node calls from several threads, one at a time.
        self.database: sqlite3.Connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.database.close).atexit = False  # at exit, a node may still use it
        self.database.executescript(SCHEMA)
        self.database.execute("BEGIN")

    @classmethod
    def in_folder(cls, folder: Path) -> Self:
        """Open the database in the data folder of a node."""
        return cls(folder / "state.sqlite")

    def apply(self, command: bytes) -> bytes:
        """Add to a value; return the sum."""
        key, number = command.decode().split()
        with self._writing():
            total = self.value(key) + int(number)
            self.database.execute("REPLACE INTO entries VALUES (?, ?)", (key, total))
        return b"%d" % total

    def query(self, request: bytes) -> bytes:
        """Return a value."""
        return b"%d" % self.value(request.decode())

    def value(self, key: str) -> int:
        """Return a value, 0 for a missing key."""
        found = self.database.execute("SELECT value FROM entries WHERE key = ?", (key,)).fetchone()
        return found[0] if found else 0

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        """Commit all changes and the notes of the node in one transaction."""
        with self._writing():
            for name, note in notes.items():
                if note is None:
                    self.database.execute("DELETE FROM notes WHERE name = ?", (name,))
                else:
                    self.database.execute("REPLACE INTO notes VALUES (?, ?)", (name, note))
            self.database.execute("COMMIT")
            self.database.execute("BEGIN")

    def last_commit(self) -> Mapping[str, bytes]:
        """Undo all changes since the last commit; return its notes."""
        self.database.execute("ROLLBACK")
        self.database.execute("BEGIN")
        return dict(self.database.execute("SELECT name, note FROM notes"))

    def snapshot(self) -> bytes:
        """Return all entries, sorted by key."""
        return msgspec.json.encode(self.database.execute("SELECT * FROM entries ORDER BY key").fetchall())

    def restore(self, data: bytes) -> None:
        """Replace all entries."""
        entries = msgspec.json.decode(data, type=list[tuple[str, int]])
        with self._writing():
            self.database.execute("DELETE FROM entries")
            self.database.executemany("REPLACE INTO entries VALUES (?, ?)", entries)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Stop this node if the database fails. Other exceptions than OSError would be results, on this node alone."""
        try:
            yield
        except sqlite3.Error as error:
            # SQLite may have ended the transaction, and would then commit every later change at once.
            self.database.close()
            raise OSError(errno.EIO, f"the database has failed: {error}") from error
