"""The calls that a user's class generates for a benchmark."""

from collections import Counter

import msgspec
import pytest

from bftkit.bench.load.workload import OwnClass, SampledLoad

pytestmark = pytest.mark.anyio


class Recorder:
    def __init__(self):
        self.calls = []

    async def submit(self, command):
        self.calls.append(("submit", *msgspec.msgpack.decode(command)))

    async def query(self, request):
        self.calls.append(("query", *msgspec.msgpack.decode(request)))


async def calls_of(queries):
    load, target = SampledLoad(OwnClass("tests.bench.load.classes:Shop", queries)), Recorder()
    for _ in range(1000):
        await load.execute(target)
    return target.calls


async def test_commands_come_from_the_sampler_and_are_the_same_in_each_run():
    assert set(calls := await calls_of(0)) == {("submit", "buy", pieces) for pieces in range(3)}
    assert calls == await calls_of(0)


async def test_queries_get_their_share_and_small_random_arguments():
    calls = await calls_of(25)
    assert Counter(call[:2] for call in calls) == pytest.approx(
        {("query", "quote"): 250, ("submit", "buy"): 750}, abs=50
    )
    assert {call[2] for call in calls if call[0] == "query"} == set(range(1, 21))
