"""Files are replaced atomically."""

import random

import pytest

from bftkit.chain.storage import atomic_write as replacement
from bftkit.chain.storage.atomic_write import TEMPORARY_SUFFIX, make_durable_directory, remove_leftovers, replace_file
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.errors import StorageFull
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_crash_leaves_the_old_file_or_the_new_one(mode):
    seen = set()
    for point in range(12):
        disk = SimulatedDisk(random.Random(point))
        make_durable_directory(disk, "d")
        replace_file(disk, "d/file", (b"old",))
        disk.crash_after(point)
        done = False
        try:
            replace_file(disk, "d/file", (b"n", b"ew"))
            done = True
        except SimulatedCrash:
            pass
        disk.crash(mode)
        content = disk.contents()["d/file"]
        assert content == b"new" if done else content in (b"old", b"new")
        seen.add(content)
        remove_leftovers(disk, "d")
        assert disk.list("d") == ["file"]
    assert seen == {b"old", b"new"}


def test_a_long_file_is_synced_as_it_grows(monkeypatch):
    storage, synced = MemoryStorage(), []
    kind = type(storage.open_append("other"))
    sync = kind.sync

    def noting(file):
        synced.append(storage.size("file.temporary"))
        sync(file)

    monkeypatch.setattr(kind, "sync", noting)
    monkeypatch.setattr(replacement, "MAX_UNSYNCED_BYTES", 4)
    replace_file(storage, "file", [b"12", b"34", b"5", b"678", b"9"])
    assert synced == [4, 8, 9]


def test_a_leftover_temporary_file_is_overwritten():
    disk = SimulatedDisk(random.Random(0))
    disk.open_append("file" + TEMPORARY_SUFFIX).write((b"leftover",))
    replace_file(disk, "file", (b"new",))
    assert disk.contents() == {"file": b"new"}


def test_a_full_disk_leaves_the_old_file_and_nothing_else():
    disk = SimulatedDisk(random.Random(0))
    replace_file(disk, "file", (b"old",))
    disk.capacity_bytes = 5
    with pytest.raises(StorageFull):
        replace_file(disk, "file", (b"newer",))
    assert disk.contents() == {"file": b"old"}
