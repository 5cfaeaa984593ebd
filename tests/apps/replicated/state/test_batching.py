"""Held commits are visible at once, and reach the database whole and in order."""

from random import Random

import pytest

from bftkit.apps.replicated.state.batching import MAX_HELD_BYTES, BatchingDatabase
from bftkit.chain import MemoryDatabase
from bftkit.errors import StorageFull


def content(database):
    return [(database.blob(number), database.next_number(number)) for number in range(-4, 6)]


def test_readers_see_every_commit_and_a_crash_leaves_a_whole_one():
    random, model, disk = Random(1), MemoryDatabase(), MemoryDatabase()
    database, written = BatchingDatabase(disk), content(model)
    for _ in range(500):
        blobs = {number: random.randbytes(random.randrange(3)) for number in random.sample(range(-3, 5), 2)}
        removed, database.is_holding = random.sample(range(-3, 5), 3), random.random() < 0.8
        for each in (model, database):
            each.commit(blobs, removed)
        if is_synced := random.random() < 0.1:
            database.sync()
        written = content(model) if is_synced or not database.is_holding else written
        assert (content(database), content(disk)) == (content(model), written)


def test_the_held_commits_are_bounded():
    database = BatchingDatabase(disk := MemoryDatabase())
    database.is_holding = True
    for _ in range(2):
        assert disk.blob(1) is None
        database.commit({1: bytes(MAX_HELD_BYTES // 2)})
    assert disk.blob(1)


def test_a_full_disk_changes_nothing_and_does_not_fail_the_close():
    class Full(MemoryDatabase):
        def commit(self, *_):
            raise StorageFull("the disk is full")

    database = BatchingDatabase(Full())
    database.is_holding = True
    database.commit({1: b"held"})
    database.is_holding = False
    with pytest.raises(StorageFull):
        database.commit({2: b"refused"}, [1])
    assert (database.blob(1), database.blob(2)) == (b"held", None)
    database.close()
