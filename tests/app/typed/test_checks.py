"""`@name.check`: what a class may declare, and what callers see."""

from datetime import datetime
from threading import Event
from typing import Any, ClassVar, assert_type

import anyio
import anyio.to_thread
import pytest

from bftkit import Cluster, ConfigurationError, Rejected, Replicated, caller, command, encode_call, now, query
from bftkit.app.execution.context import executing
from bftkit.app.typed.machine import TypedMachine, interface_of
from bftkit.testing import Profile, simulate
from bftkit.testing.sim.workload import Sum
from tests.app.typed.purse import Purse

pytestmark = pytest.mark.anyio


class Moody(Purse):
    began: ClassVar[Event] = Event()
    may_end: ClassVar[Event] = Event()

    @command
    def act(self, how: str, *, times: int = 1) -> bytes:
        return caller()

    @act.check
    def judge(self, how: str, *, times: int = 1) -> None:
        if how == "write":
            self.money = 100
        elif how == "tell":
            raise Rejected(f"{caller().hex()} {times}")
        elif how == "time":
            raise Rejected(now().isoformat())
        elif how:
            raise {"key": KeyError, "memory": MemoryError, "exit": SystemExit}[how]

    @query
    def time(self) -> datetime:
        return now()

    @command
    def dawdle(self) -> None:
        self.began.set()
        self.may_end.wait(60)


def test_commands_and_checks_stay_typed_methods():
    purse = Purse(money=3)
    assert assert_type(purse.pay(1), int) == 2
    assert assert_type(Purse.pay(purse, amount=1), int) == 1
    with pytest.raises(Rejected, match="there are only 1"):
        purse.affordable(2)


def _other_name(self: Any, total: int) -> None: ...
def _other_type(self: Any, amount: str) -> None: ...
def _other_kind(self: Any, *, amount: int) -> None: ...
def _too_few(self: Any) -> None: ...
async def _asynchronous(self: Any, amount: int) -> None: ...
def _with_result(self: Any, amount: int) -> bool:
    return False


@pytest.mark.parametrize(
    ("check", "problem"),
    [
        *((each, "must have the parameters of pay") for each in (_other_name, _other_type, _other_kind, _too_few)),
        (_asynchronous, "not a coroutine"),
        (_with_result, "must return None"),
    ],
)
def test_a_check_that_does_not_fit_its_command_is_refused(check, problem):
    with pytest.raises(ConfigurationError, match=problem):
        interface_of(type("Wrong", (Purse,), {"wrong": Purse.pay.check(check)}))


def test_a_check_cannot_take_the_name_of_its_command():
    def pay(self: Any, amount: int) -> None: ...

    with pytest.raises(ConfigurationError, match="a check must not have the same name as its command"):
        interface_of(type("Wrong", (Purse,), {"pay": Purse.pay.check(pay)}))


def test_a_subclass_adds_checks_and_leaves_its_base_alone():
    class Thrifty(Purse):
        @Purse.pay.check
        def small(self, amount: int) -> None:
            if amount > 5:
                raise Rejected("too much")

    with executing(b"key"):
        TypedMachine(Purse(money=9)).check_state(encode_call(Purse.pay, 6))
        for amount, reason in ((6, "too much"), (10, "there are only 9")):
            with pytest.raises(Rejected, match=reason):
                TypedMachine(Thrifty(money=9)).check_state(encode_call(Purse.pay, amount))


def test_a_check_cannot_change_the_state():
    with executing(b"key"), pytest.raises(RuntimeError, match="read-only"):
        TypedMachine(Moody()).check_state(encode_call(Moody.act, "write"))


def test_a_command_of_a_later_version_is_not_checked():
    class Later(Replicated):
        @command(since=2)
        def new(self) -> None: ...

        @new.check
        def never(self) -> None:
            raise Rejected("never")

    check, call = TypedMachine(Later()).check_state, encode_call(Later.new)
    with executing(b"key", 1):
        check(call)
    with executing(b"key", 2), pytest.raises(Rejected, match="never"):
        check(call)


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_a_check_refuses_by_the_state_that_the_caller_has_seen(engine):
    async with Cluster.in_memory(4, Purse, engine=engine) as cluster:
        for turn in range(4):
            await cluster.nodes[turn].call(Purse.earn, 5)
            assert assert_type(await cluster.nodes[turn - 1].call(Purse.pay, 5), int) == 0
            with pytest.raises(Rejected, match="there are only 0"):
                await cluster.nodes[turn - 1].call(Purse.pay, 5)


