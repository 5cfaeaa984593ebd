"""`Lock`: in virtual time against a cluster that fails as told, and on each event loop against a real one."""

from collections.abc import AsyncGenerator
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import pairwise
from random import Random
from typing import Any

import anyio
import pytest
from hypothesis import given, settings, strategies as st

from bftkit import Cluster, NotReady, Rejected
from bftkit.apps.replicated import TypedCalls
from bftkit.apps.replicated.batteries.counter import Counter
from bftkit.apps.replicated.batteries.lock import Lock, LockLost
from bftkit.apps.replicated.batteries.locks import Locks
from bftkit.apps.replicated.batteries.queue import pop
from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.execution.results import CommandFailure
from tests.apps.replicated.batteries.timed import Timed, at
from tests.virtual_time import in_virtual_time


class Machine(TypedCalls):
    """A caller of `Timed`, and its clock. True time is that of the event loop."""

    def __init__(self, locks: Timed, *, behind: float = 0) -> None:
        self.locks = locks
        self.behind = behind
        self.time_age = 0.0
        """How old the agreed time is in the blocks of its commands."""
        self.is_cut_off = False
        self.lost: list[bytes] = []
        self.commands = 0

    def lock(self, **options: Any) -> Lock:
        return Lock(self, "leader", clock=lambda: self.wall_time().timestamp(), **options)

    def wall_time(self) -> datetime:
        return at(anyio.current_time() - self.behind)

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        await anyio.sleep(0.01)
        if self.is_cut_off:
            self.lost.append(command)
            raise NotReady("cut off")
        self.commands += 1
        self.locks.seconds = anyio.current_time() - self.time_age
        (result,) = self.locks.block(command)
        assert not isinstance(result, CommandFailure)
        return result

    async def submit_call(self, call: Call, *, timeout: float = 10.0) -> bytes:
        raise AssertionError("the batteries send no call again")

    async def query(self, request: bytes, *, timeout: float = 5.0, stale: bool = False) -> bytes:
        await anyio.sleep(0.01)
        self.locks.idle_until(anyio.current_time() - self.time_age)
        return self.locks.read(request)

    async def answers(self, request: bytes, *, stale: bool = False) -> AsyncGenerator[bytes]:
        while True:
            yield await self.query(request)
            await anyio.sleep(0.25)


async def hold_until_cut_off(machine: Machine) -> tuple[datetime, datetime]:
    """Return when a block was cancelled in true time, and when its lease ends."""
    with pytest.raises(LockLost, match="could not be renewed"):  # the block is what is tested
        async with machine.lock() as lease:
            machine.is_cut_off = True
            try:
                await anyio.sleep_forever()
            finally:
                cancelled = at(anyio.current_time())
    return cancelled, lease.until


@in_virtual_time
async def test_a_block_keeps_its_lock_for_many_leases_and_a_waiting_one_sends_no_heartbeats():
    holder, entered = Machine(Timed(Locks)), []
    other = Machine(holder.locks)

    async def wait() -> None:
        async with other.lock() as lease:
            entered.append((lease.token, anyio.current_time(), other.commands))

    async with anyio.create_task_group() as tasks, holder.lock():
        tasks.start_soon(wait)
        await anyio.sleep(30)
        holder.is_cut_off = True
        await anyio.sleep(4)
        holder.is_cut_off = False
        await anyio.sleep(26)
    ((token, time, commands),) = entered
    assert (token, commands) == (2, 2)
    assert 60 < time < 61


@in_virtual_time
async def test_an_abandoned_lock_passes_on_within_a_second_of_its_expiry():
    machine = Machine(Timed(Locks))
    abandoned = await machine.call(Locks.acquire, "leader", "dead holder", 4.0)
    async with machine.lock():
        assert 0 <= (machine.wall_time() - abandoned.until).total_seconds() < 1


@in_virtual_time
async def test_a_block_is_cancelled_before_its_lease_ends_although_its_clock_is_behind():
    machine = Machine(Timed(Locks), behind=0.4)
    await anyio.sleep(3)
    machine.time_age = 3
    cancelled, until = await hold_until_cut_off(machine)
    assert 0 < (until - cancelled).total_seconds() < 0.2


@in_virtual_time
async def test_a_clock_that_is_an_hour_behind_does_not_stretch_a_lease():
    cancelled, until = await hold_until_cut_off(Machine(Timed(Locks), behind=3_600))
    assert cancelled < until


@in_virtual_time
async def test_a_lease_that_has_ended_before_it_arrives_is_not_used():
    machine = Machine(Timed(Locks))
    await anyio.sleep(600)
    machine.time_age = 600

    async def let_time_flow() -> None:
        await anyio.sleep(5)
        machine.time_age = 0

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(let_time_flow)
        async with machine.lock() as lease:
            entered = at(anyio.current_time())
            tasks.cancel_scope.cancel()
    assert at(605) < entered < lease.until


@in_virtual_time
async def test_a_proposer_with_an_old_time_does_not_keep_a_machine_from_the_lock():
    machine = Machine(Timed(Locks))
    await anyio.sleep(600)
    machine.time_age = 3_600

    async def order_blocks_for_timers() -> None:
        """As a correct proposer does, when a timer has been due for a while."""
        while True:
            due_ms = machine.locks.runner.next_due_ms()
            for _ in range(75):
                await anyio.sleep(0.01)
                if due_ms is None or due_ms != machine.locks.runner.next_due_ms():
                    break
            else:
                machine.locks.idle_until(anyio.current_time())

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(order_blocks_for_timers)
        with anyio.move_on_after(20) as waiting:
            async with machine.lock():
                pass
        tasks.cancel_scope.cancel()
    assert not waiting.cancelled_caught


