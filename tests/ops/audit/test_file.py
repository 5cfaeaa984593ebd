"""The files of an audit log on disks that crash, fill up, fail or are damaged."""

from itertools import count
from random import Random

import pytest

from bftkit.errors import StorageError, StorageFull
from bftkit.ops.audit.file import AuditFile
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.ops.audit.logs import SHORT, documents, entry, files, numbers, verdict_on, written


def test_a_reopened_log_continues_across_files():
    disk, file = written(12, file_bytes=SHORT)
    file.close()
    again = AuditFile(disk, file_bytes=SHORT)
    again.append(entry(13))
    assert (len(files(disk)), verdict_on(disk).entries, numbers(disk)) == (7, 13, list(range(1, 14)))
    assert next(again.newest_first("change.adopted")).details == {"number": 13}
    assert not list(again.newest_first("node.started"))


def test_restarts_do_not_let_the_log_grow_beyond_its_bound():
    disk = SimulatedDisk(Random(1))
    for number in range(1, 40):
        AuditFile(disk, kept_files=3, file_bytes=2 * SHORT).append(entry(number))
        assert disk.used_bytes() <= 4 * 2 * SHORT
        assert verdict_on(disk).problem is None
    assert verdict_on(disk).first > 1


@pytest.mark.parametrize(
    "mode", [CrashMode.KILL, CrashMode.NOTHING, CrashMode.PREFIX, CrashMode.TORN, CrashMode.REORDERED]
)
def test_no_durable_entry_is_lost_in_a_crash(mode):
    """The power fails before each operation of the disk in turn. Files are short, and the oldest are removed."""
    cuts = 0
    for operations in count():
        disk, durable = SimulatedDisk(Random(operations)), 0
        disk.crash_after(operations)
        try:
            file = AuditFile(disk, kept_files=3, file_bytes=2_000)
            for durable in range(12):
                file.append(entry(durable + 1))
            break
        except SimulatedCrash:
            disk.crash(mode)
        AuditFile(disk, kept_files=3, file_bytes=2_000).append(entry(99))
        assert verdict_on(disk).problem is None, operations
        found = numbers(disk)
        assert found[:-1] in (list(range(found[0], durable + 1 + more)) for more in (0, 1)), operations
        cuts += sum(each["action"] == "audit.cut" for each in documents(disk))
    assert operations > 50
    assert (cuts > 0) == (mode in (CrashMode.TORN, CrashMode.REORDERED))


def test_after_a_full_disk_an_entry_can_be_written_again():
    disk, file = written(2)
    for number, log in ((3, lambda: file), (4, lambda: AuditFile(disk))):
        for free in (0, 1, 300):
            disk.fill(free)
            with pytest.raises(StorageFull):
                log().append(entry(number))
        disk.make_room()
        log().append(entry(number))
    assert (verdict_on(disk).entries, numbers(disk)) == (4, [1, 2, 3, 4])


@pytest.mark.parametrize("is_repeated", [False, True])
def test_an_entry_whose_sync_has_failed_becomes_durable_exactly_once(is_repeated):
    """After a failed sync, the page cache returns data that is not on the disk."""
    disk, file = written(2)
    disk.fail("sync")
    with pytest.raises(StorageError):
        file.append(third := entry(3))
    disk.crash(CrashMode.KILL)
    AuditFile(disk).append(third if is_repeated else entry(4))
    disk.crash(CrashMode.NOTHING)
    assert (verdict_on(disk).problem, numbers(disk)) == (None, [1, 2, 3] if is_repeated else [1, 2, 3, 4])


@pytest.mark.parametrize("line", [1, 2, 3])
def test_a_changed_line_is_kept_and_the_log_continues_in_a_new_file(line):
    disk, _ = written(3)
    ((name, before),) = files(disk).items()
    disk.overwrite(name, before.index(b"change %d" % line), b"CHANGE")
    changed = files(disk)[name]
    AuditFile(disk).append(entry(4))
    assert (files(disk)[name], list(files(disk))) == (changed, [name, "000000000004.jsonl"])
    damaged = documents(disk)[-2]
    assert (damaged["action"], damaged["details"]["line"]) == ("audit.damaged", line)
    assert (verdict_on(disk).file, verdict_on(disk).line) == (name, line)
    disk.remove(name)
    assert verdict_on(disk).problem is None


def test_several_destroyed_lines_are_not_taken_for_a_torn_one():
    disk, _ = written(3)
    ((name, before),) = files(disk).items()
    for number in (2, 3):
        disk.overwrite(name, before.index(b'"sequence":%d' % number), b"!")
    AuditFile(disk).append(entry(4))
    assert len(files(disk)[name]) == len(before)
    assert verdict_on(disk).line == 2


@pytest.mark.parametrize("content", [b"", b"this is not an audit entry"])
def test_a_file_without_any_entry_is_not_touched(content):
    disk = SimulatedDisk(Random(1))
    disk.open_append("000000000007.jsonl").write((content,))
    AuditFile(disk).append(entry(8))
    assert files(disk)["000000000007.jsonl"] == content
    disk.remove("000000000007.jsonl")
    assert [each["action"] for each in documents(disk)] == ["audit.damaged", "change.adopted"]
