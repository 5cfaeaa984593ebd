"""Snapshots received in chunks: the transfer continues after a restart, and ends with a complete snapshot or none."""

from __future__ import annotations

import random
from hashlib import sha256

import psutil
import pytest

from bftkit.core.merkle import MerkleTree
from bftkit.errors import StorageError, StorageFull
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.snapshots.incoming import SUFFIX, PartialSnapshot
from bftkit.host.storage.snapshots.store import SnapshotStore
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash

CHUNK = 100
DATA = random.Random(0).randbytes(7 * CHUNK + 30)
CHUNKS = [DATA[start : start + CHUNK] for start in range(0, len(DATA), CHUNK)]
HEAD = MerkleTree(len(DATA), CHUNK, [sha256(chunk).digest() for chunk in CHUNKS]).head


@pytest.fixture
def disk() -> SimulatedDisk:
    return SimulatedDisk(random.Random(1))


class Full:
    """A file on a disk without space."""

    def __init__(self, file) -> None:
        self.truncate, self.close = file.truncate, file.close

    def write(self, buffers) -> None:
        raise StorageFull("no space")


def open_store(disk: SimulatedDisk) -> SnapshotStore:
    return SnapshotStore(disk, "snapshots", CHUNK)


def receive(store: SnapshotStore, *numbers: int) -> list[bool]:
    return [store.receive(9, HEAD, number, CHUNKS[number]) for number in numbers]


def adopt(store: SnapshotStore) -> None:
    incoming = store.received(9, HEAD)
    assert incoming is not None
    assert b"".join(incoming.read()) == DATA
    assert incoming.is_sound()
    store.adopt(incoming, b"manifest")


def test_a_received_snapshot_equals_a_saved_one(disk):
    store = open_store(disk)
    assert all(receive(store, *range(8)))
    adopt(store)
    disk.crash(CrashMode.NOTHING)
    again = open_store(disk)
    info = again.newest()
    assert info is not None
    assert (info.height, info.manifest) == (9, b"manifest")
    assert b"".join(again.parts(9)) == DATA
    assert again.arrived() is None
    served = [again.serve(9, number) for number in range(9)]
    assert served[8] is None
    assert all(HEAD.verify_chunk(number, *chunk) for number, chunk in enumerate(served[:8]) if chunk is not None)


def test_a_restarted_node_continues_the_transfer(disk):
    assert all(receive(open_store(disk), *range(5)))
    disk.crash(CrashMode.KILL)
    store = open_store(disk)
    assert store.arrived() == PartialSnapshot(9, HEAD.root, 5)
    assert all(receive(store, 5, 6, 7))
    adopt(store)


def test_chunks_are_taken_in_order_and_a_gap_is_refused(disk):
    store = open_store(disk)
    assert receive(store, 0, 1, 2, 1, 2) == [True] * 5, "what was kept before replaces all from there on"
    assert receive(store, 4) == [False]
    assert store.received(9, HEAD) is None
    assert store.arrived() is None


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_transfer_damaged_by_a_loss_of_power_is_not_sound(disk, mode):
    receive(open_store(disk), *range(8))
    disk.crash(mode)
    incoming = open_store(disk).received(9, HEAD)
    if incoming is not None:
        assert (b"".join(incoming.read()) == DATA) == incoming.is_sound()


def test_a_transfer_that_fills_the_disk_is_removed(disk):
    store = open_store(disk)
    before = disk.used_bytes()
    receive(store, 0, 1)
    disk.capacity_bytes = disk.used_bytes() + 20
    assert receive(store, 2) == [False]
    assert disk.used_bytes() == before


@pytest.mark.parametrize("room", [0, 5, 20])
def test_on_a_full_disk_a_transfer_does_not_begin(disk, room):
    store = open_store(disk)
    before = disk.used_bytes()
    disk.capacity_bytes = before + room
    assert receive(store, 0) == [False]
    assert disk.used_bytes() == before
    disk.capacity_bytes = None
    assert all(receive(store, *range(8)))
    adopt(store)


def test_received_chunks_are_kept_while_there_is_no_space_for_the_trailer(disk):
    store = open_store(disk)
    receive(store, *range(8))
    disk.capacity_bytes = disk.used_bytes() + 20
    with pytest.raises(StorageFull):
        adopt(store)
    disk.capacity_bytes = None
    adopt(store)
    assert b"".join(open_store(disk).parts(9)) == DATA


