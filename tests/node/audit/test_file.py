"""The files of an audit log on disks that crash, fill up, fail or are damaged."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from bftkit.errors import StorageError, StorageFull
from bftkit.node.audit.entry import AuditAction
from bftkit.node.audit.file import AuditFile
from bftkit.node.audit.verify import History, LogVerdict, verify_log
from bftkit.node.failpoints.failpoints import parse_failpoints
from bftkit.node.failpoints.registry import registered
from bftkit.node.failpoints.storage import FailpointStorage
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.node.audit.audit_logs import entry

LOSSES = [CrashMode.KILL, CrashMode.NOTHING, CrashMode.PREFIX, CrashMode.TORN, CrashMode.REORDERED]
ABOUT_THE_LOG = {"audit.cut", "audit.damaged", "audit.shortened", "audit.missed"}


def files(disk: SimulatedDisk) -> dict[str, bytes]:
    """Name and content of each file, in order."""
    return {path.removeprefix("audit/"): data for path, data in disk.contents().items()}


def verdict_on(disk: SimulatedDisk) -> LogVerdict:
    return verify_log("log", files(disk).items(), History(), set())


def told(disk: SimulatedDisk) -> list[dict]:
    """Everything in the log, oldest first."""
    data = b"".join(files(disk).values())
    return [msgspec.json.decode(line) for line in data.splitlines()]


def numbers(disk: SimulatedDisk) -> list[int]:
    return [each["details"]["number"] for each in told(disk) if each["action"] not in ABOUT_THE_LOG]


def written(count: int, **how) -> tuple[SimulatedDisk, AuditFile]:
    disk = SimulatedDisk(Random(1))
    file = AuditFile(disk, **how)
    for number in range(1, count + 1):
        file.append(entry(number))
    return disk, file


def test_a_reopened_log_continues_across_files():
    disk, file = written(12, file_bytes=2_000)
    file.close()
    again = AuditFile(disk, file_bytes=2_000)
    assert again.finding is None
    again.append(entry(13))
    assert len(files(disk)) == 6
    assert verdict_on(disk).entries == 13
    assert numbers(disk) == list(range(1, 14))
    assert len({each["id"] for each in told(disk)}) == 13
    assert again.newest(AuditAction.CHANGE_ORDERED).details == {"number": 13}
    assert again.newest(AuditAction.STARTED) is None


@pytest.mark.parametrize("mode", LOSSES)
def test_no_durable_entry_is_lost_in_a_crash(mode):
    """The power goes before each operation of the disk in turn; files are short, and the oldest go."""
    crashes = cuts = 0
    for operations in range(200):
        disk, durable = SimulatedDisk(Random(operations)), []
        disk.crash_after(operations)
        try:
            file = AuditFile(disk, keep_files=3, file_bytes=2_000)
            for number in range(1, 12):
                file.append(entry(number))
                durable.append(number)
        except SimulatedCrash:
            crashes += 1
        disk.crash(mode)
        file = AuditFile(disk, keep_files=3, file_bytes=2_000)
        file.append(entry(99))
        verdict = verdict_on(disk)
        assert verdict.ok, f"{operations}: {verdict}"
        found = numbers(disk)
        # At most the one that was being written is there besides.
        assert found[:-1] in (list(range(found[0], len(durable) + 1 + more)) for more in (0, 1)), operations
        if found[0] > 1 and len(durable) > 1:
            assert any(each["action"] == "audit.shortened" for each in told(disk))
        cut = [each for each in told(disk) if each["action"] == "audit.cut"]
        cuts += len(cut)
        assert all(each["details"]["bytes"] and each["object"].endswith(".jsonl") for each in cut)
        if len(durable) == 11:
            break
    assert crashes > 60
    assert (cuts > 0) == (mode in (CrashMode.TORN, CrashMode.REORDERED))


AUDIT_FAILPOINTS = [each.name for each in registered() if each.name.startswith("audit.")]


@pytest.mark.parametrize("mode", [CrashMode.KILL, CrashMode.TORN])
@pytest.mark.parametrize("name", AUDIT_FAILPOINTS)
@pytest.mark.parametrize("hit", [1, 2, 3])
def test_a_crash_at_a_failpoint_leaves_a_valid_log(hit, name, mode):
    disk, _ = written(2)
    failpoints = parse_failpoints(f"{name}=kill@{hit}", act=lambda armed: disk.power_off(armed.name))
    file, durable = AuditFile(FailpointStorage(disk, failpoints.hit)), [1, 2]
    with pytest.raises(SimulatedCrash):
        for number in range(3, 9):
            file.append(entry(number))
            durable.append(number)
    disk.crash(mode)
    AuditFile(disk).append(entry(9))
    assert verdict_on(disk).ok
    in_flight = len(durable) + 1
    assert numbers(disk) in ([*durable, 9], [*durable, in_flight, 9])
    if name == "audit.after_fsync" and hit > 1:
        assert in_flight in numbers(disk)


def test_the_log_records_the_last_digest_of_a_removed_file():
    disk, _ = written(5, file_bytes=2_000)
    oldest = next(iter(files(disk).values())).splitlines()[-1]
    AuditFile(disk, keep_files=2, file_bytes=2_000).append(entry(6))
    (gone,) = [each for each in told(disk) if each["action"] == "audit.shortened"]
    assert gone["object"] == "000000000001.jsonl"
    assert gone["details"] == {"through": 2, "digest": msgspec.json.decode(oldest)["digest"]}
    verdict = verdict_on(disk)
    assert (verdict.ok, verdict.first) == (True, 3)


def test_after_a_full_disk_an_entry_can_be_written_again():
    disk, file = written(2)
    for free in (0, 1, 300):
        disk.fill(free)
        with pytest.raises(StorageFull):
            file.append(entry(3))
    disk.make_room()
    file.append(entry(3))
    assert numbers(disk) == [1, 2, 3]
    disk.fill()
    again = AuditFile(disk)
    with pytest.raises(StorageFull):
        again.append(entry(4))
    disk.make_room()
    again.append(entry(4))
    assert (verdict_on(disk).entries, numbers(disk)) == (4, [1, 2, 3, 4])


def test_entries_of_a_failed_sync_are_written_again_at_the_next_start():
    """After a failed sync the page cache returns data that is not on the disk, and would be lost later."""
    disk, file = written(2)
    disk.fail("sync")
    with pytest.raises(StorageError):
        file.append(entry(3))
    with pytest.raises(StorageError):
        file.append(entry(3))
    disk.crash(CrashMode.KILL)
    AuditFile(disk).append(entry(4))
    disk.crash(CrashMode.NOTHING)
    assert verdict_on(disk).ok
    assert numbers(disk) == [1, 2, 3, 4]


@pytest.mark.parametrize("line", [1, 2, 3])
def test_a_changed_line_is_kept_and_the_log_continues_in_a_new_file(line):
    """A crash cannot leave a complete last entry with a wrong digest, so this is a change, and not torn."""
    disk, _ = written(3)
    ((name, before),) = files(disk).items()
    disk.overwrite(f"audit/{name}", before.index(b"change %d" % line), b"CHANGE")
    changed = files(disk)[name]
    AuditFile(disk).append(entry(4))
    assert files(disk)[name] == changed
    assert sorted(files(disk)) == [name, "000000000004.jsonl"]
    damaged = told(disk)[-2]
    assert (damaged["action"], damaged["object"], damaged["details"]["line"]) == ("audit.damaged", name, line)
    verdict = verdict_on(disk)
    assert (verdict.ok, verdict.file, verdict.line) == (False, name, line)
    AuditFile(disk).append(entry(5))
    assert numbers(disk) == [1, 2, 3, 4, 5]
    # Once the damaged file is kept elsewhere, what follows holds by itself.
    disk.remove(f"audit/{name}")
    assert verdict_on(disk).ok


@pytest.mark.parametrize("content", [b"", b"this is not an audit entry"])
def test_a_file_without_any_entry_is_not_touched(content):
    disk = SimulatedDisk(Random(1))
    disk.make_directory("audit")
    disk.open_append("audit/000000000007.jsonl").write((content,))
    AuditFile(disk).append(entry(8))
    assert files(disk)["000000000007.jsonl"] == content
    disk.remove("audit/000000000007.jsonl")
    assert [each["action"] for each in told(disk)] == ["audit.damaged", "change.ordered"]
