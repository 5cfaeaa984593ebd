"""The agreed time costs a group nothing while it is idle and has no timers."""

from collections import Counter

import pytest

from bftkit.testing import Profile
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World

SETTLE_US, IDLE_US = 5_000_000, 10_000_000


def idle_costs(engine: str, clock_ms: int) -> tuple[Counter[str], int]:
    """Return the messages by type and the records of a group that has executed some commands, and then has none."""
    profile = Profile(clock_ms=clock_ms, clients=1, envelopes=3)
    world, sent = World(0, profile, engine=engine, workload=Workload()), Counter[str]()
    world.start()
    world.events.run(SETTLE_US)
    assert world.clients[0].done
    assert all(bool(node.executor.last_block.header.time_ms) == bool(clock_ms) for node in world.nodes)
    records = sum(node.log.durable_index for node in world.nodes)
    world.watchers.messages.append(lambda sender, receiver, message: sent.update([type(message).__name__]))
    world.events.run(SETTLE_US + IDLE_US)
    return sent, sum(node.log.durable_index for node in world.nodes) - records


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
def test_it_writes_nothing_and_sends_what_it_would_without_a_time(engine):
    (sent, records), (usual, _) = idle_costs(engine, 250), idle_costs(engine, 0)
    assert records == 0
    # The two runs may begin at different points between two heartbeats.
    assert sent.keys() == usual.keys()
    assert all(abs(sent[name] - usual[name]) <= 6 for name in sent), (sent, usual)
