"""A background task is started and ended by any tasks, and its errors reach those who wait."""

import asyncio

import anyio
import pytest

from bftkit.host.embedding.background import BackgroundTask

pytestmark = pytest.mark.anyio


async def test_it_starts_in_one_task_and_ends_in_another():
    ended = []

    async def work(*, task_status):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(anyio.sleep_forever)
            task_status.started()
            try:
                await anyio.sleep_forever()
            finally:
                ended.append(True)

    background = BackgroundTask(work)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(background.start)
    assert not ended
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(background.cancel)
    assert ended
    assert background.failure is None


async def test_start_returns_the_value_and_raises_the_error():
    async def work(*, task_status):
        task_status.started(7)

    async def failing(*, task_status):
        raise ValueError("no")

    assert await BackgroundTask(work).start() == 7
    with pytest.raises(ValueError, match="no"):
        await BackgroundTask(failing).start()


async def test_a_later_failure_is_kept_even_if_it_is_no_exception():
    async def work(*, task_status):
        task_status.started()
        raise SystemExit("late")

    background = BackgroundTask(work)
    await background.start()
    await background.wait()
    assert isinstance(background.failure, SystemExit)


async def test_a_cancelled_start_ends_the_task():
    ended = anyio.Event()

    async def work(*, task_status):
        try:
            await anyio.sleep_forever()
        finally:
            ended.set()

    with anyio.move_on_after(0.01):
        await BackgroundTask(work).start()
    assert ended.is_set()


async def test_a_cancelled_scope_around_the_start_does_not_reach_the_task():
    async def work(*, task_status):
        task_status.started()
        await anyio.sleep_forever()

    background = BackgroundTask(work)
    with anyio.CancelScope() as scope:
        await background.start()
        scope.cancel()
    assert not background.ended.is_set()
    await background.cancel()


def test_a_program_may_end_before_the_first_step():
    async def work(*, task_status):
        task_status.started()

    starting = []

    async def main() -> None:
        starting.append(asyncio.create_task(BackgroundTask(work).start()))

    asyncio.run(main())
    assert starting[0].cancelled()
