"""The time of the gateway's users."""

import time

import anyio
import pytest

from bftkit.web import users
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

    user = User("eve")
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

    hostile, victim, served = User("hostile"), User("victim"), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(users, "TIME_SHARE", 1e-6)  # a millisecond costs a quarter of an hour
        async with anyio.create_task_group() as tasks:
            for user in (hostile, hostile, hostile, victim):
                tasks.start_soon(request, user)
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
    assert (served, hostile.limited, victim.limited) == (["hostile", "victim"], {"time": 2}, {})
