"""Schedule callbacks in the running event loop, and blocking calls beside it, on asyncio, uvloop or trio.

Code that awaits uses only anyio, so that one runtime serves programs on all three. This file has what anyio lacks.
"""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

import anyio

from bftkit.errors import single_error

asyncio_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop
"""Return the running asyncio event loop, or None if there is none."""


class Signal:
    """Wakes the tasks that are waiting. Without any, it costs nothing."""

    def __init__(self) -> None:
        self._event: asyncio.Event | anyio.Event | None = None

    async def wait(self) -> None:
        """Wait for the next `notify`."""
        if self._event is None:  # anyio's wrapper would cost more than the wait
            self._event = anyio.Event() if is_trio() else asyncio.Event()
        await self._event.wait()

    def notify(self) -> None:
        """Wake all waiting tasks."""
        if self._event is not None:
            self._event.set()
            self._event = None


def is_trio() -> bool:
    """Return whether the caller is running under trio."""
    # Do not import trio: it may not be installed. It lacks `lowlevel` while another thread is importing it.
    lowlevel = getattr(sys.modules.get("trio"), "lowlevel", None)
    return lowlevel is not None and bool(lowlevel.in_trio_run())


def thread_safe_caller() -> Callable[..., object]:
    """Return a function with which any thread can schedule a callback in the running event loop.

    Unlike anyio's equivalent, it does not wait for the callback. It raises RuntimeError if the loop has ended.
    """
    loop: Any = sys.modules["trio"].lowlevel.current_trio_token() if is_trio() else asyncio_loop()
    call_soon: Callable[..., object] = getattr(loop, "run_sync_soon", None) or loop.call_soon_threadsafe
    return call_soon


def callback_context() -> Context:
    """Return a copy of the current context that lets asyncio callbacks use anyio.

    If sniffio is installed, anyio uses it to detect the backend, and sniffio recognises asyncio only inside a task.
    """
    context = copy_context()
    if (sniffio := sys.modules.get("sniffio")) is not None:
        context.run(sniffio.current_async_library_cvar.set, "asyncio")
    return context


async def finish_in_thread[T](function: Callable[..., T], *arguments: object) -> T:
    """Call a function that starts or stops a validator, and let no cancellation or busy thread pool prevent that.

    `asyncio.Task.cancel` disregards a shield, and would skip the call or abandon its thread with a lock. A task group
    always waits for its task.
    """
    results: list[T] = []

    async def call() -> None:
        with anyio.CancelScope(shield=True):
            results.append(await anyio.to_thread.run_sync(function, *arguments, limiter=anyio.CapacityLimiter(1)))

    with single_error(), anyio.CancelScope(shield=True):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call)
    return results[0]
