"""The format number of an SQLite database, which keeps a release from using what a later one has written."""

import os
import sqlite3
from dataclasses import dataclass
from pathlib import Path

from bftkit.errors import StateDamaged, UnsupportedFormat


@dataclass(frozen=True)
class DatabaseFormat:
    """The format of an SQLite database, whose number is kept in the file's `user_version`.

    Call `check` right after connecting, and `record` when you write. Raise the number whenever an earlier release of
    your program would misread the database.

    Attributes:
        number: The format that this release writes, from 1 on.
    """

    number: int

    def check(self, connection: sqlite3.Connection, path: str | os.PathLike[str]) -> int:
        """Read a database's format, and refuse a later one. Nothing is written, so the connection may be read-only.

        Args:
            connection: A connection that has not executed a statement yet.
            path: The database's file.

        Returns:
            The database's format, from which the caller may have to migrate. It is 0 if none has been recorded.

        Raises:
            UnsupportedFormat: The format is later than `number`. Closing the connection leaves the database as it is.
            StateDamaged: The number is negative.
            sqlite3.Error: The database cannot be read.
        """
        found = _stored_number(connection)
        if found < 0:
            raise StateDamaged(f"corrupt database {path}: its format number is {found}", os.fspath(path))
        if found > self.number:
            wal = Path(f"{path}-wal")
            if wal.exists() and wal.stat().st_size > 0:  # closing would move these commits into the file
                connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, True)
            raise UnsupportedFormat(
                f"the database {path} has format {found}, newer than the {self.number} that this release reads: "
                "use the release that wrote it, or a later one",
                os.fspath(path),
            )
        return found

    def record(self, connection: sqlite3.Connection) -> None:
        """Give a database this format's number, unless it has that number already.

        Args:
            connection: A connection that has passed `check`. The number is part of its open transaction, if any.

        Raises:
            sqlite3.Error: The database cannot be written.
        """
        if _stored_number(connection) != self.number:
            connection.execute(f"PRAGMA user_version = {self.number:d}")


def _stored_number(connection: sqlite3.Connection) -> int:
    return int(connection.execute("PRAGMA user_version").fetchall()[0][0])
