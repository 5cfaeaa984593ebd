"""Removed blobs leave the SQLite files, and their space is returned in steps."""

import re
import shutil
from contextlib import closing
from random import Random

import pytest

from bftkit.host.storage import sqlite
from bftkit.host.storage.sqlite import SqliteDatabase


class Churn:
    """A database in which every blob repeats its own number."""

    def __init__(self, directory) -> None:
        self.path = directory / "a.sqlite"
        self.database = SqliteDatabase(str(self.path))
        self.random, self.live, self.last = Random(0), {}, 0

    def commit(self, added: int, removed: int) -> None:
        gone = self.random.sample(list(self.live), min(removed, len(self.live)))
        for number in gone:
            del self.live[number]
        numbers, self.last = range(self.last + 1, self.last + added + 1), self.last + added
        new = {number: b"<%08d>" % number * self.random.randrange(10, 100) for number in numbers}
        self.live |= new
        self.database.commit({**new, 0: b"%d" % self.last}, gone)

    def reclaim(self, *, is_thorough: bool = True) -> int:
        return next(steps for steps in range(10_000) if self.database.reclaim(is_thorough=is_thorough))

    def files(self) -> bytes:
        return b"".join(path.read_bytes() for path in self.path.parent.glob("a.*"))

    def remnants(self) -> set[int]:
        return set(map(int, re.findall(rb"<(\d{8})>", self.files()))) - set(self.live)

    def check(self, database: SqliteDatabase) -> None:
        found = {number: blob for number in range(self.last + 1) if (blob := database.blob(number))}
        assert found == {**self.live, 0: b"%d" % self.last}


@pytest.fixture
def churn(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite, "RECLAIM_STEP_S", 0)
    made = Churn(tmp_path)
    yield made
    made.database.close()


def test_a_busy_database_keeps_some_free_space_and_an_idle_database_none(churn):
    churn.commit(4_000, 0)
    churn.commit(0, 4_000)
    assert churn.reclaim(is_thorough=False) > 100
    assert churn.reclaim() > 10
    assert len(churn.files()) < 100_000


def test_a_rewrite_removes_the_copies_that_secure_delete_leaves(churn):
    for _ in range(200):
        churn.commit(100, 90)
    churn.reclaim()
    assert len(churn.remnants()) < 100
    churn.database.request_rewrite()
    churn.reclaim()
    assert not churn.remnants()
    churn.check(churn.database)


def test_commits_and_crashes_may_interrupt_a_rewrite(churn, tmp_path):
    churn.commit(400, 0)
    churn.database.request_rewrite()
    for step in range(10):
        churn.commit(10, 10)
        churn.database.reclaim(is_thorough=True)
        churn.commit(10, 10)
        churn.check(churn.database)
        for suffix in ("", "-wal"):
            shutil.copy(f"{churn.path}{suffix}", tmp_path / f"{step}.sqlite{suffix}")
        for read_only in (True, False):
            with closing(SqliteDatabase(str(tmp_path / f"{step}.sqlite"), read_only=read_only)) as copy:
                while not (read_only or copy.reclaim(is_thorough=True)):
                    pass
                churn.check(copy)


def test_the_erasure_is_incomplete_while_a_reader_needs_the_removed_blobs(churn):
    churn.commit(1, 0)
    with closing(SqliteDatabase(str(churn.path), read_only=True)) as reader:
        churn.commit(0, 1)
        assert not any(churn.database.reclaim(is_thorough=True) for _ in range(20))
        assert reader.blob(1)
    churn.reclaim()
    assert not churn.remnants()


def test_the_file_of_a_busy_database_shrinks(churn, tmp_path):
    churn.commit(4_000, 0)
    churn.reclaim()
    file = max(tmp_path.iterdir(), key=lambda path: path.stat().st_size)
    before = file.stat().st_size
    churn.commit(0, 4_000)
    churn.reclaim(is_thorough=False)
    assert file.stat().st_size < before / 4
