"""An asyncio event loop on the events of a simulated run, so that the run can include real async code."""

# mypy: disable-error-code=override

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from math import ceil, inf
from typing import Any

from bftkit.testing.sim.clock import EventHeap


class VirtualLoop(asyncio.AbstractEventLoop):
    """Has tasks, futures and timers, and no input or output. Its time is the true time of the run."""

    def __init__(self, events: EventHeap) -> None:
        self._events = events

    def time(self) -> float:
        return self._events.now_us / 1e6

    def call_soon(self, callback: Callable[..., Any], *arguments: Any, context: Context | None = None) -> Any:
        return self.call_at(0, callback, *arguments, context=context)

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Context | None = None) -> Any:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Context | None = None) -> Any:
        handle = asyncio.Handle(callback, arguments, self, context)
        if when < inf:
            # One more microsecond: code that finds its deadline not quite reached would wait again, for no time.
            delay_us = ceil(when * 1e6) + 1 - self._events.now_us if when else 0
            self._events.after(max(0, delay_us), self._run, handle)
        return handle

    def _run(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            asyncio._set_running_loop(self)
            try:
                handle._run()
            finally:
                asyncio._set_running_loop(None)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        return asyncio.Task(coroutine, loop=self, **options)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        raise context.get("exception") or RuntimeError(context["message"])

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True
