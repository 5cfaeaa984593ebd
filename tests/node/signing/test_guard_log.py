"""A signer's log under power cuts and disk damage."""

from contextlib import suppress
from functools import cache
from random import Random

from hypothesis import example, given, settings, strategies as st

from bftkit.errors import StorageError
from bftkit.node.signing.guard_log import GuardLog, create_guard
from bftkit.replication.signer.machine import first_record
from bftkit.testing.faults.disk import SimulatedCrash, SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from tests.node.signing.parts import KEYS, HostileNode, short_dir, votes


@cache
def hostile_node() -> HostileNode:
    with short_dir() as directory:
        return HostileNode(directory)


def signed_positions(disk: SimulatedDisk, content: bytes) -> set[int]:
    """Start a signer, and request votes at three positions unless its power fails first."""
    signed = set()
    with suppress(SimulatedCrash):
        guard = GuardLog(disk, "n0", [KEYS[0].public_key])
        for position in (1, 2, 3):
            if isinstance(guard.handle(hostile_node().request(votes([position], content))).unsigned.results[0], bytes):
                signed.add(position)
    return signed


def check_crashes(crashes: list[tuple[int, CrashMode]], damaged_bytes: int) -> None:
    """Check that a signer survives crashes, and does not equivocate if the end of any one file is then zeroed."""
    disk, signed = SimulatedDisk(Random(damaged_bytes)), set[int]()
    create_guard(disk, "n0", first_record(hostile_node().epochs[0]))
    for operations, mode in crashes:
        disk.crash_after(operations)
        signed |= signed_positions(disk, b"a")
        disk.crash(mode)
    for path, content in disk.contents().items():
        damaged, length = disk.copy(Random(0)), min(damaged_bytes, len(content))
        damaged.overwrite(path, len(content) - length, bytes(length))
        with suppress(StorageError):
            assert not signed & signed_positions(damaged, b"b"), f"damage to {path} allows conflicting votes"
    assert not signed & signed_positions(disk, b"b")


@settings(max_examples=40)
@given(st.lists(st.tuples(st.integers(1, 60), st.sampled_from(CrashMode)), min_size=1, max_size=3), st.integers(1, 512))
@example([(1_000, CrashMode.NOTHING)], 1)
def test_crashes_and_a_damaged_file_never_allow_conflicting_votes(crashes, damaged_bytes):
    check_crashes(crashes, damaged_bytes)
