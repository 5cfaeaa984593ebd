"""The load generator, in virtual time, against a server with a known capacity, delay and stall."""

import pytest
from hypothesis import example, given, settings, strategies as st

from bftkit.bench.load.generator import Load
from bftkit.bench.load.window import Batching, Window, batching_of
from bftkit.bench.simulated.model import VirtualTime
from bftkit.testing.simulator.clock import EventHeap

SETTLE_S = 5.0


class ModelledLoad(VirtualTime):
    """A measurement of a server that answers calls in order. The generator's timers may be late."""

    def __init__(
        self, *, rate, seconds, outstanding=6400, delay_s=0.011, capacity=1e9, stall=(0.0, 0.0), timers_late_s=0.0
    ):
        super().__init__(EventHeap())
        self.delay_s, self.capacity, self.stall, self.free_at, self.late_s = (
            delay_s,
            capacity,
            stall,
            0.0,
            timers_late_s,
        )
        self.load = load = Load(self, batching_of(100, 128, outstanding), rate, self.submit)
        load.start()
        self.wait(1000, lambda: load.answered >= (1 if rate else len(load.streams)))
        self.wait(1.51)
        window, _ = load.measure(seconds)
        self.wait(seconds)
        load.end()
        self.wait(SETTLE_S, lambda: not load.in_flight)
        window.close(self.now(), load.in_flight.values())
        self.throughput, self.latency, self.payloads = window.throughput, window.latency, window.payloads
        self.warnings = window.warnings(len(load.streams))

    def after(self, seconds, function, *arguments):
        super().after(seconds + self.late_s, function, *arguments)

    def submit(self, call):
        start = max(self.now(), self.free_at)
        if self.stall[0] <= start < sum(self.stall):
            start = sum(self.stall)
        self.free_at = start + 100 / self.capacity
        super().after(self.free_at + self.delay_s - self.now(), self.load.on_replies, [call])


@settings(max_examples=25, deadline=None)
@given(
    rate=st.integers(150, 3000),
    seconds=st.floats(1, 3),
    delay_s=st.floats(0.001, 0.4),
    stall=st.tuples(st.floats(0.5, 5), st.floats(0, 2)),
    outstanding=st.sampled_from([200, 1600]),
)
@example(rate=2000, seconds=3.0, delay_s=0.011, stall=(0.9, 0.7), outstanding=1600)
def test_throughput_never_exceeds_the_offer_and_each_due_call_is_one_sample(rate, seconds, delay_s, stall, outstanding):
    load = ModelledLoad(rate=rate, seconds=seconds, delay_s=delay_s, stall=stall, outstanding=outstanding)
    assert round(load.throughput, 6) <= rate
    assert load.latency.samples == pytest.approx(rate * seconds / 100, abs=1.001)


@settings(max_examples=15, deadline=None)
@given(rate=st.integers(600, 2000), delay_s=st.floats(0.001, 0.9))
def test_a_server_that_keeps_up_shows_the_offered_rate_and_its_delay(rate, delay_s):
    load = ModelledLoad(rate=rate, seconds=1.3, delay_s=delay_s, outstanding=2000)
    assert load.throughput == pytest.approx(rate, rel=1.001 / load.latency.samples)
    assert [load.latency.p50, load.latency.max] == pytest.approx([1000 * delay_s] * 2, rel=0.01)
    assert "unanswered" not in load.warnings


def test_a_backlog_from_the_warm_up_changes_neither_throughput_nor_latency():
    load = ModelledLoad(rate=2000, seconds=3.0, stall=(0.9, 0.65))
    assert load.payloads / 3 == pytest.approx(2433, abs=1)
    assert load.throughput == pytest.approx(2000)
    assert (load.latency.max or 50) < 50


@pytest.mark.parametrize("rate", [None, 3000, 50_000])
def test_an_overloaded_server_shows_its_capacity(rate):
    load = ModelledLoad(rate=rate, seconds=3.0, capacity=2000, outstanding=800)
    assert load.throughput == pytest.approx(2000, rel=0.03)
    assert ("unanswered" in load.warnings) == bool(rate)


@pytest.mark.parametrize("rate", [None, 1000])
@pytest.mark.parametrize(("stall_s", "least_ms"), [(3, 2900), (100, 5000)])
def test_a_stall_that_outlasts_the_measurement_is_in_the_latency(rate, stall_s, least_ms):
    load = ModelledLoad(rate=rate, seconds=2.0, delay_s=0.1, stall=(3.2, stall_s), outstanding=800)
    assert load.latency.max >= least_ms
    assert ("unanswered" in load.warnings) == (stall_s == 100)


@pytest.mark.parametrize(("outstanding", "warnings"), [(None, []), (6_400, ["unanswered", "capped"])])
def test_an_open_loop_reaches_its_rate_on_long_links_unless_it_has_a_cap(outstanding, warnings):
    load = ModelledLoad(rate=20_000, seconds=2.0, delay_s=0.4, outstanding=outstanding)
    assert load.throughput == pytest.approx(16_000 if warnings else 20_000, rel=0.02)
    assert load.warnings == warnings


def test_a_generator_that_sends_late_says_so():
    load = ModelledLoad(rate=1_000, seconds=2.0, outstanding=None, timers_late_s=0.05)
    assert load.warnings == ["saturated_generator"]
    assert load.latency.p50 == pytest.approx(61, rel=0.02)


@pytest.mark.parametrize("rate", [90, 110, 1_050])
def test_the_edges_of_the_window_cause_no_shortfall(rate):
    assert ModelledLoad(rate=rate, seconds=2.0, delay_s=0.26).throughput == pytest.approx(rate)


@pytest.mark.parametrize("offsets", [[0.0], [0.0, 0.01, 0.02, 0.03], [0.0, 0.1, 0.2]])
@pytest.mark.parametrize("seconds", [1.0, 1.1, 2.95])
def test_the_stated_error_is_the_real_one_wherever_the_window_begins(offsets, seconds):
    for step in range(30):
        window = Window(1 + step / 100 + 0.005, seconds, Batching(10, 1_000))
        for now in (0.3 * period + offset for period in range(20) for offset in offsets):
            window.record(now - 0.6, now)
        real = abs(10 * len(offsets) / 0.3 / window.throughput - 1)
        assert window.throughput_error == pytest.approx(real, abs=0.001)


def test_a_change_of_speed_is_not_a_burst():
    window, now = Window(1.0, 2.0, Batching(1, 1)), 0.0
    while now < 3.5:
        due, now = now, now + (0.021 if now < 2 else 0.063)
        window.record(due, now)
    assert (window.throughput_error or 0) <= 1 / window.payloads
