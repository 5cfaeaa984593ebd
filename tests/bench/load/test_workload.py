"""The workload: length of its commands, and traces of lost or repeated ones in the state."""

import pytest

from bftkit.bench.load.tally import Tally
from bftkit.bench.load.workload import expected_root, make_streams
from bftkit.errors import ConfigurationError


@pytest.mark.parametrize("payload", [32, 64, 128, 200, 1024, 60_000])
def test_commands_have_the_length_that_is_asked_for(payload):
    streams = make_streams(12, payload, 100)
    assert {len(command) for stream in streams for command in stream.commands} == {payload}
    assert len({command for stream in streams for command in stream.commands}) == 1200


@pytest.mark.parametrize("payload", [31, 60_001])
def test_other_payloads_are_refused(payload):
    with pytest.raises(ConfigurationError):
        make_streams(1, payload, 1)


@pytest.mark.parametrize(
    ("script", "is_expected"),
    [
        ([(0, 1), (1, 1), (0, 1), (0, 1)], True),
        ([(0, 1), (0, 0)], False),
        ([(0, 1), (0, 2)], False),
        ([(2, 0)], False),
    ],
)
def test_the_expected_root_is_that_of_executing_each_once(script, is_expected):
    """A script is a list of streams, and how often each executes an envelope."""
    streams, tally = make_streams(3, 64, 10), Tally()
    for number, times in script:
        for command in streams[number].commands * times:
            tally.apply(command)
        streams[number].executed += 1
    assert (expected_root(streams) == tally.state_root()) is is_expected


def test_a_single_missing_command_shows_in_the_root():
    (stream,), tally = make_streams(1, 64, 10), Tally()
    stream.executed = 1
    for command in stream.commands[:-1]:
        tally.apply(command)
    assert expected_root([stream]) != tally.state_root()


def test_a_restored_tally_goes_on_counting():
    tally, other = Tally(), Tally()
    tally.apply(b"12345678, and more")
    other.apply(b"elsewhere")
    other.restore(tally.snapshot())
    other.apply(b"12345678")
    assert other.counts == {b"12345678": 2}
