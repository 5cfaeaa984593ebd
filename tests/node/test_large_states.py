"""A state larger than the memory is transferred from one member's disk to another member."""

from __future__ import annotations

import tracemalloc
from hashlib import sha256

import pytest

from bftkit.errors import ApplicationError
from bftkit.host.storage.files import FileStorage
from bftkit.replication.replica.inputs import SnapshotInstalled, SnapshotSaved
from bftkit.replication.replica.outputs import InstallSnapshot, SaveSnapshot
from tests.node.test_apply_loop import Rig

MIB = 1024 * 1024
MOST_IN_MEMORY = 16 * MIB


class Archive:
    """A state machine whose state is elsewhere: it knows how many pieces there are, and makes them when asked."""

    def __init__(self, pieces: int = 0) -> None:
        self.pieces = pieces

    def apply(self, command: bytes) -> bytes:
        return b""

    def snapshot_parts(self):
        return Pieces(self.pieces)

    def restore_parts(self, parts) -> None:
        self.pieces = 0
        for number, part in enumerate(parts):
            assert part == piece(number)
            self.pieces = number + 1

    def state_root(self) -> bytes:
        return sha256(b"%d" % self.pieces).digest()

    def snapshot(self) -> bytes:
        raise AssertionError("snapshots are requested in chunks only")

    def restore(self, data: bytes) -> None:
        raise AssertionError("snapshots are restored in chunks only")


class Pieces:
    def __init__(self, count: int) -> None:
        self._count = count

    def __iter__(self):
        return map(piece, range(self._count))


def piece(number: int) -> bytes:
    return number.to_bytes(8, "big") * (MIB // 8)


@pytest.mark.full
@pytest.mark.parametrize("mib", [96, pytest.param(2_048, marks=[pytest.mark.slow, pytest.mark.timeout(1_800)])])
def test_a_state_transfer_needs_little_memory(mib, tmp_path):
    source = Rig(FileStorage(tmp_path / "source"), Archive(mib))
    taker = Rig(FileStorage(tmp_path / "taker"), Archive())
    tracemalloc.start()
    try:
        source.stage.work([source.job(1, roots=True, snapshot=True)])
        certificate = source.certificate(1)
        (saved,) = source.stage.work([SaveSnapshot(certificate)]).events
        assert isinstance(saved, SnapshotSaved)
        for number in range(saved.head.chunks):
            chunk = source.snapshots.serve(1, number)
            assert chunk is not None
            assert saved.head.verify_chunk(number, *chunk)
            assert taker.snapshots.receive(1, saved.head, number, chunk.data)
        (installed,) = taker.stage.work([InstallSnapshot(certificate, saved.head)]).events
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert isinstance(installed, SnapshotInstalled)
    assert not installed.problem
    assert taker.machine.pieces == mib
    assert saved.head.size > mib * MIB
    assert peak < MOST_IN_MEMORY


def test_a_snapshot_must_be_readable_twice(tmp_path):
    """The second attempt, after a full disk, would save the rest of them as if it were all."""

    class Once(Archive):
        def snapshot_parts(self):
            yield from super().snapshot_parts()

    rig = Rig(FileStorage(tmp_path), Once(1))
    with pytest.raises(ApplicationError, match="read twice"):
        rig.stage.work([rig.job(1, roots=True, snapshot=True)])
