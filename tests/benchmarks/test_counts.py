"""What a block and a transaction cost four real validators. `python -m benchmarks.counts --write` updates it."""

import sys

import pytest

from benchmarks import counts


@pytest.mark.network
@pytest.mark.skipif(sys.platform != "linux", reason="lock step needs a loopback device that delivers at once")
@pytest.mark.parametrize("engine", counts.ENGINES)
def test_the_syncs_signatures_messages_and_writes_are_the_published_ones(engine):
    lines = counts.PAGE.read_text(encoding="utf-8").splitlines(keepends=True)
    published = [line for line in lines if line.startswith(f"| {engine} | ")]
    assert counts.rows_of(engine, counts.counts_of(engine)) == published, "run `benchmarks.counts --write`"
