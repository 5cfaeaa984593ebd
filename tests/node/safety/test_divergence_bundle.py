"""The evidence of a frozen node: complete or absent, bounded, and never overwritten."""

from __future__ import annotations

import json
import random

import pytest

from bftkit.core.checkpoint import Checkpoint
from bftkit.errors import ConfigurationError, StorageError, UnsupportedFormat
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.memory import MemoryStorage
from bftkit.node.safety.divergence_bundle import BUNDLES_KEPT, REPORT, Bundle, DivergenceReport, Roots, keep_bundle
from bftkit.testing.faults.disk import SimulatedDisk


def report(height: int = 8) -> DivergenceReport:
    at = Roots.of(Checkpoint(9, height, b"l" * 32, b"s" * 32, b"c" * 32))
    return DivergenceReport(
        node="n3",
        cluster="c",
        engine="pbft",
        epoch=0,
        time="2026-01-01T00:00:00.000+00:00",
        application="colours:Store",
        own=at,
        certified=at,
        agreed=at,
        checkpoints=(at,),
    )


def test_a_bundle_survives_writing_and_reading(tmp_path):
    blocks = [b"one", b"", b"three" * 1000]
    place = keep_bundle(FileStorage(tmp_path), report(), {"batches": blocks, "digests": []})
    assert place == "divergence/8"
    bundle = Bundle.open(tmp_path / place)
    assert list(bundle.blocks("batches")) == blocks
    assert list(bundle.blocks("digests")) == []
    assert (bundle.has("digests"), bundle.has("state")) == (True, False)
    assert (bundle.report.node, bundle.report.own, bundle.report.left_out) == ("n3", report().own, ())


def test_bundles_are_not_overwritten_and_their_number_is_limited():
    storage = MemoryStorage()
    places = [keep_bundle(storage, report(), {"batches": [b"%d" % number]}) for number in range(BUNDLES_KEPT)]
    assert places == ["divergence/8", "divergence/8-2", "divergence/8-3", "divergence/8-4"]
    with pytest.raises(StorageError, match="too many divergence bundles"):
        keep_bundle(storage, report(99), {})
    assert [list(Bundle(storage, place).blocks("batches")) for place in places] == [[b"0"], [b"1"], [b"2"], [b"3"]]


def test_files_beyond_the_size_limit_are_left_out_and_named():
    storage = MemoryStorage()
    contents = {"genesis": [b"g" * 96], "state": [b"s" * 96] * 9, "digests": [b"d" * 96]}
    bundle = Bundle(storage, keep_bundle(storage, report(), contents, largest_bytes=200))
    assert bundle.report.left_out == ("state",)
    assert sorted(storage.list("divergence/8")) == ["digests", "genesis", REPORT]


def test_an_incomplete_bundle_is_overwritten():
    def content():
        yield b"begins"
        raise StorageError("the disk is broken")

    storage = MemoryStorage()
    with pytest.raises(StorageError, match="broken"):
        keep_bundle(storage, report(), {"genesis": [b"g"], "batches": content()})
    with pytest.raises(ConfigurationError, match="incomplete"):
        Bundle(storage, "divergence/8")
    assert keep_bundle(storage, report(), {"batches": [b"whole"]}) == "divergence/8"


def test_an_incomplete_or_damaged_bundle_is_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="not a directory"):
        Bundle.open(tmp_path / "nothing")
    directory = tmp_path / keep_bundle(FileStorage(tmp_path), report(), {"batches": [b"content"]})
    for damage in (b"\\0\\0\\0\\x07c0ntent", b"\\xff", b""):
        (directory / "batches").write_bytes(damage)
        with pytest.raises(ConfigurationError, match="batches is missing or damaged"):
            Bundle.open(directory)
    (directory / "batches").unlink()
    with pytest.raises(ConfigurationError, match="batches is missing or damaged"):
        Bundle.open(directory)
    known = json.loads((directory / REPORT).read_text())
    (directory / REPORT).write_text(json.dumps({**known, "format": 2}))
    with pytest.raises(UnsupportedFormat, match="format: 2"):
        Bundle.open(directory)
    (directory / REPORT).write_text("{}")
    with pytest.raises(ConfigurationError, match="cannot read"):
        Bundle.open(directory)


def test_files_without_disk_space_are_left_out_and_named():
    storage = SimulatedDisk(random.Random(1))
    storage.capacity_bytes = 4000
    contents = {"genesis": [b"g" * 96], "state": [b"s" * 9600], "digests": [b"d" * 96]}
    bundle = Bundle(storage, keep_bundle(storage, report(), contents))
    assert bundle.report.left_out == ("state",)
    assert sorted(storage.list("divergence/8")) == ["digests", "genesis", REPORT]
