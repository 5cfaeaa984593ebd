"""Planned stops in virtual time: each member in turn stops and returns, and no call waits for a timer."""

from itertools import combinations
from random import Random

import pytest

from bftkit.testing import Profile, World, finish
from bftkit.testing.sim.client import POLICY

SECOND_US = 1_000_000
HOUR = (("view_timeout_ms", "3600000"),)
"""Then relays and retransmissions wait for a quarter of an hour: no run gets as far."""
ENGINES = {
    "raft": ("raft", (("election_timeout_ms", "1000"), ("heartbeat_ms", "100"))),
    "pbft": ("pbft", HOUR),
    "hotstuff": ("hotstuff", HOUR),
    "hotstuff in turn": ("hotstuff", (*HOUR, ("leaders", "round_robin"))),
    "three chains in turn": ("hotstuff", (*HOUR, ("leaders", "round_robin"), ("rules", "three_chain"))),
}


def run_until(world: World, condition) -> None:
    latest_us = world.events.now_us + 5 * SECOND_US
    while not condition():
        assert world.events.now_us < latest_us
        run_for(world, 10_000)


def run_for(world: World, us: int) -> None:
    end_us = world.events.now_us + us
    world.events.after(us, lambda: None)
    world.events.run(end_us)


def roll(engine: str, seed: int) -> World:
    """Restart all members in a random order under load, each as soon as the one before it is available."""
    name, settings = ENGINES[engine]
    random = Random(seed)
    think_ms, interval = random.choice((40, 100, 300)), random.choice((8, 128))
    profile = Profile(duration_ms=10**7, clients=0, think_ms=think_ms, checks_health=True, checkpoint_interval=interval)
    world = World(seed, profile, engine=name, settings=settings)
    world.start()
    run_until(world, lambda: all(node.replica.engine.status().leader is not None for node in world.nodes))
    run_for(world, SECOND_US // 4)
    clients = [world.add_client(f"client {number}", 10**6) for number in range(2)]
    for node in random.sample(world.nodes, 4):
        run_for(world, random.randrange(100_000, 200_000))
        asked_us = world.events.now_us
        node.stop(random.choice((1_000, 100_000, 500_000)))
        incarnation = node.incarnation
        run_until(world, lambda node=node, old=incarnation: node.incarnation != old)
        assert world.events.now_us - asked_us < SECOND_US // 10, "the handover has not been given up"
        run_until(world, lambda node=node: node.alive and not node.member.health.problem)
    for client in clients:
        client.finish_soon(leaves=False)
    run_until(world, lambda: all(client.done for client in clients))
    return world


def check(engine: str, seed: int) -> None:
    world = roll(engine, seed)
    assert world.hits["planned_stops"] == 4
    assert not world.counters["sessions lost"]
    # Less than the retransmission delays of the clients and of Raft, let alone an election timeout.
    assert max(max(client.latencies_us) for client in world.clients) < 1_000 * POLICY.retry_after_ms // 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("engine", ENGINES)
def test_a_rolling_restart_waits_for_no_timer(engine, seed):
    check(engine, seed)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_many_rolling_restarts_wait_for_no_timer(engine):
    for seed in range(2, 40):
        check(engine, seed)


@pytest.mark.parametrize("stopped", range(4))
@pytest.mark.parametrize("engine", ["pbft", "hotstuff", "three chains in turn"])
@pytest.mark.quick("*-0")
def test_members_that_connect_late_while_another_one_is_stopped_wait_for_no_timer(engine, stopped):
    name, settings = ENGINES[engine]
    world = World(stopped, Profile(duration_ms=10**7, clients=0, think_ms=5), engine=name, settings=settings)
    world.start()
    run_for(world, SECOND_US // 10)
    clients = [world.add_client(f"client {number}", 10**6) for number in range(2)]
    run_for(world, SECOND_US // 20)
    world.nodes[stopped].stop(60 * SECOND_US)
    run_until(world, lambda: not world.nodes[stopped].alive)
    for one, other in combinations((member for member in range(4) if member != stopped), 2):
        world.network.cut(one, other)
        world.network.reset(one, other)
        run_for(world, SECOND_US // 20)
        world.network.heal(one, other)
        calls = [len(client.latencies_us) for client in clients]
        run_for(world, SECOND_US // 10)
        assert all(len(client.latencies_us) > before for client, before in zip(clients, calls, strict=True))


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("raft")
def test_planned_stops_are_safe_among_faults_and_feigned_ones(engine):
    profile = Profile(planned_stops=6, crashes=1, cuts=2, loss=0.02, replay=0.02, duration_ms=1_500, checks_health=True)
    liars = {} if engine == "raft" else {1: "feigning stops"}
    for seed in range(2):
        outcome = finish(World(seed, profile, engine=engine, byzantine=liars))
        assert outcome.violations == ()
        assert outcome.faults_hit["planned_stops"]