async def test_a_refusal_concerns_one_of_the_calls_that_travel_together():
    outcomes: dict[int, Any] = {}

    async def pay(amount: int) -> None:
        try:
            outcomes[amount] = await cluster.call(Purse.pay, amount)
        except Rejected as refusal:
            outcomes[amount] = refusal

    async with Cluster.in_memory(4, Purse) as cluster:
        await cluster.call(Purse.earn, 10)
        async with anyio.create_task_group() as tasks:
            for amount in (1, 50, 2):
                tasks.start_soon(pay, amount)
        assert [amount for amount, outcome in outcomes.items() if isinstance(outcome, Rejected)] == [50]
        assert await cluster.call(Purse.left) == 7


async def test_a_check_has_the_caller_and_its_exceptions_refuse_the_call_alone(caplog):
    async with Cluster.in_memory(4, Moody) as cluster:
        key = await cluster.call(Moody.act, "")
        with pytest.raises(Rejected, match=f"{key.hex()} 3"):
            await cluster.call(Moody.act, "tell", times=3)
        for how, kind in (("key", "KeyError"), ("memory", "MemoryError"), ("exit", "SystemExit")):
            with pytest.raises(Rejected, match=f"its check raised {kind}"):
                await cluster.call(Moody.act, how)
            assert f"a check raised {kind}" in caplog.text
        with pytest.raises(Rejected, match="Moody has no such command"):
            await cluster.submit(b"garbage")
        assert await cluster.call(Purse.earn, 1) == 1


async def test_a_check_has_the_time_of_the_last_block():
    async with Cluster.in_memory(1, Moody, engine="raft") as cluster:
        await cluster.call(Purse.earn, 1)
        with pytest.raises(Rejected) as refusal:
            await cluster.call(Moody.act, "time")
        assert datetime.fromisoformat(refusal.value.reason) == await cluster.call(Moody.time)


async def test_the_event_loop_goes_on_while_a_check_waits_for_a_slow_command():
    Moody.began.clear()
    Moody.may_end.clear()
    async with Cluster.in_memory(1, Moody, engine="raft") as cluster, anyio.create_task_group() as tasks:
        counters = cluster.nodes[0].runtime.member.counters
        tasks.start_soon(cluster.within(60).call, Moody.dawdle)
        await anyio.to_thread.run_sync(Moody.began.wait)
        before, height = counters.requests, cluster.nodes[0].runtime.apply_loop.executor.height
        tasks.start_soon(cluster.within(60).call, Purse.pay, 0)
        while counters.requests == before:
            await anyio.wait_all_tasks_blocked()
        await anyio.wait_all_tasks_blocked()
        assert cluster.nodes[0].runtime.apply_loop.executor.height == height
        Moody.may_end.set()


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("hotstuff")
def test_no_refused_command_runs_in_simulated_clusters_with_faults(engine):
    outcomes = [simulate(Purse, seed=seed, engine=engine) for seed in range(4)]
    assert [outcome.violations for outcome in outcomes] == [()] * 4
    assert any(name.startswith("refused: there are only") for outcome in outcomes for name in outcome.counters)


class SmallSum(Sum):
    def check_state(self, command: bytes) -> None:
        if self.total + int(command) > 9:
            raise Rejected(f"the sum is {self.total}, says a check with a caller of {len(caller())} bytes")


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_state_machine_of_bytes_checks_by_its_state_too():
    async with Cluster.in_memory(4, SmallSum) as cluster:
        await cluster.nodes[0].submit(b"5", timeout=60)
        with pytest.raises(Rejected, match="the sum is 5, says a check with a caller of 32 bytes"):
            await cluster.nodes[1].submit(b"5", timeout=60)
        assert (await cluster.nodes[1].submit(b"4", timeout=60)).result == b"9"


def test_a_simulated_state_machine_of_bytes_is_checked_too():
    outcome = simulate(SmallSum, faults=Profile(clients=1, envelopes=8), commands=lambda random: b"2")
    assert outcome.ok, outcome.violations
    assert any(name.startswith("refused: the sum is") for name in outcome.counters)
