"""Call the application, one method at a time, and let a call that changes its state finish at a stop."""

import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

import anyio

from bftkit.chain.application import Application
from bftkit.chain.event_loop import Signal
from bftkit.chain.network.outboxes import foreign_cancellation
from bftkit.chain.protocol.mempool.check import describe
from bftkit.chain.runtime.worker_thread import Done, WorkerThread
from bftkit.errors import ApplicationError, NotReady

STOP_TIMEOUT_S = 10.0
"""How long a stop waits for `execute`, `commit` or `restore` before it cancels the call."""

_STACK_FRAMES = 12
_ABOUT_A_BLOCK = ("propose", "validate", "execute", "commit", "extend", "validate_extension")


def _blamed(error: BaseException, name: str, arguments: tuple[Any, ...]) -> BaseException:
    """Make an `ApplicationError` of a call's exception, with the line that has raised it: a log has no traceback."""
    if isinstance(error, (ApplicationError, KeyboardInterrupt, SystemExit)):
        return error
    where = f" at height {arguments[0].height}" if name in _ABOUT_A_BLOCK else ""
    place = "".join(f" ({each.filename}:{each.lineno})" for each in traceback.extract_tb(error.__traceback__)[-1:])
    kind = type(error).__name__
    text = describe(error).removeprefix(kind).removeprefix(": ")
    wrapped = ApplicationError(f"{name} raised {kind}{where}: {text}{place}")
    wrapped.__cause__ = error
    return wrapped


