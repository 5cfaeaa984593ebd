"""Named counters in SQLite: an example of a state machine with its own database.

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
PRAGMA fullfsync = ON;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS entries (key TEXT PRIMARY KEY, value INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, note BLOB NOT NULL);
"""


class SqliteKeyValue:
    """Named counters stored in an SQLite database.

    The command ``alice 5`` adds 5 to the counter ``alice`` and returns the sum. The query ``alice`` reads the counter.

    Args:
        path: The database file. Defaults to an in-memory database.
    """

    def __init__(self, path: str | Path = ":memory:") -> None:
        # The node calls from several threads, one at a time.
        self.database: sqlite3.Connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self.database.close).atexit = False  # at exit, a node may still use it
        self.database.executescript(SCHEMA)
        self.database.execute("BEGIN")

    @classmethod
    def in_dir(cls, directory: Path) -> Self:
        """Open the database in a node's data directory.

        Args:
            directory: The data directory.

        Returns:
            A state machine backed by `state.sqlite` in that directory.
        """
        return cls(directory / "state.sqlite")

    def apply(self, command: bytes) -> bytes:
        """Add a number to a key's value.

        Args:
            command: The key and the number, separated by whitespace.

        Returns:
            The new value, in decimal digits.
        """
        key, number = command.decode().split()
        with self._writing():
            total = self.value(key) + int(number)
            self.database.execute("REPLACE INTO entries VALUES (?, ?)", (key, total))
        return b"%d" % total

    def query(self, request: bytes) -> bytes:
        """Answer a query for a key's value.

        Args:
            request: The key, in UTF-8.

        Returns:
            The value, in decimal digits.
        """
        return b"%d" % self.value(request.decode())

    def value(self, key: str) -> int:
        """Read a value from the database.

        Args:
            key: The key to look up.

        Returns:
            The value, or 0 if the key is absent.
        """
        found = self.database.execute("SELECT value FROM entries WHERE key = ?", (key,)).fetchone()
        return found[0] if found else 0

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        """Commit all changes and the node's notes in one transaction.

        Args:
            height: The height of the last applied batch (unused).
            notes: The notes to store, by name. None deletes a note.
        """
        with self._writing():
            for name, note in notes.items():
                if note is None:
                    self.database.execute("DELETE FROM notes WHERE name = ?", (name,))
                else:
                    self.database.execute("REPLACE INTO notes VALUES (?, ?)", (name, note))
            self.database.execute("COMMIT")
            self.database.execute("BEGIN")

    def last_commit(self) -> Mapping[str, bytes]:
        """Roll back to the last commit.

        Returns:
            The stored notes, by name.
        """
        self.database.execute("ROLLBACK")
        self.database.execute("BEGIN")
        return dict(self.database.execute("SELECT name, note FROM notes"))

    def snapshot(self) -> bytes:
        """Encode the whole state.

        Returns:
            All entries as JSON, sorted by key.
        """
        return msgspec.json.encode(self.database.execute("SELECT * FROM entries ORDER BY key").fetchall())

    def restore(self, data: bytes) -> None:
        """Replace all entries.

        Args:
            data: The bytes returned by `snapshot`.
        """
        entries = msgspec.json.decode(data, type=list[tuple[str, int]])
        with self._writing():
            self.database.execute("DELETE FROM entries")
            self.database.executemany("REPLACE INTO entries VALUES (?, ?)", entries)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Convert database errors to OSError, which stops the node.

        Any other exception would become a command result on this node only, and make it diverge.
        """
        try:
            yield
        except sqlite3.Error as error:
            # SQLite may have ended the transaction, and would then commit every later change immediately.
            self.database.close()
            raise OSError(errno.EIO, f"database write failed: {error}") from error
