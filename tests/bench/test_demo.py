"""The demo's check of its calls, and its class. tests/cli/test_demo.py runs the demo with processes."""

from collections import Counter

import pytest

from bftkit.apps.replicated import Call
from bftkit.bench.demo import callers
from bftkit.bench.demo.tally import Tally, TallyV2
from bftkit.errors import NotReady, OutcomeUnknown, Rejected
from bftkit.testing import Sandbox
from tests.ops.networks import eventually


class Chain:
    """Answers calls by a script, which has the change of the count or an error for each attempt."""

    def __init__(self, *script):
        self.script, self.counts, self.resubmitted = list(script), Counter(), []

    def call(self, _, caller):
        if isinstance(step := self.script.pop(0) if self.script else Rejected("the end"), Exception):
            raise step
        self.counts[caller] += step
        return self.counts[caller]

    def resubmit(self, method, call):
        self.resubmitted.append(call)
        return self.call(method, 0)


@pytest.fixture
def called(monkeypatch):
    monkeypatch.setattr(callers, "CALLERS", 1)
    monkeypatch.setattr(callers, "RETRY_S", 0)

    def called(chain):
        (load := callers.Callers([chain])).start()
        eventually(lambda: not load.in_flight)
        assert load.errors == ["a call has failed: the end"]
        return load

    return called


@pytest.mark.parametrize(
    ("script", "last", "expected"),
    [
        ((1, 1, 1), 3, (0, 0)),
        ((1, 0, 1), 2, (1, 0)),
        ((1, 3, 1), 5, (0, 2)),
        ((1, 0, 2), 3, (1, 1)),
        ((1, 1, 1), 1, (2, 0)),
        ((1, 1, 1), 4, (0, 1)),
    ],
)
def test_lost_and_repeated_calls_are_counted_and_do_not_cancel_out(called, script, last, expected):
    assert called(Chain(*script)).lost_and_repeated({0: last}) == expected


def test_a_call_with_an_unknown_outcome_is_resubmitted_until_it_is_answered(called):
    call = Call("n0", "lane", 1, 0, b"")
    chain = Chain(NotReady("down"), OutcomeUnknown("late", call=call), NotReady("down"), 1, 1)
    assert (called(chain).answered, chain.resubmitted) == ([2], [call, call])


def test_the_second_version_keeps_the_counts_and_notes_evidence():
    sandbox = Sandbox(TallyV2(), version=1)
    sandbox.call(Tally.add, 7)
    sandbox.upgrade()
    sandbox.report_evidence(bytes(32))
    assert (sandbox.call(Tally.add, 7), sandbox.call(TallyV2.convicted)) == (2, [bytes(32)])
