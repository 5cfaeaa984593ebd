"""No query stalls consensus, and callers learn when they time out behind application code."""

import json
import sys
import threading
import time
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import anyio
import anyio.to_thread
import msgspec
import pytest

from bftkit import (
    Client,
    NotReady,
    OutcomeUnknown,
    Rejected,
    Replicated,
    SigningKey,
    Table,
    command,
    encode_call,
    query,
    sign_transaction,
)
from bftkit.app.execution.user_code import INTERRUPTED, CommandRunner
from bftkit.app.typed.machine import TypedMachine
from bftkit.cli.main import run
from bftkit.errors import ActivityCode
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.node.cluster import Cluster
from bftkit.node.health import slow_code
from bftkit.protocol.state.rows import RunningQuery
from bftkit.web.problems import problem_of
from tests.host.network.loopback_net import loopback_net
from tests.integration.process_cluster import ProcessCluster

pytestmark = pytest.mark.anyio

PATIENT_S = 120
BEGUN, RELEASED = threading.Event(), threading.Event()
SMALL_WINDOW = LimitsSection(checkpoint_interval=8)
SLOW = ActivityCode.SLOW_APPLICATION


class Runaway(Replicated):
    rows: Table[int, list[int]]
    field: int = 0

    @command
    def add(self, key: int) -> int:
        self.rows[key] = [*self.rows.get(key, ()), 1]
        return len(self.rows[key])

    @command
    def hold(self) -> None:
        self.blocked()

    @query
    def count(self, key: int) -> int:
        return len(self.rows.get(key, ()))

    @query
    def blocked(self) -> None:
        BEGUN.set()
        RELEASED.wait(PATIENT_S)

    @query
    def spin(self) -> None:
        BEGUN.set()
        while not RELEASED.is_set():
            self.rows.get(0, [])[:] = [2, 2]

    @query
    def doze(self) -> None:
        """Loop without taking the GIL from the other members in this process."""
        BEGUN.set()
        while not RELEASED.is_set() and not self.field:
            time.sleep(0.005)

    @query
    def scan(self) -> None:
        """Loop without executing any of the application's code."""
        BEGUN.set()
        sum(map(sum, map({False: self.rows}.get, iter(RELEASED.is_set, True))))

    @query
    def swallow(self) -> None:
        with suppress(BaseException):
            self.spin()


class Checked(Runaway):
    @command(open_to_all=True)
    def guarded(self) -> None:
        self.rows.clear()

    @guarded.check
    def never_ends(self) -> None:
        self.spin()


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def _events():
    BEGUN.clear()
    RELEASED.clear()
    yield
    RELEASED.set()


async def until(condition):
    with anyio.fail_after(PATIENT_S):
        while not condition():
            await anyio.sleep(0.01)


async def fails_as_slow(call, kind=NotReady):
    with pytest.raises(kind) as raised:
        await call
    assert raised.value.activity.code is SLOW
    assert problem_of(raised.value).document()["activity"] == "slow_application"


def with_timeout(seconds):
    return lambda parts: msgspec.structs.replace(parts, query_timeout_s=seconds)


@asynccontextmanager
async def runaway_net(directory, engine, replicas, timeout_s=10 * PATIENT_S, **more):
    machines = dict.fromkeys((f"n{number}" for number in range(replicas)), Runaway)
    async with (
        loopback_net(directory, engine, replicas, machines=machines, **more) as net,
        Client.open(net.directory, open_timeout_s=PATIENT_S) as client,
    ):
        for node in net.nodes.values():
            node.runtime.slow_code._timeout_ms = 1_000 * timeout_s
            await node.ready()
        await client.within(PATIENT_S).call(Runaway.add, 0)
        try:
            yield net, client
        finally:
            RELEASED.set()


def interrupted(method, attempts):
    """Run a query in a thread and interrupt it; return its result, and whether it ended before it was released."""
    machine, results = TypedMachine(Runaway()), []
    runner, add = CommandRunner(machine), encode_call(Runaway.add, 0)
    machine.apply(add)
    BEGUN.clear()
    RELEASED.clear()

    def query_and_command():
        results.extend((runner.query(encode_call(method), 0), machine.apply(add)))

    (thread := threading.Thread(target=query_and_command)).start()
    assert BEGUN.wait(PATIENT_S)
    machine.rows.interrupt(runner.running_query)
    for _ in range(attempts):
        thread.join(0.001)
        if has_ended := not thread.is_alive():
            break
    RELEASED.set()
    thread.join()
    assert msgspec.msgpack.decode(results[1]) == 2
    return results[0], has_ended


@pytest.mark.parametrize("method", [Runaway.spin, Runaway.scan, Runaway.doze, Runaway.swallow])
def test_an_interrupted_query_has_no_answer_and_leaves_no_trace(method):
    assert interrupted(method, 60_000) == (INTERRUPTED, True)


