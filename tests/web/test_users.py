"""The CPU time of the gateway's users."""

import time

import anyio
import pytest

from bftkit.web import users
from bftkit.web.users import User

pytestmark = pytest.mark.anyio


async def compute(seconds):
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
        await user.charged(work())

    user = User("eve")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(charged)
        await anyio.wait_all_tasks_blocked()
        before = user.cpu_s
        await compute(0.01)
        assert user.cpu_s == before >= 0.01
        tasks.cancel_scope.cancel()
    assert user.cpu_s >= before + 0.01


async def test_a_user_beyond_its_cpu_time_waits_and_others_do_not():
    async def request(user):
        await user.await_cpu()
        served.append(user.name)
        await user.charged(compute(0.001))

    hostile, victim, served = User("hostile"), User("victim"), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(users, "CPU_SHARE", 1e-6)  # a millisecond costs a quarter of an hour
        async with anyio.create_task_group() as tasks:
            for user in (hostile, hostile, hostile, victim):
                tasks.start_soon(request, user)
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
    assert (served, hostile.limited, victim.limited) == (["hostile", "victim"], {"cpu": 2}, {})
