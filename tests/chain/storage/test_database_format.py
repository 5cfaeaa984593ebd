"""A database has a format number. One without a number opens, and one of a later format is refused and left alone."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from bftkit.chain import DatabaseFormat, FileStorage
from bftkit.chain.storage.sqlite import FORMAT, check_format
from bftkit.errors import StateDamaged, UnsupportedFormat


def execute(path: Path, statement: str) -> list:
    with closing(sqlite3.connect(path, autocommit=True)) as connection:
        return connection.execute(statement).fetchall()


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.endswith("-shm")}


@pytest.fixture
def path(tmp_path) -> Path:
    with closing(FileStorage(tmp_path / "data").open_database("db")) as database:
        database.commit({1: b"one"})
    return tmp_path / "data/db"


def test_a_new_database_has_the_number(path):
    assert execute(path, "PRAGMA user_version") == [(FORMAT.number,)]


def test_a_database_without_a_number_gets_it_with_its_first_commit_and_not_by_being_read(path):
    execute(path, "PRAGMA user_version = 0")
    before = contents(path.parent)
    check_format(str(path))
    assert contents(path.parent) == before
    with closing(FileStorage(path.parent).open_database("db")) as database:
        assert database.blob(1) == b"one"
    assert execute(path, "PRAGMA user_version") == [(0,)]
    with closing(FileStorage(path.parent).open_database("db")) as database:
        database.commit({2: b"two"})
    assert execute(path, "PRAGMA user_version") == [(FORMAT.number,)]


@pytest.mark.parametrize("was_killed", [False, True])
def test_a_later_format_is_refused_and_not_changed(path, tmp_path, was_killed):
    with closing(sqlite3.connect(path, autocommit=True)) as later:
        later.executescript(f"PRAGMA user_version = {FORMAT.number + 1}; ALTER TABLE blobs RENAME TO pages")
        if was_killed:  # the number is only in the WAL
            path = shutil.copytree(path.parent, tmp_path / "killed") / "db"
    before = contents(path.parent)
    with pytest.raises(UnsupportedFormat, match=f"db has format {FORMAT.number + 1}, newer than"):
        FileStorage(path.parent).open_database("db")
    with pytest.raises(UnsupportedFormat):
        check_format(str(path))
    assert contents(path.parent) == before


def test_a_negative_number_is_damage(path):
    execute(path, "PRAGMA user_version = -1")
    with pytest.raises(StateDamaged):
        FileStorage(path.parent).open_database("db")


def test_an_application_migrates_its_own_database_in_a_transaction(tmp_path):
    path, second = tmp_path / "accounts.db", DatabaseFormat(2)
    execute(path, "PRAGMA user_version = 1")
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as reader:
        assert second.check(reader, path) == 1
    with closing(sqlite3.connect(path, autocommit=False)) as connection:
        second.record(connection)
        connection.rollback()
        assert second.check(connection, path) == 1
        second.record(connection)
        connection.commit()
    with closing(sqlite3.connect(path)) as connection, pytest.raises(UnsupportedFormat):
        DatabaseFormat(1).check(connection, path)
