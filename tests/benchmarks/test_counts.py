"""What a block and a transaction cost four real validators. `python -m benchmarks.counts --write` updates it."""

import sys

import pytest

from benchmarks import counts


@pytest.mark.network
@pytest.mark.skipif(sys.platform != "linux", reason="lock step needs a loopback device that delivers at once")
@pytest.mark.parametrize("engine", counts.ENGINES)
def test_the_syncs_signatures_messages_and_writes_are_the_saved_ones(engine):
    measured = {load: {row: each[row] for row in counts.ROWS} for load, each in counts.counts_of(engine).items()}
    assert measured == counts.saved()[engine], "if that is intended, run `python -m benchmarks.counts --write`"
