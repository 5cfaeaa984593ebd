"""Blocking work in a thread, or in place where that is quicker."""

from __future__ import annotations

import threading
from typing import Any

import anyio
import pytest

from bftkit.errors import StorageError
from bftkit.node.inline_work import SHORT_S, BlockingWorker, JobQueue

pytestmark = pytest.mark.anyio
QUICK_S = SHORT_S / 100


class Timed:
    """Work that takes as long as a test wants, by a timer that nothing else moves."""

    def __init__(self, *, may_block: bool = True, pauses: bool = True) -> None:
        self.now_s, self.done = 1.0, 0
        self.place = BlockingWorker(
            may_block=may_block, pauses=pauses, progress=lambda: self.done, timer=lambda: self.now_s
        )

    def work(self, seconds: float, size: int) -> bool:
        self.now_s += seconds
        self.done += size
        return threading.current_thread() is threading.main_thread()

    async def is_in_place(self, seconds: float = QUICK_S, pause_s: float = 1.0, *, done: int = 0, **how: Any) -> bool:
        """Do some work after a pause, and say whether it was done on the event loop."""
        self.now_s += pause_s
        return await self.place.do(self.work, seconds, done or how.get("size", 1), **how)


async def test_short_work_is_done_in_place_once_it_is_known_to_be_short():
    timed = Timed()
    assert not await timed.is_in_place()
    assert await timed.is_in_place()
    assert not await timed.is_in_place(may_inline=False)


async def test_an_embedded_node_does_all_work_in_a_thread():
    timed = Timed(may_block=False)
    assert not any([await timed.is_in_place() for _ in range(100)])


async def test_work_without_pauses_goes_to_a_thread():
    timed = Timed()
    await timed.is_in_place(SHORT_S / 2)
    assert not await timed.is_in_place(SHORT_S / 2, pause_s=SHORT_S / 4)
    assert await timed.is_in_place(SHORT_S / 2)


async def test_quick_io_stays_in_place_under_load():
    timed = Timed()
    await timed.is_in_place()
    assert all([await timed.is_in_place(pause_s=0) for _ in range(10)])


async def test_work_that_needs_no_pauses_stays_in_place_under_load():
    timed = Timed(pauses=False)
    await timed.is_in_place(SHORT_S / 2)
    assert all([await timed.is_in_place(SHORT_S / 2, pause_s=0) for _ in range(10)])


async def test_a_piece_goes_to_a_thread_if_its_size_says_that_it_is_long():
    timed = Timed()
    await timed.is_in_place(SHORT_S / 10, size=100)
    assert await timed.is_in_place(SHORT_S / 2, size=500)
    assert not await timed.is_in_place(2 * SHORT_S, size=2_000)


async def test_a_piece_that_claims_more_than_it_does_makes_no_later_one_look_short():
    timed = Timed()
    await timed.is_in_place(SHORT_S / 2)
    await timed.is_in_place(0, size=10**15, done=1)
    assert not await timed.is_in_place(size=1_000)


async def test_after_a_stall_work_goes_to_a_thread_for_a_while():
    timed = Timed()
    for _ in range(100):
        await timed.is_in_place()
    assert await timed.is_in_place(1.0)  # a stall cannot be predicted
    places = [await timed.is_in_place() for _ in range(100)]
    assert not any(places[:30])
    assert places[-1]


async def test_pieces_are_done_one_at_a_time():
    timed = Timed()
    await timed.is_in_place()
    begun, go_on, order = threading.Event(), threading.Event(), []

    def long() -> None:
        begun.set()
        go_on.wait()
        order.append("long")

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(timed.place.do_in_thread, long)
        while not begun.is_set():
            await anyio.sleep(0.001)
        tasks.start_soon(lambda: timed.place.do(order.append, "short", may_inline=True))
        await anyio.wait_all_tasks_blocked()
        assert not order
        go_on.set()
    assert order == ["long", "short"]


async def test_errors_are_raised_to_the_caller():
    timed = Timed()
    for _ in range(2):
        with pytest.raises(ZeroDivisionError):
            await timed.place.do(lambda: 1 / 0, may_inline=True)
        timed.now_s += 1
    assert await timed.is_in_place()


async def test_a_slow_disk_delays_only_the_queued_jobs_in_order():
    jobs, is_ready, seen = JobQueue(BlockingWorker()), threading.Event(), []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(jobs.run)
        jobs.put(lambda: is_ready.wait(5), seen.append)
        jobs.put(lambda: "second", seen.append)
        for _ in range(10):
            await anyio.sleep(0.001)
        assert seen == [], "and yet this task has had its turns"
        is_ready.set()
        with anyio.fail_after(60):
            while len(seen) < 2:
                await anyio.sleep(0.001)
        tasks.cancel_scope.cancel()
    assert seen == [True, "second"]


async def test_a_disk_error_ends_the_queue():
    def fail() -> None:
        raise StorageError("the disk is gone")

    jobs = JobQueue(BlockingWorker())
    jobs.put(fail, lambda nothing: None)
    with pytest.raises(StorageError, match="gone"), anyio.fail_after(60):
        await jobs.run()
