"""Measure a protocol in the simulator: link delays per request and messages per block, in virtual time.

Replicas, engines, logs and sessions are the real ones. Computation takes no virtual time and links have unlimited
bandwidth, so a run gives the same result on any machine, also for large groups and slow networks. It cannot measure
throughput.
"""

import msgspec

from bftkit.bench.results import Latency, Run
from bftkit.errors import NotReady
from bftkit.plugins import load_engine
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import settle

REQUESTS = 100
TIMEOUT_DELAYS = 50
"""A run fails after so many link delays, plus `TIMEOUT_US`, without any reply."""
TIMEOUT_US = 10_000_000
CHECK_EVERY = 8
"""Simulated events between two checks whether the client has all replies."""


class SimulatedPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What to simulate."""

    engine: str
    replicas: int
    link_ms: float = 1.0
    """Delay of a message from one machine to another, clients included; greater than 0."""
    sync_ms: float = 0.1
    """How long a disk sync takes."""
    seed: int = 0


def simulate_run(plan: SimulatedPlan) -> Run:
    """Return the figures of `REQUESTS` requests of one client, which has at most three in flight.

    `Violation` if an invariant was broken, NotReady if the group does not reply, for instance because links are slower
    than the engine's timeouts.
    """
    link_us, sync_us = round(plan.link_ms * 1000), round(plan.sync_ms * 1000)
    profile = Profile(
        name="measured", link_us=(link_us, 0), sync_us=(sync_us, 0), apply_us=(0, 0), clients=1, think_ms=0,
        envelopes=REQUESTS, checkpoint_interval=128, snapshot_positions=2048, segment_bytes=1 << 20,
    )  # fmt: skip
    spec = load_engine(plan.engine)
    world = World(plan.seed, profile, engine=spec, replicas=plan.replicas, options=spec.options_type())
    (client,) = world.clients
    world.start()
    answered = -1
    while not client.done:
        if len(client.latencies_us) == answered:
            raise NotReady(
                f"{plan.engine} does not reply over links of {plan.link_ms:g} ms: its timeouts are shorter; "
                "use a smaller --link-ms"
            )
        answered = len(client.latencies_us)
        timeout_us = TIMEOUT_US + TIMEOUT_DELAYS * (link_us + sync_us)
        world.events.run(world.events.now_us + timeout_us, lambda: client.done, CHECK_EVERY)
    latencies = sorted(client.latencies_us)
    # Before `settle`, which sends a request of its own and waits until all members are equal.
    sent, blocks = world.network.sent, world.checkers.commits
    seconds = world.events.now_us / 1e6
    settle(world)
    quantiles = {
        name: latencies[round(share * (len(latencies) - 1))] / 1000
        for name, share in (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
    }
    return Run(
        mode="simulated",
        engine=plan.engine,
        replicas=plan.replicas,
        network=f"links of {plan.link_ms:g} ms",
        payload_bytes=0,
        submit="batch",
        outstanding=3,
        seconds=seconds,
        measured_s=seconds,
        throughput_tx_s=client.acknowledged_commands / seconds,
        latency_ms=Latency(**quantiles),
        link_delays=quantiles["p50"] / plan.link_ms,
        messages_per_block=sent / blocks,
        commands_per_block=client.acknowledged_commands / blocks,
        committed=client.acknowledged_commands,
        lost=0,
        duplicated=0,
        equal_state=True,
    )


def simulate_group(plan: SimulatedPlan, group: tuple[str, int]) -> Run | str:
    """Return the figures of another engine and group size with the same plan, or the invariant that was broken.

    A violation is returned, not raised, because Dask workers return their results to the caller.
    """
    engine, replicas = group
    try:
        return simulate_run(msgspec.structs.replace(plan, engine=engine, replicas=replicas))
    except Violation as violation:
        return str(violation)