class Caller:
    """Calls the application: a coroutine function in the task of `run`, and a plain method in a thread of its own.

    Args:
        application: The application.
        warn: Logs the name of an event and a sentence.
    """

    def __init__(self, application: Application, warn: Callable[[str, str], None]) -> None:
        self._application = application
        self._warn = warn
        self.admit: Callable[..., Any] | None = None
        """The mempool's stateful check, which is called like a method of the application."""
        self._thread: WorkerThread | None = WorkerThread()
        self._thread_scope = anyio.CancelScope()
        """Encloses what plain methods run with `anyio.from_thread`."""
        self._pending: tuple[Callable[[], Awaitable[Any]], Done] | None = None
        self._inspected: dict[str, tuple[Callable[..., Any] | None, bool]] = {}
        self._changed = Signal()
        self._stopping = anyio.Event()
        self._name = ""
        """The method that was called last."""
        self._scope = anyio.CancelScope()
        """Encloses that call, as far as it is a coroutine."""
        self._awaited: Any = None
        """That coroutine, while it runs."""
        self._has_shown_stack = False
        self._answer: object = None
        self._error: BaseException | None = None
        """What `execute` or `commit` has raised. The validator may stop before its machine has seen that."""
        self._exported: Any = None
        """The last file from `export`, which may not have reached the store."""

    def call(self, name: str, arguments: tuple[Any, ...], done: Done) -> None:
        """Start a call, after the previous one has ended. An exception reaches `done` as an `ApplicationError`."""

        def finish(value: Any, error: BaseException | None) -> None:
            if error is None and inspect.isawaitable(value):
                return self._start(lambda: value, finish)
            match name, value:
                case "export", (_, file, *_):
                    self._exported = file
            if error is not None and not (isinstance(error, NotReady) and self._stopping.is_set()):
                error = _blamed(error, name, arguments)
                if name in ("execute", "commit") and not self._scope.cancel_called:
                    self._error = error
                elif self._stopping.is_set():
                    self._warn("failed-at-stop", str(error))
            return None if self._stopping.is_set() else done(value, error)

        if self._thread is not None and not self._stopping.is_set():
            method = self.admit if name == "admit" and self.admit else getattr(self._application, name)
            start = self._start if self._is_coroutine_function(name, method) else self._thread.submit
            self._name = name
            self._scope = anyio.CancelScope()
            self._has_shown_stack = False
            start(partial(method, *arguments), finish)

    def _is_coroutine_function(self, name: str, method: Callable[..., Any]) -> bool:
        """Inspect each method once, because that costs more than the rest of a call."""
        known, is_coroutine_function = self._inspected.get(name, (None, False))
        if known != method:
            is_coroutine_function = inspect.iscoroutinefunction(method)
            self._inspected[name] = method, is_coroutine_function
        return is_coroutine_function

    def cancel(self, answer: object) -> None:
        """Cancel the running call, which then has this answer. A plain method cannot be interrupted."""
        self._answer = answer
        self._scope.cancel()

    def take_stack(self) -> str:
        """Return the lines at which the running call is. After the first time for a call, return an empty string."""
        if self._has_shown_stack or self._thread is None:
            return ""
        self._has_shown_stack = True
        awaited = self._awaited
        frames = []
        while frame := getattr(awaited, "cr_frame", None):
            frames.append((frame, frame.f_lineno))
            awaited = awaited.cr_await
        if self._awaited is None and (frame := sys._current_frames().get(self._thread.ident)):  # noqa: SLF001
            frames = [*traceback.walk_stack(frame)][::-1]
        return "".join(traceback.StackSummary.extract(iter(frames[-_STACK_FRAMES:])).format()).rstrip()

    def _start(self, function: Callable[[], Any], done: Done) -> None:
        self._pending = function, done
        self._changed.notify()

    async def ask(self, name: str) -> object:
        """Call a method without arguments, such as `tip`, and wait for its result."""
        outcomes: list[tuple[Any, BaseException | None]] = []
        returned = anyio.Event()

        def done(value: Any, error: BaseException | None) -> None:
            outcomes.append((value, error))
            returned.set()

        self.call(name, (), done)
        await returned.wait()
        [(value, error)] = outcomes
        if error is not None:
            raise error
        return value

    def stop(self) -> None:
        """Start no further call, and end `run` after the running one."""
        self._stopping.set()
        if self._thread is not None:
            self._thread.stop()

    def close(self) -> None:
        """Close the last exported file."""
        if hasattr(self._exported, "close"):
            self._exported.close()

    async def run(self) -> None:
        """Make the calls until `stop`. No cancellation from outside reaches them.

        Raises:
            ApplicationError: `execute` or `commit` has raised an exception.
        """
        with anyio.CancelScope(shield=True):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._run_thread)
                tasks.start_soon(self._limit_stop)
                try:
                    while self._thread is not None or self._pending is not None:
                        await (self._changed.wait() if self._pending is None else self._run_coroutine(*self._pending))
                finally:
                    self.stop()
                tasks.cancel_scope.cancel()
        if self._error is not None:
            raise self._error

    async def _run_thread(self) -> None:
        with self._thread_scope:
            await cast("WorkerThread", self._thread).run()
        self._thread = None
        self._changed.notify()

    async def _run_coroutine(self, function: Callable[[], Awaitable[Any]], done: Done) -> None:
        """Await a call even if it is already cancelled, because Python warns about a coroutine that never ran."""
        value: object = None
        self._pending = None
        try:
            with self._scope, foreign_cancellation():
                result: object = function()
                while inspect.isawaitable(result):
                    self._awaited = result
                    result = await result
                value = result
        except Exception as error:
            done(None, error)
        else:
            done(self._answer if value is None and self._scope.cancel_called else value, None)
        self._awaited = None

    async def _limit_stop(self) -> None:
        """Cancel the last call: at once, unless it changes the application's state. Then report what still runs."""
        await self._stopping.wait()
        name = self._name
        began = anyio.current_time()
        if name in ("execute", "commit", "restore"):
            await anyio.sleep(STOP_TIMEOUT_S)
            self._warn("slow-stop", f"cancelling {name} unless it is shielded, {STOP_TIMEOUT_S:g} s after the stop")
        self.cancel(None)
        self._thread_scope.cancel()
        await anyio.sleep(STOP_TIMEOUT_S / 10)
        while True:
            text = f"the stop has been waiting for {anyio.current_time() - began:.0f} s for the application's {name}"
            self._warn("slow-stop", f"{text}, which is a plain method or resists its cancellation")
            await anyio.sleep(STOP_TIMEOUT_S)
