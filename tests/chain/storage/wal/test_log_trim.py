"""Trim the log on a disk that is too full to remove files."""

import random

import pytest

from bftkit.errors import StorageFull
from bftkit.testing.faults.disk import SimulatedDisk
from tests.chain.storage.wal.test_log import filled, open_log, payloads


def test_a_trim_without_space_is_continued_by_the_next_one(monkeypatch):
    disk = SimulatedDisk(random.Random(7))
    log = filled(disk, 12, flush_each=True, segment_bytes=200)
    remove, room = disk.remove, [2]

    def remove_some(path: str) -> None:
        if not room[0]:
            raise StorageFull("no space for the list of files", path)
        room[0] -= 1
        remove(path)

    monkeypatch.setattr(disk, "remove", remove_some)
    before = len(disk.list("wal"))
    with pytest.raises(StorageFull):
        log.trim(12)
    assert len(disk.list("wal")) == before - 2
    room[0] = 100
    log.trim(12)
    assert len(disk.list("wal")) < before - 2
    log.append(1, 1, b"goes on")
    log.flush_and_sync()
    log.close()
    with open_log(disk) as again:
        assert payloads(again)[-1] == b"goes on"
