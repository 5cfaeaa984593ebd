"""What `wal inspect` says of a log is what a start would find."""

from random import Random

import pytest

from bftkit.admin.wal_inspect import find_log_directory, inspect_dir, inspect_log
from bftkit.errors import ConfigurationError, CorruptLog, StorageError, UnsupportedFormat
from bftkit.host.storage.file_header import encode_preamble
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.wal.log import Log
from bftkit.host.storage.wal.segment import MAGIC, VERSION, segment_name
from bftkit.node.safety.first_start import open_log
from bftkit.replication.replica.records import RecordKind
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from tests.node.safety.disk_damage import damage_somewhere
from tests.node.safety.test_disk_damage import quiet_group

IDENTITY = bytes(32)
BODY = RecordKind.BODY


@pytest.fixture
def disk():
    """A log of three segments with bodies only."""
    disk = SimulatedDisk(Random(1))
    with Log.open(disk, "log", IDENTITY, segment_bytes=300) as log:
        for number in range(9):
            log.append(BODY, number // 5, b"%020d" % number)
            log.flush_and_sync()
    return disk


def test_an_intact_log_is_summarized(disk):
    report = inspect_log(disk, "log")
    assert (report.ok, report.starts, report.damage) == (True, True, [])
    assert [(segment.first_index, segment.last_index) for segment in report.segments] == [(1, 3), (4, 6), (7, 9)]
    assert [(count.epoch, count.kind, count.records) for count in report.records] == [(0, "body", 5), (1, "body", 4)]
    assert (report.needed_from, report.durable_index, report.first_position) == (1, 9, None)


def test_an_inspection_changes_nothing_and_needs_no_lock(disk):
    log = Log.open(disk, "log", IDENTITY)
    log.append(BODY, 2, b"on its way")
    before, changed = disk.contents(), []
    disk.after = lambda operation, path: changed.append(operation)
    assert inspect_log(disk, "log").ok
    assert (disk.contents(), changed) == (before, [])


def test_each_kind_of_damage_is_reported_with_place_and_meaning(disk):
    disk.flip_bit(f"log/{segment_name(1)}", 104 + 72)
    disk.flip_bit(f"log/{segment_name(4)}", 104 + 92 + 20)
    disk.open_append(f"log/{segment_name(7)}").write((b"torn",))
    disk.overwrite("log/mark.1", 0, b"?")
    report = inspect_log(disk, "log")
    found = [(damage.file, damage.offset, damage.index, damage.severity) for damage in report.damage]
    assert found == [
        (f"log/{segment_name(1)}", 104, 1, "fetched"),
        (f"log/{segment_name(4)}", 104 + 92, 5, "fatal"),
        (f"log/{segment_name(7)}", 104 + 3 * 92, 10, "torn"),
    ]
    assert (report.ok, report.starts, report.damaged_marks) == (False, False, 1)


def test_missing_files_and_a_lost_mark_are_reported(disk):
    disk.remove(f"log/{segment_name(4)}")
    (gap,) = inspect_log(disk, "log").damage
    assert (gap.index, gap.severity) == (7, "fatal")
    disk.remove(f"log/{segment_name(7)}")
    assert "missing" in inspect_log(disk, "log").damage[0].fault
    for slot in range(2):
        disk.overwrite(f"log/mark.{slot}", 0, b"?")
    report = inspect_log(disk, "log")
    assert (report.damaged_marks, report.starts) == (2, False)


def test_another_format_is_refused(disk):
    disk.overwrite(f"log/{segment_name(1)}", 0, encode_preamble(MAGIC, VERSION + 1))
    with pytest.raises(UnsupportedFormat, match="newer"):
        inspect_log(disk, "log")


def test_a_log_without_any_header_cannot_be_read(disk):
    for path in [path for path in disk.paths if path.endswith(".log")]:
        disk.overwrite(path, 0, bytes(104))
    with pytest.raises(CorruptLog, match="none of the 3 segments"):
        inspect_log(disk, "log")


@pytest.mark.full
def test_an_inspection_agrees_with_a_start():
    """Real logs, damaged anywhere, with the last flush covered by the mark or not."""
    random, refused = Random(5), 0
    node = quiet_group("pbft").members[0]
    held = node.log.next_index - 1
    for number in range(80):
        disk = node.disk.copy(random)
        disk.crash(CrashMode.KILL)
        for path in [path for path in disk.paths if not path.startswith("log/")]:
            disk.remove(path)
        damage_somewhere(disk, random)
        report = inspect_log(disk, "log")
        try:
            with open_log(disk, "log", node.log._identity, None) as log:
                indexes = [record.index for record in log.records()]
        except StorageError as error:
            refused += 1
            assert not report.starts, f"image {number}: {error}"
            assert any(damage.file in str(error) or damage.fault in str(error) for damage in report.damage)
        else:
            assert report.starts
            assert sum(count.records for count in report.records) == log.durable_index - log.first_index + 1
            assert len(indexes) + sum(damage.severity == "fetched" for damage in report.damage) <= held
    assert 10 < refused < 70


def test_a_directory_without_a_log_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="there is no log"):
        find_log_directory(tmp_path)
    (tmp_path / "log").mkdir()
    with pytest.raises(ConfigurationError, match="there is no log"):
        find_log_directory(tmp_path)


def test_the_log_of_a_node_is_read_while_it_is_written(tmp_path):
    storage = FileStorage(tmp_path)
    storage.make_directory("log")
    with Log.open(storage, "log", IDENTITY) as log:
        for number in range(3):
            log.append(BODY, 0, b"%d" % number)
            log.flush_and_sync()
            assert sum(count.records for count in inspect_dir(tmp_path).records) == number + 1
    report = inspect_dir(tmp_path)
    assert (report.ok, report.durable_index, str(tmp_path) in report.directory) == (True, 3, True)