def test_a_query_is_interrupted_only_where_it_accesses_the_state():
    assert interrupted(Runaway.blocked, 20) == (INTERRUPTED, False)


def durations_ms(count, *, has_backlog, is_window_filling=False):
    """Return how long each of several consecutive endless queries runs before it is overdue."""
    runner, took_ms = CommandRunner(machine := TypedMachine(Runaway())), []
    loop = SimpleNamespace(executor=SimpleNamespace(runner=runner, application=machine, height=0))
    monitor = slow_code.SlowCodeMonitor(loop, None, 5, lambda: None, lambda: is_window_filling)
    for _ in range(count):
        runner.running_query, loop.has_backlog = RunningQuery(), has_backlog
        took_ms.append(next(ms for ms in range(0, 60_000, 100) if monitor.sample() or monitor.overdue))
        runner.running_query, loop.has_backlog = None, False
        monitor.sample()
        assert not runner.pauses_queries
    monitor._favor_event_loop(is_needed=False)
    return took_ms


def test_queries_get_the_full_deadline_unless_they_keep_holding_up_commands():
    assert durations_ms(3, has_backlog=False) == [5_000] * 3
    first, *later = durations_ms(20, has_backlog=True)
    assert (first, max(later)) == (5_000, 200)
    assert durations_ms(1, has_backlog=True, is_window_filling=True) == [200]


@pytest.mark.parametrize(("progress", "expected_ms"), [(0, 200), (1, 5_000)])
def test_floods_of_short_queries_lose_the_full_deadline_if_no_command_runs_between_them(progress, expected_ms):
    runner = CommandRunner(machine := TypedMachine(Runaway()))
    loop = SimpleNamespace(executor=SimpleNamespace(runner=runner, application=machine, height=0))
    monitor = slow_code.SlowCodeMonitor(loop, None, 5, lambda: None)
    for _ in range(10):
        took_ms = -100
        while not runner.pauses_queries:
            runner.running_query, loop.has_backlog, took_ms = RunningQuery(), True, took_ms + 100
            loop.executor.height += progress
            monitor.sample()
        runner.running_query, loop.has_backlog = None, False
        monitor.sample()
    monitor._favor_event_loop(is_needed=False)
    assert took_ms == expected_ms


def test_a_slow_command_after_a_slow_query_is_not_blamed_on_queries():
    runner, notices = CommandRunner(machine := TypedMachine(Runaway())), []
    loop = SimpleNamespace(executor=SimpleNamespace(runner=runner, application=machine, height=0), has_backlog=False)
    monitor = slow_code.SlowCodeMonitor(loop, SimpleNamespace(announce=notices.append), 5, lambda: None)
    for running in (RunningQuery(), None), (None, (1, [])), (None, None):
        runner.running_query, runner._progress = running
        for _ in range(10):
            monitor.sample()
    assert notices == [slow_code.slow_notice(text) for text in (slow_code.SLOW_QUERY, slow_code.SLOW_COMMAND, "")]


@pytest.mark.parametrize("anyio_backend", ["asyncio", "trio"])
async def test_endless_queries_and_checks_end_at_the_deadline():
    async with Cluster.in_memory(1, Checked, engine="raft", adapt=with_timeout(0.2)) as cluster:
        (node,) = cluster.nodes
        await fails_as_slow(node.query(encode_call(Runaway.spin), timeout=PATIENT_S, stale_ok=True))
        assert "interrupted" in str(await outcome_of(node.within(PATIENT_S).call(Runaway.spin)))
        await until(lambda: not node.runtime.apply_loop.executor.runner.pauses_queries)
        transaction = sign_transaction(SigningKey.generate(), cluster.cluster_id, Checked.guarded, {})
        assert "interrupted" in str(await outcome_of(node.within(PATIENT_S).relay(Checked.guarded, transaction)))


async def outcome_of(call):
    try:
        return await call
    except (NotReady, Rejected) as error:
        return error


async def test_an_endless_query_holds_neither_an_earlier_answer_nor_the_shutdown(monkeypatch):
    monkeypatch.setattr("bftkit.node.frontend.local_reads.CALL_S", PATIENT_S)
    usual_s = sys.getswitchinterval()
    async with Cluster.in_memory(1, Runaway, engine="raft", adapt=with_timeout(10 * PATIENT_S)) as cluster:
        outcomes = []
        for call in encode_call(Runaway.count, 0), encode_call(Runaway.spin):
            cluster.nodes[0].runtime.reads.read(call, outcomes.append)
        await until(lambda: outcomes and BEGUN.is_set())
        assert [each.refusal for each in outcomes] == [None]
        await until(lambda: sys.getswitchinterval() < 0.001)  # or the query would slow down every vote
    assert sys.getswitchinterval() == pytest.approx(usual_s, abs=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["direct", "ordered"])
