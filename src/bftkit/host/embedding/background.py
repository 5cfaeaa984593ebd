"""A task of its own for an object that is opened in one task and closed in another.

A cancel scope or task group must be left by the task that entered it. So an object whose `__aenter__` enters one can be
closed only by the task that opened it, and before everything that this task opened earlier. Test fixtures, exit stacks
and web frameworks do not keep to that. Therefore nodes, clients and clusters enter their task groups in a task that
belongs to no one else, and only wait for it.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from typing import Any

import anyio
from anyio.abc import TaskStatus

asyncio_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop
"""Returns the running event loop of asyncio; None outside it."""


def is_trio() -> bool:
    """Return whether the caller runs in trio, and not in asyncio."""
    # A program that does not use trio need not import it, or even have it.
    trio = sys.modules.get("trio")
    return trio is not None and bool(trio.lowlevel.in_trio_run())


def running_loop() -> Any:
    """Return the running event loop of asyncio, or what identifies the run of trio; None outside both."""
    if is_trio():
        return sys.modules["trio"].lowlevel.current_trio_token()
    return asyncio_loop()


def callback_context() -> Context:
    """Return a copy of the caller's context in which a callback of asyncio's event loop can use anyio.

    Where sniffio is installed, anyio asks it for the event loop, and sniffio recognises asyncio only within a task.
    """
    context = copy_context()
    if (sniffio := sys.modules.get("sniffio")) is not None:
        context.run(sniffio.current_async_library_cvar.set, "asyncio")
    return context


class BackgroundTask:
    """Runs an async function outside the caller's task groups and cancel scopes, on asyncio, uvloop or trio."""

    def __init__(self, function: Callable[..., Awaitable[Any]]) -> None:
        """Prepare; `function` takes the keyword argument `task_status`, and calls its `started` once."""
        self.failure: BaseException | None = None
        """What the function has raised, except for a cancellation."""
        self.ended: anyio.Event = anyio.Event()
        """Set when the function has ended; to wait for it can be cancelled, other than `wait`."""
        self._function = function
        self._scope = anyio.CancelScope()
        self._started = anyio.Event()
        self._value: Any = None
        self._has_started = False
        # The event loop itself holds only a weak reference to a task.
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> Any:
        """Start the function, and return the value that it passes to `started`.

        Raise what it raises before that. If the caller is cancelled while it waits, the function is cancelled too, and
        has ended when the cancellation continues.
        """
        if is_trio():
            sys.modules["trio"].lowlevel.spawn_system_task(self._run)
        else:
            self._task = asyncio.get_running_loop().create_task(self._run())
            # If the event loop ends before the first step of a task, no line of its function runs.
            self._task.add_done_callback(lambda _: self._note_end())
        try:
            await self._started.wait()
        except BaseException:
            await self.cancel()
            raise
        if not self._has_started:
            await self.wait()
            raise self.failure or RuntimeError("the event loop was closed during the start")
        return self._value

    async def cancel(self) -> None:
        """Cancel the function and wait until it has ended, even if the caller is cancelled; raises no failure."""
        self._scope.cancel()
        await self.wait()

    async def wait(self) -> None:
        """Wait until the function has ended, even if the caller is cancelled; raises no failure."""
        cancellation: BaseException | None = None
        with anyio.CancelScope(shield=True):
            while not self.ended.is_set():
                try:
                    await self.ended.wait()
                except anyio.get_cancelled_exc_class() as error:
                    cancellation = error  # `asyncio.Task.cancel` disregards the shield.
        if cancellation is not None:
            raise cancellation

    async def _run(self) -> None:
        try:
            with self._scope:
                await self._function(task_status=_Started(self))
        except anyio.get_cancelled_exc_class():
            raise  # The event loop is ending.
        except BaseException as error:
            # It belongs to the callers of `start` and `wait`. An error of a system task would end the whole of trio.
            self.failure = error
        finally:
            self._note_end()

    def _note_end(self) -> None:
        self._started.set()
        self.ended.set()

    def _note_start(self, value: Any) -> None:
        self._value, self._has_started = value, True
        self._started.set()


class _Started(TaskStatus[Any]):
    """Passes the call of `started` on to the task."""

    def __init__(self, task: BackgroundTask) -> None:
        self._task = task

    def started(self, value: Any = None) -> None:
        """Let `BackgroundTask.start` return."""
        self._task._note_start(value)
