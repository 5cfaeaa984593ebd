"""What waiting costs `Lock` and `pop`, and what they leave behind."""

import anyio
import pytest

from bftkit import Cluster, OutcomeUnknown
from bftkit.apps.replicated.batteries.lock import Lock
from bftkit.apps.replicated.batteries.locks import Locks
from bftkit.apps.replicated.batteries.queue import Queue, pop
from bftkit.apps.replicated.batteries.store import Store
from bftkit.apps.replicated.node.transaction import decode, decode_payload
from tests.apps.replicated.batteries.test_lock import Machine
from tests.apps.replicated.batteries.timed import Timed
from tests.virtual_time import in_virtual_time

WAITERS = 12


async def until_longer(items, length):
    with anyio.fail_after(60):
        while len(items) <= length:
            await anyio.sleep(0.001)


class LosingReplies(Machine):
    """A caller whose commands are executed, although the first three time out."""

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        result = await super().submit(command)
        if self.commands <= 3:
            await anyio.sleep(1)
            raise OutcomeUnknown("no result has arrived")
        return result


class Slow(Machine):
    """A caller whose commands take longer than its initial claim time."""

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        await anyio.sleep(7)
        self.locks.run_until(anyio.current_time())
        return await super().submit(command)


class DelayedClaim(Machine):
    """A caller whose second command waits for the end of an outage."""

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        await anyio.sleep(9 if self.commands == 1 else 0)
        return await super().submit(command)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("kind", ["lock", "job"])
async def test_a_turn_costs_three_commands(kind):
    async def wait(number: int) -> None:
        if kind == "lock":
            async with Lock(cluster, "a", ttl=3_600):
                order.append(number)
        else:
            await cluster.call(Queue.ack, (await pop(cluster, "a", ttl=3_600)).number)
            order.append(number)

    store, order = Store(), []
    async with Cluster.in_memory(1, lambda: store, engine="raft") as cluster:
        waiting = store.locks.lock_waiters if kind == "lock" else store.queue.job_waiters
        lease = await cluster.call(Locks.acquire, "a", "first", 3_600)
        async with anyio.create_task_group() as tasks:
            for number in range(WAITERS):
                tasks.start_soon(wait, number)
                await until_longer(waiting, number)
            await cluster.call(Locks.release, "a", lease.token)
            for number in range(WAITERS):
                await cluster.call(Queue.push, "a", "")
                await until_longer(order, number)
        assert order == list(range(WAITERS))
        validator = cluster.nodes[0].validator
        blocks = [(await validator.block(height))[0] for height in range(1, validator.status().height + 1)]
        commands = sum(len(decode(each).calls) for block in blocks for each in decode_payload(block.payload))
        assert commands - (2 + WAITERS) == 3 * WAITERS


@in_virtual_time
async def test_a_lock_keeps_its_turn_if_an_outage_delays_its_claim(caplog):
    locks = Timed(Locks)
    first = locks.call(Locks.acquire, "leader", "ann", 1)
    async with DelayedClaim(locks).lock() as lease:
        assert (lease.token, caplog.messages) == (first.token + 1, [])


@in_virtual_time
async def test_unknown_outcomes_do_not_take_further_jobs():
    machine = LosingReplies(Timed(Queue))
    for payload in "12345":
        machine.locks.call(Queue.push, "a", payload)
    job = await pop(machine, "a", ttl=60)
    assert (job.payload, job.deliveries, machine.locks.call(Queue.take, "a", 60).payload) == ("1", 1, "2")


@pytest.mark.parametrize("is_available", [False, True])
@in_virtual_time
async def test_a_cancelled_pop_gives_up_its_place_or_its_job(is_available):
    queues = Timed(Queue)
    if is_available:
        queues.call(Queue.push, "a", "")
    with anyio.move_on_after(0.5):
        await pop(LosingReplies(queues), "a", ttl=60)
    assert (len(queues.application.job_waiters), queues.runner.next_due_ms()) == (0, None)
    queues.call(Queue.push, "a", "")
    job = queues.call(Queue.take, "a", 60)
    assert (job.number, job.deliveries) == (1, 1)


@pytest.mark.parametrize("is_available", [False, True])
@in_virtual_time
async def test_a_cancelled_lock_gives_up_its_place_or_its_lease(is_available):
    locks = Timed(Locks)
    lease = None if is_available else locks.call(Locks.acquire, "leader", "ann", 60)
    with anyio.move_on_after(0.5):
        await LosingReplies(locks).lock().__aenter__()
    assert (len(locks.application.lock_waiters), locks.call(Locks.lease, "leader")) == (0, lease)


@pytest.mark.parametrize("ttl", [5, 600])
@in_virtual_time
async def test_slow_workers_do_not_keep_missing_their_turns(ttl):
    async def work() -> None:
        jobs.append(await pop(Slow(queues), "a", ttl=ttl))
        tasks.cancel_scope.cancel()

    queues, jobs = Timed(Queue), []
    async with anyio.create_task_group() as tasks:
        for _ in range(3):
            tasks.start_soon(work)
        await anyio.sleep(10)
        await Machine(queues).call(Queue.push, "a", "")
        await anyio.sleep(60)
        tasks.cancel_scope.cancel()
    assert [job.deliveries for job in jobs] == [1]


class LateReplies(Machine):
    """A caller whose commands are executed immediately, but answered after `delay` seconds."""

    delay = 12.0

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> bytes:
        result = await super().submit(command)
        await anyio.sleep(min(timeout, self.delay))
        if timeout < self.delay:
            raise OutcomeUnknown("no result has arrived")
        return result


@in_virtual_time
async def test_replies_may_take_longer_than_the_default_timeout():
    machine = LateReplies(Timed(Store))
    machine.locks.call(Queue.push, "a", "")
    assert (await pop(machine, "a", ttl=90)).deliveries == 1
    async with machine.lock(ttl=90):
        await anyio.sleep(200)


@in_virtual_time
async def test_a_caller_that_gets_no_replies_does_not_renew_its_lease_forever():
    deaf = LateReplies(Timed(Locks))
    deaf.delay = float("inf")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(deaf.lock(ttl=30).__aenter__)
        await anyio.sleep(1)
        async with Machine(deaf.locks).lock():
            assert 30 < anyio.current_time() < 120
        tasks.cancel_scope.cancel()
