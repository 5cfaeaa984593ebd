"""A scheduled call: how often it is made, and where its errors go."""

import anyio
import pytest

from bftkit.chain.runtime.scheduled_call import ScheduledCall

pytestmark = pytest.mark.anyio


async def test_one_call_follows_any_number_of_requests_and_may_request_the_next():
    calls, done = list[float](), anyio.Event()

    def function():
        calls.append(anyio.current_time())
        if len(calls) < 3:
            call.schedule()
            call.schedule()
        else:
            done.set()

    call = ScheduledCall(function)
    call.schedule()
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call.run)
            await done.wait()
            await anyio.sleep(0.005)
            tasks.cancel_scope.cancel()
    call.schedule()
    await anyio.sleep(0.005)
    assert len(calls) == 3


async def test_an_immediate_call_needs_no_iteration_and_ends_with_an_error(anyio_backend_name):
    calls = list[int]()

    def function():
        calls.append(0)
        raise OSError("the disk is gone")

    async def run():
        with pytest.raises(OSError, match="disk"):
            await call.run()

    call = ScheduledCall(function)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(run)
        await anyio.wait_all_tasks_blocked()
        call.call_now()
        assert len(calls) == (anyio_backend_name != "trio")
        call.call_now()
    call.call_now()
    assert len(calls) == 1


async def test_an_error_of_the_function_reaches_the_task():
    def function():
        raise OSError("the disk is gone")

    call = ScheduledCall(function)
    call.schedule()
    with anyio.fail_after(60), pytest.raises(OSError, match="disk"):
        await call.run()


async def test_the_call_comes_after_all_tasks_that_are_ready():
    arrived, seen = list[int](), list[int]()
    call, go = ScheduledCall(lambda: seen.append(len(arrived))), anyio.Event()

    async def arrive(number):
        await go.wait()
        arrived.append(number)
        call.schedule()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(call.run)
        for number in range(10):
            tasks.start_soon(arrive, number)
        await anyio.wait_all_tasks_blocked()
        go.set()
        with anyio.fail_after(60):
            while not seen:
                await anyio.sleep(0.001)
        tasks.cancel_scope.cancel()
    assert seen == [10]


@pytest.mark.parametrize("is_running", [False, True], ids=["before run", "during run"])
@pytest.mark.parametrize(("first_s", "second_s", "calls"), [(3_600, 0.001, 2), (0.05, 3_600, 1)])
async def test_a_delay_replaces_the_one_before(is_running, first_s, second_s, calls):
    made = list[None]()
    call = ScheduledCall(lambda: made.append(None))

    async def until(count):
        with anyio.fail_after(60):
            while len(made) < count:
                await anyio.sleep(0.001)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(call.run)
        if is_running:
            await anyio.wait_all_tasks_blocked()
        call.schedule_after(first_s)
        call.schedule_after(second_s)
        await until(calls - 1)
        call.schedule()
        await until(calls)
        await anyio.sleep(0.1)
        tasks.cancel_scope.cancel()
    assert (len(made), call.is_delayed) == (calls, calls == 1)


async def test_a_delay_that_was_set_before_the_run_is_replaced_too():
    made = list[None]()
    call = ScheduledCall(lambda: made.append(None))
    call.schedule_after(3_600)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(call.run)
        await anyio.wait_all_tasks_blocked()
        call.schedule_after(0.001)
        with anyio.fail_after(60):
            while not made:
                await anyio.sleep(0.001)
        call.schedule_after(0.01)
        tasks.cancel_scope.cancel()
    count = len(made)
    await anyio.sleep(0.03)
    assert len(made) == count, "no call follows the end"
