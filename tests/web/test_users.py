"""The time and the reads of the gateway's users."""

import time
from contextlib import AsyncExitStack, suppress

import anyio
import pytest

from bftkit.client.admin_queries import QUERY_METER
from bftkit.web import users
from bftkit.web.problems import HttpProblem
from bftkit.web.users import User

pytestmark = pytest.mark.anyio


async def compute(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


async def hold(seconds):
    """Hold the event loop without using the CPU, as on a machine whose cores are busy."""
    time.sleep(seconds)


async def test_a_user_is_charged_for_its_own_steps_and_can_be_cancelled():
    async def work():
        await compute(0.01)
        try:
            await anyio.sleep_forever()
        finally:
            await compute(0.01)

    async def charged():
        await user.pay_for(work())

    user = User("eve", 10)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(charged)
        await anyio.wait_all_tasks_blocked()
        before = user.seconds
        await compute(0.01)
        assert user.seconds == before >= 0.01
        tasks.cancel_scope.cancel()
    assert user.seconds >= before + 0.01


async def test_a_user_beyond_its_time_waits_and_others_do_not():
    async def request(user):
        await user.await_time()
        served.append(user.name)
        await user.pay_for(hold(0.001))

    hostile, victim, served = User("hostile", 10), User("victim", 10), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(users, "TIME_SHARE", 1e-6)  # a millisecond costs a quarter of an hour
        async with anyio.create_task_group() as tasks:
            for user in (hostile, hostile, hostile, victim):
                tasks.start_soon(request, user)
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
    assert (served, hostile.limited, victim.limited) == (["hostile", "victim"], {"time": 2}, {})


def report(seconds):
    meter = QUERY_METER.get()
    assert meter is not None
    meter(seconds)


async def free_reads(user):
    count = 0
    async with AsyncExitStack() as held:
        with suppress(HttpProblem):
            while True:
                await held.enter_async_context(user.reading(0))
                count += 1
    return count


async def test_a_user_gets_only_as_many_reads_as_a_member_runs_in_half_of_the_timeout():
    async def read(seconds):
        async with user.reading(0):
            report(seconds)
        return await free_reads(user)

    user = User("eve", 10)
    with user.watching():  # the report on a watch sums many runs
        report(20)
    assert [await read(seconds) for seconds in (0.3, 1, 0.001, 2, 1)] == [users.READS, 5, 5, 2, 2]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(users, "SLOW_S", 0)
        assert await read(9) == users.READS
    assert await read(9) == 1


async def test_a_cancelled_read_counts_until_the_timeout():
    patient, hasty = User("patient", 600), User("hasty", 0.01)
    for user in (patient, hasty) * users.READS:
        with anyio.CancelScope() as scope:
            async with user.reading(60):
                scope.cancel()
                await anyio.sleep_forever()
    assert await free_reads(patient) == 0
    async with hasty.reading(60):
        pass
