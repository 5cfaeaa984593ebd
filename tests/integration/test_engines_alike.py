"""What a program can observe is the same with every engine, and across a swap: results, errors, events, executions."""

import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import msgspec
import pytest

from bftkit import Client, CommandFailed, Committed, Node, Rejected, Replicated, Table, command, query
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.operator import Operator
from bftkit.client import admin_queries, equal_answers, ordered_reads
from bftkit.client.reconfigure import SwapRequest
from bftkit.client.retry_policy import SessionPolicy
from bftkit.replication.member import reads
from tests.host.network.loopback_net import LoopbackNet, loopback_net

pytestmark = [pytest.mark.anyio, pytest.mark.network]

PATIENT_S = 120
RUNS = Counter[tuple[str, int]]()
"""How often each command and query has run on each member's object."""
GATE = threading.Event()


class Shop(Replicated):
    stock: Table[str, int]
    jobs: Table[int, str]

    @command
    def add(self, name: str, count: int) -> int:
        RUNS[f"add {name}", id(self)] += 1
        self.stock[name] = self.stock.get(name, 0) + count
        if count < 0:
            raise Rejected("a count is positive")
        return self.stock[name] // (count != 0)

    @command
    def offer(self, number: int, job: str) -> None:
        self.jobs[number] = job

    @command
    def take(self) -> str:
        return self.jobs.pop(next(iter(self.jobs)))

    @query
    def count(self, name: str) -> int:
        RUNS[f"count {name}", id(self)] += 1
        return self.stock[name]

    @query
    def report(self) -> int:
        RUNS["report", id(self)] += 1
        GATE.wait(PATIENT_S)
        return len(self.stock)

    @query
    def own_number(self) -> int:
        """Differ between the members at first, as an answer does while commands change it."""
        RUNS["own number", id(self)] += 1
        return id(self) if RUNS["own number", id(self)] == 1 else 0

    @query
    def text(self, length: int) -> str:
        return "x" * length


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A slow machine must not look like a silent member."""
    RUNS.clear()
    GATE.clear()
    monkeypatch.setattr(admin_queries, "NEXT_REPLICA_S", PATIENT_S)
    monkeypatch.setattr(equal_answers, "AGREEING_MS", 1_000 * PATIENT_S)
    monkeypatch.setattr(reads, "ORDER_AFTER_MS", 1_000 * PATIENT_S)
    # Nor like a lost request: each copy of a command, or of the opening of a session, would get a height.
    fitting = SessionPolicy.fitting
    never = dict.fromkeys(("retry_after_ms", "open_retry_ms", "confirm_after_ms"), 1_000 * PATIENT_S)
    monkeypatch.setattr(SessionPolicy, "fitting", lambda *both: msgspec.structs.replace(fitting(*both), **never))
    # But every ordered read is retransmitted, several times.
    monkeypatch.setattr(ordered_reads, "RETRY_MS", 1)


def runs(what: str) -> list[int]:
    return sorted(count for (name, _), count in RUNS.items() if name == what)


async def until(condition: Callable[[], object]) -> None:
    with anyio.fail_after(PATIENT_S):
        while not condition():
            await anyio.sleep(0.005)


async def settled(net: LoopbackNet) -> int:
    """Wait until all members have executed the same; return that height."""
    nodes = [node.runtime for node in net.nodes.values()]
    await until(
        lambda: (
            len({each for one in nodes for each in (one.replica.commits.height, one.apply_loop.executor.height)}) == 1
        )
    )
    return nodes[0].replica.commits.height


async def results_and_errors(caller: Any, name: str) -> None:
    assert [await caller.call(Shop.add, name, count) for count in (2, 3)] == [2, 5]
    with pytest.raises(Rejected, match="a count is positive"):
        await caller.call(Shop.add, name, -1)
    with pytest.raises(CommandFailed, match="ZeroDivisionError"):
        await caller.call(Shop.add, name, 0)
    with pytest.raises(CommandFailed, match="KeyError"):
        await caller.call(Shop.count, "nothing")
    assert await caller.call(Shop.count, name) == 5


async def events_of_reads(net: LoopbackNet, caller: Any, name: str) -> None:
    """A program that reads at each event sees one event for one change."""
    height = await settled(net)
    # The executor's thread is ahead of the events. An answer of that member comes behind those of earlier commands.
    await net.nodes["n1"].within(PATIENT_S).call(Shop.count, name)
    events = net.nodes["n1"].events()
    for _ in range(3):
        assert await caller.call(Shop.count, name) == 5
    await caller.call(Shop.add, name, 1)
    async for event in events:
        if isinstance(event, Committed):
            assert event == Committed(height + 1, 1)
            break
    assert await caller.call(Shop.count, name) == 6
    assert await settled(net) == height + 1


async def executions(net: LoopbackNet, client: Client, engine: str) -> None:
    """A read runs once in all with Raft, and otherwise at most twice on each member; a slow one too."""
    height = await settled(net)
    RUNS.clear()
    GATE.clear()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(client.within(PATIENT_S).call, Shop.report)
        await until(lambda: runs("report"))
        await anyio.sleep(0.3)
        GATE.set()
    await client.within(PATIENT_S).call(Shop.own_number)
    await settled(net)
    for what in ("report", "own number"):
        assert runs(what) == [1] if engine == "raft" else max(runs(what)) <= 2
    assert await settled(net) == height


@asynccontextmanager
async def shop(directory: Path, engine: str) -> AsyncIterator[tuple[LoopbackNet, Client]]:
    machines: dict[str, Any] = dict.fromkeys(("n0", "n1", "n2", "n3"), Shop)
    async with loopback_net(directory, engine, machines=machines) as net:
        with anyio.fail_after(PATIENT_S):
            for node in net.nodes.values():
                await node.ready()
        async with Client.open(net.directory, open_timeout_s=PATIENT_S) as client:
            yield net, client


async def observe(net: LoopbackNet, client: Client, engine: str) -> None:
    node: Node = net.nodes["n2"]
    await until(lambda: (client._runtime._epochs.quorum.weak == 1) == (engine == "raft"))
    for who, caller in (("client", client), ("node", node)):
        name = f"{engine} {who}"
        await results_and_errors(caller.within(PATIENT_S), name)
        await events_of_reads(net, caller.within(PATIENT_S), name)
        assert runs(f"add {name}") == [5] * 4, "each command runs once on each member"
    await executions(net, client, engine)


@pytest.mark.parametrize("engines", [("raft", "pbft"), ("pbft", "hotstuff"), ("hotstuff", "raft")], ids="-".join)
@pytest.mark.quick("raft-pbft")
async def test_a_program_observes_the_same_before_and_after_a_swap(tmp_path, engines):
    async with shop(tmp_path, engines[0]) as (net, client):
        await observe(net, client, engines[0])
        async with Operator.open(net.directory) as operator:
            assert (await operator.swap(SwapRequest(engine=engines[1], allow_downgrade=True))).live
        await until(lambda: all(node.runtime.settings.epoch for node in net.nodes.values()))
        await observe(net, client, engines[1])


async def test_no_read_runs_at_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(ordered_reads, "RETRY_MS", 1_000 * PATIENT_S)
    async with shop(tmp_path, "pbft") as (net, client):
        await client.within(PATIENT_S).call(Shop.add, "a", 1)
        await client.within(PATIENT_S).call(Shop.own_number)
        # The answer speaks for f + 1 members. One that decides the read before it has the batch never runs it.
        assert runs("own number").count(2) >= 2
        # No command may follow: a state that is past the read would not run it anyway.
        await until(lambda: len({node.runtime.replica.commits.next_position for node in net.nodes.values()}) == 1)
        for name in list(net.nodes):
            await net.stop(name)
        RUNS.clear()
        for name in net.names:
            await net.start(name)
        await net.nodes["n3"].within(PATIENT_S).call(Shop.add, "a", 1)
        await settled(net)
        assert runs("own number") == []


async def test_a_row_of_a_cluster_without_any_height_can_be_proved(tmp_path):
    machines: dict[str, Any] = {"n0": Shop}
    async with (
        loopback_net(tmp_path, "raft", 1, machines=machines) as net,
        Client.open(net.directory, sessions=0) as client,
    ):
        proof = await client.prove(Shop.stock, "a", timeout=PATIENT_S)
        assert proof.verify(net.directory / "genesis.toml") is None


async def test_a_cluster_without_any_height_can_be_saved(tmp_path):
    async with loopback_net(tmp_path, "raft", 1) as net:
        assert (await save_backup(net.directory, tmp_path / "backup")).is_complete
