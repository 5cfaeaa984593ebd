"""A leader waits for callers that come back, and for no others."""

from hashlib import sha256
from itertools import count
from random import Random
from statistics import mean

import pytest

from benchmarks.conditions import Conditions, MempoolWorld
from bftkit.chain.protocol.mempool.linger import Linger


class Callers(dict):
    """Stands for the outcomes of all nodes, and times the calls. With `away_ms`, each result causes another call."""

    def __init__(self, world: MempoolWorld, away_ms: int | None = None, length: int = 200):
        self.world, self.away_ms, self.length, self.numbers = world, away_ms, length, count()
        self.began, self.latencies = {}, []
        for node in world.nodes:
            node.outcomes = self

    def call(self):
        number = next(self.numbers)
        transaction = (b"%d" % number).ljust(self.length, b"-")
        self.began[sha256(transaction).digest()] = self.world.now_ms
        self.world.submit(transaction, number % 4)

    def call_after(self, delay_ms: float):
        self.world.environment.events.after(round(1_000 * delay_ms), self.call)

    def __setitem__(self, digest, outcome):
        if outcome.height and digest in self.began:
            self.latencies.append(self.world.now_ms - self.began.pop(digest))
            if self.away_ms is not None:
                self.call_after(self.away_ms)


def world_of(**rules) -> MempoolWorld:
    world = MempoolWorld(4, "pbft", Conditions(delay_ms=10), **rules)
    world.run(500)
    return world


def ratio_to_no_wait(measure) -> float:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Linger, "on_committed", lambda _: None)
        without = measure()
    return measure() / without


def closed_loop(world: MempoolWorld, count: int, away_ms: int, duration_ms: int) -> list[int]:
    callers = Callers(world, away_ms)
    for number in range(count):
        callers.call_after(5 * number)
    world.run(duration_ms)
    return callers.latencies


@pytest.mark.parametrize("term_ms", [0, 60_000])
def test_callers_that_wait_for_their_results_come_to_share_a_block(term_ms):
    assert ratio_to_no_wait(lambda: len(closed_loop(world_of(term_ms=term_ms), 16, 1, 2_000))) > 1.3


@pytest.mark.parametrize("callers", [1, 6])
def test_a_few_callers_never_wait(callers):
    assert ratio_to_no_wait(lambda: sum(closed_loop(world_of(), callers, 1, 600))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("per_second", "term_ms"),
    [(50, 2_000), pytest.param(50, 0, marks=pytest.mark.slow)],
)
def test_the_latency_of_a_steady_stream_does_not_rise(per_second, term_ms):
    def mean_latency():
        callers, random, at_ms = Callers(world_of(term_ms=term_ms), length=1_000), Random(1), 0
        while at_ms < 14_000:
            at_ms += 1_000 * random.expovariate(per_second)
            callers.call_after(at_ms)
        callers.world.run(15_000)
        return mean(callers.latencies[5 * per_second :])

    assert ratio_to_no_wait(mean_latency) < 1.03


@pytest.mark.full
def test_distant_callers_of_a_slow_application_keep_taking_turns():
    """While one group is away, the application executes the other's calls."""

    def results():
        world = world_of(term_ms=60_000)
        for node in world.nodes:
            node.call_us = PerTransaction(node, 8_000)
        return len(closed_loop(world, 24, 80, 8_000))

    assert ratio_to_no_wait(results) > 0.92


class PerTransaction(dict):
    """The times of an application whose `execute` takes a while for each transaction."""

    def __init__(self, node, each_us):
        self.node, self.each_us = node, each_us

    def get(self, method, default=None):
        call = self.node.machine.calls.current
        return self.each_us * len(call.block.payload.splitlines()) if method == "execute" else default
