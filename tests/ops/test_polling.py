"""A thread polls, so that the event loop of an idle node need not."""

import threading
from itertools import count

import anyio
import pytest

from bftkit.ops.polling import poll_in_thread

pytestmark = pytest.mark.anyio


async def test_one_thread_reads_until_there_is_news():
    numbers, threads = count(), set()

    def read():
        threads.add(threading.get_ident())
        return next(numbers)

    assert await poll_in_thread(read, lambda number: number == 5, 0) == 5
    assert len(threads) == 1 and threading.get_ident() not in threads


async def test_a_cancellation_waits_neither_for_the_interval_nor_for_a_disk_that_hangs():
    has_begun, may_end = threading.Event(), threading.Event()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(poll_in_thread, lambda: has_begun.set() or may_end.wait(), lambda _: False, 3_600)
        await anyio.to_thread.run_sync(has_begun.wait)
        tasks.cancel_scope.cancel()
    may_end.set()
