"""The log continues without a damaged payload only if peers have the same one."""

import random

import pytest

from bftkit.errors import CorruptLog
from bftkit.host.storage.wal.log import Log
from bftkit.host.storage.wal.record import HEADER_BYTES
from bftkit.host.storage.wal.segment import SEGMENT_HEADER_BYTES, segment_name
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode

HELD_ELSEWHERE, OWN = 1, 2
PAYLOAD = bytes(10)


def open_log(disk, segment_bytes=10_000):
    kinds = [HELD_ELSEWHERE]
    return Log.open(
        disk, "log", bytes(32), segment_bytes=segment_bytes, indexed_kinds=kinds, replaceable_kinds=kinds
    )  # fmt: skip


def damage(disk, index, part=HEADER_BYTES):
    """Flip a bit of a record of the first segment: of its payload, or elsewhere."""
    offset = SEGMENT_HEADER_BYTES + (index - 1) * (HEADER_BYTES + len(PAYLOAD))
    disk.flip_bit(f"log/{segment_name(1)}", offset + part)


@pytest.fixture
def disk():
    return SimulatedDisk(random.Random(3))


@pytest.mark.parametrize("segment_bytes", [200, 10_000])
def test_a_damaged_payload_that_peers_have_is_left_out(disk, segment_bytes):
    """In an earlier segment, and in the last one."""
    with open_log(disk, segment_bytes) as log:
        for _ in range(6):
            log.append(HELD_ELSEWHERE, 0, PAYLOAD)
            log.flush_and_sync()
    damage(disk, 2)
    for length in (6, 7):
        with open_log(disk, segment_bytes) as log:
            assert [record.index for record in log.records()] == [1, *range(3, length + 1)]
            assert log.damaged == {2}
            with pytest.raises(CorruptLog, match="record 2"):
                log.read(2)
            log.append(HELD_ELSEWHERE, 0, PAYLOAD)


@pytest.mark.parametrize(("kind", "part"), [(OWN, HEADER_BYTES), (HELD_ELSEWHERE, 20)])
def test_damage_to_a_payload_that_peers_lack_is_corruption(disk, kind, part):
    """A record of another kind; or one whose header is damaged, for it might be of any."""
    with open_log(disk) as log:
        for _ in range(3):
            log.append(kind, 0, PAYLOAD)
    damage(disk, 2, part)
    with pytest.raises(CorruptLog, match="record 2"):
        open_log(disk)


def test_a_torn_payload_of_any_kind_ends_the_log(disk):
    log = open_log(disk)
    for _ in range(3):
        log.append(HELD_ELSEWHERE, 0, PAYLOAD)
    log.flush_and_sync()
    disk.crash(CrashMode.KILL)
    damage(disk, 2)
    with open_log(disk) as again:
        assert (again.durable_index, again.damaged) == (1, set())
