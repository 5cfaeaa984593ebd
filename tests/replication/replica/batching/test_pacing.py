"""Batch sizes and waiting times of a mempool under model loads."""

from collections import defaultdict
from random import Random
from statistics import mean

import pytest

from bftkit.core.batch import make_batch
from bftkit.core.epoch import Limits
from bftkit.replication.replica.batching.mempool import Mempool
from bftkit.replication.replica.batching.pacing import MAX_GATHER_MS
from bftkit.replication.replica.inputs import Submission
from tests.replication.replica.parts import settings_of

SLOTS = Limits().open_batches


def waits(arrivals, decision_ms, *, until, return_ms=0):
    """Return how long the requests of each batch waited. With `return_ms`, callers call again within that time."""
    mempool, random = Mempool(settings_of(limits=Limits())), Random(1)
    arriving, deciding, batches = defaultdict(list), defaultdict(list), []
    callers = {}
    for caller, at in enumerate(arrivals):
        arriving[at].append(caller)

    def make(data, count, reads):
        batches.append([now - int(each.split()[0]) for each in data])
        ref = make_batch(0, 0, data, count, number=len(batches)).ref
        deciding[now + decision_ms(now)].append(ref)
        callers[ref.digest] = [int(each.split()[1]) for each in data]
        return ref

    for now in range(until):
        mempool.on_executing(now, deciding[now])
        for ref in deciding[now] if return_ms else ():
            for caller in callers[ref.digest]:
                arriving[now + random.randrange(return_ms)].append(caller)
        for caller in arriving[now]:
            request = b"%d %d" % (now, caller)
            mempool.admit(now, Submission(0, request, request, 1, session=(1, caller)))
        while mempool.unbatched.count and mempool.in_flight < SLOTS and mempool.closes_at(1 << 30) in range(now + 1):
            mempool.close_batch(now, 1 << 30, make)
    return batches


@pytest.mark.parametrize("decision_ms", [1, 300])
@pytest.mark.parametrize("callers", [1, 2])
def test_one_or_two_callers_never_wait(callers, decision_ms):
    assert max(map(max, waits(range(callers), lambda now: decision_ms, until=1_000, return_ms=3))) == 0


@pytest.mark.parametrize("decision_ms", [10, 30])
def test_most_of_many_callers_share_each_batch(decision_ms):
    batches = waits(range(60), lambda now: decision_ms, until=1_000, return_ms=15)
    assert min(map(len, batches[-10:])) >= 52
    assert max(map(max, batches)) <= MAX_GATHER_MS


@pytest.mark.parametrize("decision_ms", [200, 400, 900])
def test_on_long_links_a_request_waits_for_a_fraction_of_a_decision(decision_ms):
    batches = waits(Random(2).sample(range(10_000), 200), lambda now: decision_ms, until=10_000)
    assert max(map(max, batches[2 * SLOTS :])) <= decision_ms / 4


def test_batches_do_not_keep_growing_if_requests_arrive_at_a_fixed_rate():
    assert mean(map(mean, waits([*range(500)] * 3, lambda now: 2, until=500)[-10:])) <= 4


def test_a_lone_caller_waits_at_most_once_after_a_burst():
    _, first, *later = waits([0] * 100 + [10, 70, 80], lambda now: 5, until=100)
    assert first[0] <= MAX_GATHER_MS
    assert later == [[0], [0]]


def test_a_burst_has_no_effect_after_a_pause():
    assert waits([0] * 100 + [70], lambda now: 5, until=100)[1:] == [[0]]


def test_an_outage_delays_later_requests_by_at_most_one_decision():
    batches = waits([0, *range(6_000, 6_020)], lambda now: 5 if now else 6_000, until=6_100)
    assert sum(map(len, batches)) == 21
    assert max(map(max, batches)) <= 20