def test_a_transfer_is_replaced_by_another_one_and_removed_for_a_newer_snapshot(disk):
    store = open_store(disk)
    receive(store, 0, 1)
    other = MerkleTree(1, CHUNK, [sha256(b"x").digest()]).head
    store.receive(12, other, 0, b"x")
    assert [name for name in disk.list("snapshots") if name.endswith(SUFFIX)] == [
        f"{12:020d}-{other.root.hex()}{SUFFIX}"
    ]
    store.save(12, [b"own"], b"")
    store.prune()
    assert disk.list("snapshots") == [f"{12:020d}.snapshot"]


def test_the_transfer_of_another_snapshot_by_a_previous_run_is_removed(disk):
    receive(open_store(disk), *range(5))
    store = open_store(disk)
    other = MerkleTree(1, CHUNK, [sha256(b"x").digest()]).head
    disk.capacity_bytes = disk.used_bytes()
    assert store.receive(9, other, 0, b"x")
    assert len(disk.list("snapshots")) == 1


def test_a_snapshot_in_use_stays_while_others_arrive_or_are_saved(disk):
    store = open_store(disk)
    receive(store, *range(8))
    incoming = store.received(9, HEAD)
    other = MerkleTree(1, CHUNK, [sha256(b"x").digest()]).head
    assert store.receive(12, other, 0, b"x")
    store.save(9, [b"own, of an earlier position without a batch between"], b"")
    store.prune()
    assert incoming is not None
    assert b"".join(incoming.read()) == DATA
    store.adopt(incoming, b"manifest")
    assert store.received(12, other) is not None, "it was left alone, too"


def test_a_chunk_that_arrives_during_the_rename_does_not_remove_the_snapshot(disk, monkeypatch):
    store, rename = open_store(disk), disk.rename
    receive(store, *range(8))
    other = MerkleTree(1, CHUNK, [sha256(b"x").digest()]).head
    monkeypatch.setattr(disk, "rename", lambda *paths: store.receive(12, other, 0, b"x") and rename(*paths))
    adopt(store)
    assert b"".join(store.parts(9)) == DATA


def test_a_storage_that_needs_space_to_remove_files_causes_no_failure(disk, monkeypatch):
    def remove(path):
        raise StorageFull("no space")

    store = open_store(disk)
    receive(store, 0, 1)
    disk.capacity_bytes = disk.used_bytes()
    with monkeypatch.context() as full:
        full.setattr(disk, "remove", remove)
        assert receive(store, 2, 3) == [False, False]
    disk.capacity_bytes = None
    assert receive(store, *range(8)) == [True] * 8
    adopt(store)


def test_no_file_stays_open_while_there_is_no_space(tmp_path):
    store = SnapshotStore(FileStorage(tmp_path), "snapshots", CHUNK)
    receive(store, *range(8))
    before = psutil.Process().num_fds()
    for _ in range(3):
        incoming = store.received(9, HEAD)
        assert incoming is not None
        assert b"".join(incoming.read()) == DATA
        incoming.file = Full(incoming.file)
        with pytest.raises(StorageFull):
            store.adopt(incoming, b"manifest")
    assert psutil.Process().num_fds() < before
    adopt(store)


@pytest.mark.parametrize("mode", list(CrashMode))
def test_a_crash_at_each_step_leaves_the_whole_snapshot_or_none(mode):
    found = set()
    for point in range(60):
        disk = SimulatedDisk(random.Random(point))
        store = open_store(disk)
        receive(store, *range(8))
        disk.crash_after(point)
        finished = False
        try:
            adopt(store)
            finished = True
        except SimulatedCrash:
            pass
        disk.crash(mode)
        store = open_store(disk)
        info = store.newest()
        assert not store.damaged
        assert info is not None or not finished
        assert info is None or b"".join(store.parts(9)) == DATA
        found.add(info is not None)
        if finished:
            break
    assert found == {True, False}


def test_a_transfer_removed_for_a_newer_snapshot_keeps_no_file_open(tmp_path):
    store = SnapshotStore(FileStorage(tmp_path), "snapshots", CHUNK)
    before = psutil.Process().num_fds()
    receive(store, 0, 1)
    assert psutil.Process().num_fds() == before + 1
    store.save(9, [b"own"], b"")
    store.prune()
    assert psutil.Process().num_fds() == before
    assert receive(store, 0, 1) == [True, True]


def test_nothing_is_left_of_a_snapshot_whose_sync_has_failed(disk):
    """The next life would find it whole in the memory of the system, and not on the disk."""
    store = open_store(disk)
    receive(store, *range(8))
    disk.fail("sync")
    with pytest.raises(StorageError):
        adopt(store)
    again = open_store(disk)
    assert again.arrived() is None
    assert again.newest() is None
