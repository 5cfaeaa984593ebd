"""The load's streams, and the check of a chain's counts against their replies."""

import pytest

from bftkit.bench.load.generator import Load
from bftkit.bench.load.window import Batching
from bftkit.bench.results import CheckedResult
from bftkit.bench.simulated.model import VirtualTime
from bftkit.testing.simulator.clock import EventHeap


def started(most_calls, rate=None):
    """Return a load with five payloads in a call, its clock, and the calls that it has sent."""
    clock, sent = VirtualTime(EventHeap()), []
    (load := Load(clock, Batching(5, most_calls), rate, sent.append)).start()
    clock.wait(0)
    return load, clock, sent


def test_a_stream_has_one_call_in_flight_and_only_its_first_reply_counts():
    load, clock, sent = started(2)
    load.on_replies([(0, 0), (0, 0), (0, 1), (7, 0)])
    clock.wait(1)
    assert (sent, load.streams, load.answered) == ([(0, 0), (1, 0), (0, 1)], [1, 0], 1)


@pytest.mark.parametrize(("cap", "calls"), [(1_000, 21), (3, 3)])
def test_an_open_loop_goes_on_sending_while_replies_are_late(cap, calls):
    _, clock, sent = started(cap, rate=100)
    clock.wait(1.01)
    assert sent == [(stream, 0) for stream in range(calls)]


def test_calls_not_yet_due_have_no_unknown_outcome():
    load, clock, sent = started(32, rate=1)
    load.on_replies(sent)
    load.end()
    clock.wait(100)
    assert (sent, load.verdict({0: 1}, is_equal=True).unknown) == ([(0, 0)], 0)


@pytest.mark.parametrize(
    ("counts", "lost", "duplicated"),
    [({0: 1}, 0, 0), ({0: 1, 1: 1}, 0, 0), ({}, 5, 0), ({0: 3}, 0, 10), ({0: 1, 1: 2}, 0, 5), ({1: 2}, 5, 5)],
)
def test_the_counts_show_calls_that_were_not_executed_once_and_an_unknown_outcome_is_neither(counts, lost, duplicated):
    load, _, _ = started(2)
    load.end()
    load.on_replies([(0, 0)])
    expected = CheckedResult(lost=lost, duplicated=duplicated, equal_state=True, unknown=5)
    assert load.verdict(counts, is_equal=True) == expected