@pytest.mark.parametrize(("engine", "timeout"), [("raft", "election_timeout_ms"), ("pbft", "view_timeout_ms")])
async def test_voting_continues_beyond_the_window_during_endless_queries(tmp_path, engine, timeout, route):
    async with runaway_net(tmp_path, engine, 4, options={timeout: 4_000}, limits=SMALL_WINDOW) as (net, client):
        replicas = [node.runtime.replica for node in net.nodes.values()]
        views, call = [each.status().view for each in replicas], encode_call(Runaway.doze)
        end = replicas[0].commits.position + replicas[0].settings.window + 1
        async with anyio.create_task_group() as tasks:
            if route == "ordered":
                tasks.start_soon(fails_as_slow, client._runtime._reads.read(call, PATIENT_S))
            for node in net.nodes.values() if route == "direct" else ():
                tasks.start_soon(fails_as_slow, node.query(call, timeout=PATIENT_S))
            await net.until_all(lambda node: node.runtime.apply_loop.executor.runner.running_query)
            while (position := replicas[0].commits.position) < end:
                tasks.start_soon(client.within(PATIENT_S).call, Runaway.add, position)
                await until(lambda before=position: replicas[0].commits.position > before)
        assert [each.status().view for each in replicas] == views


async def test_many_ordered_reads_delay_a_command_for_one_deadline_only(tmp_path):
    async with runaway_net(tmp_path, "raft", 1, timeout_s=0.3) as (_, client), anyio.create_task_group() as tasks:
        for _ in range(500):
            tasks.start_soon(outcome_of, client._runtime._reads.read(encode_call(Runaway.spin), PATIENT_S))
        await until(BEGUN.is_set)
        assert await client.within(PATIENT_S).call(Runaway.add, 0) == 2
        tasks.cancel_scope.cancel()


@pytest.mark.parametrize(("engine", "replicas", "slow"), [("raft", 1, Runaway.blocked), ("pbft", 4, Runaway.hold)])
@pytest.mark.quick("raft-1-blocked")
async def test_callers_that_time_out_behind_slow_code_are_told_so(tmp_path, engine, replicas, slow):
    async with runaway_net(tmp_path, engine, replicas) as (net, client), anyio.create_task_group() as tasks:
        node = net.nodes["n0"]
        await node.within(PATIENT_S).call(Runaway.add, 0)
        tasks.start_soon(client.within(PATIENT_S).call, slow)
        try:
            await until(lambda: BEGUN.is_set() and client._runtime.slow_code() and node.runtime.slow_code.activity())
            for caller in client, node:
                await fails_as_slow(caller.submit(encode_call(Runaway.add, 0), timeout=0.02), OutcomeUnknown)
                for stale_ok in False, True:
                    await fails_as_slow(caller.query(encode_call(Runaway.count, 0), timeout=0.02, stale_ok=stale_ok))
        finally:
            RELEASED.set()
        await until(lambda: client._runtime.slow_code() is None)


async def test_one_byzantine_member_cannot_blame_the_application(tmp_path):
    async with runaway_net(tmp_path, "pbft", 4) as (_, client):
        await until(
            lambda: not any(client._runtime._replicas.slow.values()) and len(client._runtime._replicas.connected) == 4
        )
        for member in range(2):
            assert client._runtime.slow_code() is None
            client._runtime.on_answer(member, slow_code.slow_notice(("a lie", "slow")[member]))
        assert client._runtime.slow_code().code is SLOW
        assert "a lie" not in client._runtime.slow_code().text


@pytest.mark.slow
@pytest.mark.processes
async def test_callers_are_told_about_a_command_that_blocks_the_event_loop(tmp_path, capsys):
    with ProcessCluster(tmp_path, replicas=1, engine="raft", application=f"{__name__}:Runaway") as cluster:
        async with Client.open(cluster.directory, open_timeout_s=PATIENT_S) as client:
            for _ in range(50):  # quick commands move execution to the event loop
                await client.within(PATIENT_S).call(Runaway.add, 0)
            with pytest.raises(OutcomeUnknown) as raised:
                await client.within(0.01).call(Runaway.hold)
            await until(client._runtime.slow_code)
            await fails_as_slow(client.resubmit(raised.value.command_id, timeout=0.01), OutcomeUnknown)
        line, error = ["call", "--cluster", str(cluster.directory), "--timeout", "2", "--json", "add", "0"], {}
        with anyio.fail_after(PATIENT_S / 2):
            while error.get("activity") != "slow_application":  # the node accepts no connection at first
                assert await anyio.to_thread.run_sync(run, line) == 3
                error = json.loads(capsys.readouterr().out)
