"""Operations of the simulated disk that stop half-way, find no space or take their time."""

import random

import pytest

from bftkit.errors import StorageError, StorageFull
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import SECTOR_BYTES, CrashMode, SimulatedCrash


def sectors(letters):
    """Content whose every sector is one letter; a letter in lower case stands for half a sector."""
    return b"".join(letter.encode() * (SECTOR_BYTES if letter.isupper() else SECTOR_BYTES // 2) for letter in letters)


def new_disk(seed=0, **files):
    disk = SimulatedDisk(random.Random(seed))
    for name, letters in files.items():
        file = disk.open_append(name)
        file.write((sectors(letters),))
        file.sync()
    disk.sync_directory("")
    return disk


def test_planned_errors_end_with_a_crash():
    disk = new_disk(one="A")
    disk.fail("read", 5)
    disk.short_write()
    disk.crash(CrashMode.KILL)
    assert disk.read("one", 0, 1) == b"A"
    disk.open_append("one").write((b"whole",))


def test_a_short_write_fails_and_leaves_a_part():
    found = set()
    for seed in range(300):
        disk = new_disk(seed)
        file = disk.open_append("file")
        disk.short_write(path="file")
        with pytest.raises(StorageError, match="after a partial write") as caught:
            file.write((b"ab", b"cd"))
        assert not isinstance(caught.value, StorageFull)
        found.add(disk.contents()["file"])
        file.write((b"!",))
    assert found == {b"", b"a", b"ab", b"abc"}


def test_nothing_new_is_created_on_a_full_disk():
    disk = new_disk(one="A")
    disk.make_directory("old")
    disk.fill()
    for create in (lambda: disk.open_append("two"), lambda: disk.make_directory("new")):
        with pytest.raises(StorageFull, match="cannot create"):
            create()
    assert disk.list("") == ["old", "one"]
    # What only changes names that exist needs no room, and removing makes some.
    disk.make_directory("old")
    disk.rename("one", "two")
    disk.remove("two")
    disk.open_append("three").write((sectors("B"),))
    disk.fill(free_bytes=3)
    with pytest.raises(StorageFull):
        disk.open_append("four").write((b"abcd",))
    assert disk.contents()["four"] == b"abc"
    disk.make_room()
    disk.open_append("five").write((sectors("CCCC"),))


def test_slow_operations_add_to_the_latency():
    disk = new_disk()
    assert disk.latency_us == 0
    disk.slow("sync", 500)
    disk.slow("sync", 70, "log")
    disk.slow("read", 9)
    log, other = disk.open_append("log"), disk.open_append("other")
    log.sync()
    log.sync()
    other.sync()
    disk.read("log", 0, 1)
    assert disk.take_latency_us() == 570 + 570 + 500 + 9
    assert disk.take_latency_us() == 0
    disk.slow("sync", 1)
    disk.slow("sync", 0, "log")
    disk.crash(CrashMode.KILL)
    disk.open_append("log").sync()
    assert disk.latency_us == 1
    disk.end_faults()
    disk.open_append("log").sync()
    assert disk.take_latency_us() == 1


def test_a_crash_that_has_its_own_stream_forgets_what_was_drawn_before():
    def left(draws, stream):
        disk = new_disk(7, one="A")
        disk.random_bytes(draws)
        file = disk.open_append("one")
        file.write((b"x" * 5_000,))
        disk.crash(CrashMode.TORN, stream and random.Random(stream))
        at = disk.flip_bit("one", random=random.Random(stream or 1))
        return at, disk.contents()

    assert left(1, "crash") == left(99, "crash")
    assert left(1, None) != left(99, None)
    assert left(1, "crash") != left(1, "another crash")


def test_planned_failures_do_not_move_the_stream():
    def salt(plan):
        disk = new_disk(3)
        plan(disk)
        return disk.random_bytes(8)

    assert salt(lambda disk: None) == salt(lambda disk: disk.fail("sync", 3))


def test_a_disk_that_nothing_waits_for_is_not_watched():
    disk = new_disk()
    file = disk.open_append("file")
    assert not disk.watched
    for plan in (
        lambda: disk.fail("sync"),
        lambda: disk.short_write(),
        lambda: disk.slow("sync", 1),
        lambda: disk.crash_after(5),
    ):
        plan()
        assert disk.watched
        disk.end_faults()
        file.write((b"x",))
        assert not disk.watched
    disk.before = lambda operation, path: None
    file.write((b"x",))
    assert disk.watched
    disk.before = None
    disk.crash_after(0)
    for _ in range(2):
        with pytest.raises(SimulatedCrash):
            file.write((b"x",))
