"""Members whose states all differ: they take no commands, say why, and continue with a corrected program."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from typing import TypeVar

import anyio
import msgspec
import pytest

from bftkit.admin import swap_engine
from bftkit.app.typed.procedures import command, query
from bftkit.app.typed.replicated import Replicated
from bftkit.client.client import Client
from bftkit.client.status.causes import diagnose
from bftkit.core.epoch import Limits
from bftkit.errors import NotReady, OutcomeUnknown, Rejected, StateDiverged
from bftkit.host.config.loader import LimitsSection
from bftkit.node.cluster import Cluster
from bftkit.node.events import NodeEvent, StateCertified, StatesDiffer
from bftkit.node.node import Node
from bftkit.replication.replica.settings import ReplicaTuning
from tests.host.network.loopback_net import loopback_net

pytestmark = pytest.mark.anyio

ADVICE = "the members have different states at height .* run `bftkit check-app MODULE:CLASS`"
INTERVAL = 4

Event = TypeVar("Event")

readings = count()


class Clock(Replicated):
    """Stores the time of its own machine."""

    time: int = 0

    @command
    def tick(self) -> None:
        self.time = next(readings)

    @query
    def now(self) -> int:
        return self.time


class Mended(Clock):
    """Counts the commands instead."""

    @command
    def tick(self) -> None:
        self.time += 1


async def call_until_refused(node: Node) -> None:
    """Call commands until the node refuses one; it must do so long before the engine's window is full."""
    with pytest.raises(NotReady, match=ADVICE):
        for _ in range(10 * INTERVAL):
            await node.within(60).call(Clock.tick)


async def first(events: AsyncIterator[NodeEvent], kind: type[Event]) -> Event:
    """Return the next event of a kind."""
    with anyio.fail_after(60):
        async for event in events:
            if isinstance(event, kind):
                return event
    raise AssertionError(f"there was no {kind.__name__}")


def group(machine: list[type[Clock]], engine: str, interval: int = INTERVAL) -> Cluster:
    """Return four nodes with the state machine that stands in the list when they start."""
    cluster = Cluster.in_memory(4, lambda: machine[0](), engine=engine, limits=Limits(checkpoint_interval=interval))
    cluster.tuning = ReplicaTuning(progress_ms=20, sync_grace_ms=20, fetch_retry_ms=20)
    return cluster


def mend(cluster: Cluster, machine: list[type[Clock]]) -> None:
    """Let nodes start with the corrected program, which gives other results for the log than the wrong one."""
    machine[0] = Mended
    cluster.adapt = lambda parts: msgspec.structs.replace(parts, accept_other_results=True)


@pytest.mark.parametrize(
    ("anyio_backend", "engine"),
    [("asyncio", "pbft"), ("asyncio", "raft"), ("asyncio", "hotstuff"), ("trio", "pbft")],
    indirect=["anyio_backend"],
)
@pytest.mark.quick("pbft")
async def test_members_with_different_states_say_so_until_the_program_is_corrected(engine, caplog):
    machine = [Clock]
    async with group(machine, engine) as cluster:
        events = [node.events() for node in cluster.nodes]
        await call_until_refused(cluster.nodes[0])
        for listener in events:
            assert (await first(listener, StatesDiffer)).height in range(1, 3 * INTERVAL)
        assert {record.levelname for record in caplog.records if "different states" in record.message} == {"ERROR"}
        for node in cluster.nodes:
            assert (await node.status()).waiting_for.startswith("an operator: the members have different states")
            with pytest.raises(NotReady, match=ADVICE):
                await node.call(Clock.now)
        diagnosis = diagnose([await node.status() for node in cluster.nodes])
        assert not diagnosis.can_decide
        assert diagnosis.summary.partition(" (")[0].endswith("state machine is not deterministic: see check-app")
        with pytest.raises(Rejected, match=ADVICE):
            await swap_engine(cluster.nodes[0], "hotstuff" if engine == "pbft" else "pbft")

        mend(cluster, machine)
        for name in ("n0", "n1", "n2", "n3"):
            await cluster.stop(name)
        for name in ("n0", "n1", "n2", "n3"):
            await cluster.start(name)
        certified = cluster.nodes[3].events()
        for _ in range(2 * INTERVAL):
            await cluster.nodes[0].within(60).call(Clock.tick)
        await first(certified, StateCertified)
        assert len({await node.within(60).call(Clock.now) for node in cluster.nodes}) == 1


@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
async def test_nodes_that_restart_one_by_one_with_the_corrected_program_agree_again():
    machine = [Clock]
    async with group(machine, "pbft") as cluster:
        await call_until_refused(cluster.nodes[0])
        mend(cluster, machine)
        for name in ("n0", "n1", "n2"):
            await cluster.stop(name)
            await cluster.start(name)
        with suppress(StateDiverged):  # it freezes if the three others have certified their state by now
            await cluster.stop("n3")
        await cluster.start("n3")
        with anyio.fail_after(60):
            while any([(await node.status()).waiting_for for node in cluster.nodes]):
                await anyio.sleep(0.01)
        for node in cluster.nodes:
            await node.within(60).call(Clock.tick)


@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
async def test_different_states_at_the_end_of_an_epoch_are_reported():
    async with group([Clock], "pbft", interval=500) as cluster:
        await cluster.nodes[0].within(60).call(Clock.tick)
        events = cluster.nodes[1].events()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(swap_engine, cluster.nodes[0], "hotstuff")
            await first(events, StatesDiffer)
            tasks.cancel_scope.cancel()


@pytest.mark.network
@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
async def test_clients_outside_get_the_reason(tmp_path):
    limits = LimitsSection(checkpoint_interval=INTERVAL)
    machines = dict.fromkeys(("n0", "n1", "n2", "n3"), Clock)
    async with loopback_net(tmp_path, machines=machines, limits=limits) as net, Client.open(net.directory) as client:
        reason = ""
        with anyio.fail_after(60):
            while "different states" not in reason:
                try:
                    await client.within(1).call(Clock.tick)
                except (OutcomeUnknown, NotReady) as error:
                    reason = str(error)
        assert any("The replica is refusing commands" in line for line in (await client.admin.explain())["n1"])