@in_virtual_time
async def test_a_release_that_arrives_late_does_not_end_the_next_lease():
    machine = Machine(Timed(Locks))
    lock = machine.lock()
    async with lock:
        machine.is_cut_off = True
    machine.is_cut_off = False
    async with lock as lease:
        machine.locks.block(*machine.lost)
        assert machine.locks.call(Locks.lease, "leader") == lease


@in_virtual_time
async def test_a_block_whose_lease_was_taken_away_is_cancelled_at_the_next_renewal():
    machine = Machine(Timed(Locks))
    with pytest.raises(LockLost):  # the block is what is tested
        async with machine.lock() as lease:
            machine.locks.call(Locks.release, "leader", lease.token)
            await anyio.sleep_forever()
    assert anyio.current_time() < 4


@in_virtual_time
async def disturb_a_block(*steps: str) -> None:
    """Check that a block keeps its lease, or learns of the loss at its next long `await` or at its end."""
    machine, is_lost = Machine(Timed(Locks)), False
    with anyio.CancelScope() as outer, suppress(LockLost):
        async with machine.lock(ttl=4):
            for step in steps:
                if step == "cancel":
                    outer.cancel()
                elif step == "suspend":  # only the monotonic clock stops
                    machine.behind = machine.time_age = machine.behind - 60
                    is_lost = True
                elif step == "await":
                    await anyio.sleep(0.2)
                    assert not is_lost
                else:
                    with anyio.CancelScope(shield=True):  # as in `to_thread.run_sync`
                        await anyio.sleep(5)
                        assert is_lost or await machine.call(Locks.acquire, "leader", "other", 1) is None
        assert not is_lost


@settings(max_examples=40)
@given(steps=st.lists(st.sampled_from(["cancel", "suspend", "await", "thread"]), max_size=3))
def test_a_block_does_not_outlive_its_lease_unnoticed(steps):
    disturb_a_block(*steps)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
@in_virtual_time
async def test_no_two_blocks_overlap_with_old_times_wrong_clocks_and_lost_commands(seed):
    random, locks, blocks = Random(seed), Timed(Locks), []
    machines = [Machine(locks, behind=random.uniform(-2, 0.45)) for _ in range(3)]

    async def work(machine: Machine) -> None:
        while True:
            with suppress(LockLost):
                async with machine.lock(ttl=4) as lease:
                    start = anyio.current_time()
                    try:
                        await anyio.sleep(random.uniform(0, 10))
                    finally:
                        blocks.append((start, anyio.current_time(), lease.token))

    async with anyio.create_task_group() as tasks:
        for machine in machines:
            tasks.start_soon(work, machine)
        while len(blocks) < 20:
            machine = random.choice(machines)
            machine.is_cut_off, machine.time_age = random.random() < 0.3, random.choice((0, 0, 2, 3_600))
            await anyio.sleep(1)
        tasks.cancel_scope.cancel()
    assert all(one[1] <= other[0] and one[2] < other[2] for one, other in pairwise(sorted(blocks)))


@pytest.mark.parametrize(("ttl", "margin"), [(0, 0), (0.9, 0.5), (10, -1), (float("nan"), 0), (float("inf"), 0)])
def test_a_lease_needs_room_for_its_margin(ttl, margin):
    with pytest.raises(ValueError, match=r"ttl must be positive|margin must be between"):
        Machine(Timed(Locks)).lock(ttl=ttl, margin=margin)


@pytest.mark.anyio
async def test_an_error_and_a_cancellation_pass_through_and_release_the_lock():
    async with Cluster.in_memory(1, Locks, engine="raft") as cluster:
        lock = Lock(cluster, "leader", ttl=3_600)
        with pytest.raises(KeyError):  # the block is what is tested
            async with lock:
                with pytest.raises(RuntimeError, match="in use"):
                    await lock.__aenter__()
                raise KeyError
        with anyio.CancelScope() as scope:
            async with lock as lease:
                scope.cancel()
                await anyio.sleep_forever()
        assert scope.cancelled_caught
        async with lock as last:
            assert last.token == lease.token + 1 == 3


@pytest.mark.anyio
async def test_a_block_is_cancelled_when_its_node_stops():
    async with Cluster.in_memory(1, Locks, engine="raft") as cluster:
        with pytest.raises(LockLost):  # the block is what is tested
            async with Lock(cluster.nodes[0], "leader", ttl=1, margin=0.1):
                await cluster.stop_node(0)
                await anyio.sleep_forever()


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_lock_does_not_wait_for_a_node_or_cluster_that_is_closed():
    async with Cluster.in_memory(1, Locks, engine="raft") as cluster:
        (node,) = cluster.nodes
    for closed in (node, cluster):
        with anyio.fail_after(60), pytest.raises(NotReady, match="not running"):
            await Lock(closed, "leader").__aenter__()


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_an_application_without_locks_refuses():
    async with Cluster.in_memory(1, Counter, engine="raft") as cluster:
        with pytest.raises(Rejected, match=r"cannot call Locks\.\w+: Counter has no such command"):
            await Lock(cluster, "leader").__aenter__()


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_durations_are_numbers_of_seconds():
    node = Machine(Timed(Locks))
    minute: Any = timedelta(minutes=1)
    with pytest.raises(TypeError, match="ttl must be a number of seconds"):
        Lock(node, "leader", ttl=minute)
    with pytest.raises(TypeError, match="ttl must be a number of seconds"):
        await pop(node, "mail", ttl=minute)
