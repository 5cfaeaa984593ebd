"""Members that an unbounded recursion has split name the command, and continue once they skip it."""

import re
from contextlib import suppress

import msgspec
import pytest

from bftkit import Cluster, CommandFailed, NotReady, OutcomeUnknown, command
from bftkit.batteries.counter import Counter
from bftkit.core.epoch import Limits
from bftkit.core.skip import parse_entry
from tests.node.state.clusters import INTERVAL, NO_SNAPSHOTS, PATIENCE_S, until

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)]


def descend(levels: int) -> int:
    return descend(levels - 1) if levels else 1


def diver(handicap: int) -> Counter:
    """Return a counter of dives. The `handicap` stands for the frames that only some interpreters count."""

    class Diver(Counter, name="Counter"):
        @command
        def add(self, number: int) -> int:
            return super().add(descend(number + handicap))

    return Diver()


@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
@pytest.mark.quick("*pbft*")
async def test_the_log_names_the_entries_whose_skipping_ends_the_split(engine, caplog):
    handicaps, limits = [0, 400] * 4, Limits(checkpoint_interval=INTERVAL)
    cluster = Cluster.in_memory(4, lambda: diver(handicaps.pop()), engine=engine, limits=limits)
    cluster.tuning = NO_SNAPSHOTS
    async with cluster:
        for levels in (5_000, 600):  # the first failure uses up the rate limit for tracebacks
            with suppress(CommandFailed):
                await cluster.within(PATIENCE_S).call(Counter.add, levels)
        # The outcome is unknown if the call was in flight when the members noticed.
        with pytest.raises((NotReady, OutcomeUnknown), match="different states"):
            for _ in range(10 * INTERVAL):
                await cluster.within(PATIENCE_S).call(Counter.add, 0)
        await until(lambda: all(node.runtime.replica.checkpoints.divergence for node in cluster.nodes))
    named = re.findall(r'RecursionError at "(.*?)"', caplog.text)
    skip = frozenset(map(parse_entry, ",".join(named).split(",")))
    cluster.adapt = lambda parts: msgspec.structs.replace(parts, skip=skip)
    async with cluster:
        dives = [await node.within(PATIENCE_S).call(Counter.add, 0) for node in cluster.nodes * INTERVAL]
        assert dives == list(range(dives[0], dives[-1] + 1))
