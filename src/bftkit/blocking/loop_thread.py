"""Run an object that needs an event loop in a thread of its own, and call it from other threads."""

import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, ExitStack
from functools import cache
from importlib.util import find_spec
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Self, TypeVar

import anyio
from anyio.from_thread import start_blocking_portal

from bftkit.app.typed.row_proof import RowProof
from bftkit.app.typed.table import Table
from bftkit.errors import NotReady
from bftkit.host.embedding.home import Home

if TYPE_CHECKING:
    from bftkit.app.typed.calls import TypedCalls
    from bftkit.client.client import Client
    from bftkit.client.following.subscriptions import Block
    from bftkit.node.node import Node

P = ParamSpec("P")
T = TypeVar("T", bound="Client | Node")
R = TypeVar("R")
K = TypeVar("K")


class LoopThread(Generic[T]):
    """An open client or node, with an event loop in a thread of its own.

    It closes at the end of a ``with`` block, by `close`, or else at the end of the program.
    """

    def __init__(self, name: str, make: Callable[[], AbstractAsyncContextManager[T]]) -> None:
        """Start the event loop, and open there what `make` returns; `name` names the object in messages."""
        self._home = Home(name)
        self._closed = f"{name} is closed"
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._set_at_close: set[anyio.Event] = set()
        """What lasting tasks wait for; the event loop ends only after its tasks. Only that loop uses this."""

        async def create() -> AbstractAsyncContextManager[T]:
            # Async, because a portal awaits what a plain function returns, and nodes and clients open when awaited.
            return make()

        with ExitStack() as stack:
            options = {"use_uvloop": find_spec("uvloop") is not None}
            self._portal = stack.enter_context(start_blocking_portal("asyncio", options, name=f"bftkit: {name}"))
            stack.callback(self._portal.call, self._end_tasks)
            context = self._portal.call(create)
            self._opened: T = stack.enter_context(self._portal.wrap_async_context_manager(context))
            self._stack = stack.pop_all()
        _open.add(self)
        _watch_end(os.getpid())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        # A forked child that leaves the block has nothing to close.
        if self._home.is_this_process and self._begin_closing():
            self._stack.__exit__(kind, error, traceback)

    def close(self) -> None:
        """Close it, and end its event loop; to close it again does nothing. Raises the error if it has failed."""
        self.__exit__(None, None, None)

    def call(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a command or query of a `Replicated` class, and return its result.

        For example ``client.call(Bank.deposit, "eve", 5)``.

        Raises:
            TypeError: the arguments do not fit the method; nothing was sent.
            Rejected: the method has refused the call, with its reason.
            CommandFailed: the method has raised another exception.
            OutcomeUnknown, Overloaded, NotReady: as `submit` and `query`.
        """
        return self._call(lambda: self._opened.call(method, *args, **kwargs))

    def query_all(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> list[R]:
        """Ask all groups, and return their answers by number; see `bftkit.Client.query_all`, also for the errors."""
        return self._call(lambda: self._opened.query_all(method, *args, **kwargs))

    def prove(self, table: Table[K, R], key: K, *, timeout: float = 10.0) -> RowProof[R]:
        """Return a proof of the row of a key, or of its absence; see `bftkit.Client.prove`, also for the errors."""
        return self._call(lambda: self._opened.prove(table, key, timeout=timeout))

    def newest_height(self, *, timeout: float = 5.0) -> int:
        """Return a height that covers every command acknowledged before; see `bftkit.Client.newest_height`."""
        return self._call(lambda: self._opened.newest_height(timeout=timeout))

    def block_at(self, height: int, *, timeout: float = 5.0) -> "Block":
        """Return one block; see `bftkit.Client.block_at`, also for the errors."""
        return self._call(lambda: self._opened.block_at(height, timeout=timeout))

    def blocks(self, *, after: int = 0) -> "Iterator[Block]":
        """Yield every block after a height, and wait for further ones; see `bftkit.Client.blocks`."""
        return self._iterate(self._opened.blocks(after=after))

    def emitted(self, kind: type[R], *, after: int = 0) -> Iterator[R]:
        """Yield the events of a class in the blocks after a height; see `bftkit.Client.emitted`."""
        return self._iterate(self._opened.emitted(kind, after=after))

    def watch(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> Iterator[R]:
        """Yield the answer of a query now, and whenever it has changed; see `bftkit.Client.watch`."""
        return self._iterate(self._opened.watch(method, *args, **kwargs))

    def watch_query(self, request: bytes) -> Iterator[bytes]:
        """Yield the answers to a query of bytes, as `watch` does."""
        return self._iterate(self._opened.watch_query(request))

    def _iterate(self, endless: AsyncIterator[R]) -> Iterator[R]:
        async def take() -> R:
            return await anext(endless)

        while True:
            yield self._call(take)

    def within(self, seconds: float) -> "CallsWithin":
        """Return an object whose `call` has another timeout: ``client.within(2).call(Bank.deposit, "eve", 5)``."""
        return CallsWithin(self, seconds)

    def _begin_closing(self) -> bool:
        """Refuse further calls; return whether the caller is the first one."""
        with self._lock:
            is_first = not self._closing.is_set()
            self._closing.set()
        _open.discard(self)
        return is_first

    def _end_tasks(self) -> None:
        for event in self._set_at_close:
            event.set()

    def _start(self, function: Callable[[], Awaitable[R]]) -> Future[R]:
        """Start an async function in the event loop; raise NotReady after `close`, and in a forked child."""
        self._home.require_process()
        with self._lock:  # The event loop would never begin a call that comes while it ends.
            if self._closing.is_set():
                raise NotReady(self._closed, is_final=True)
            return self._portal.start_task_soon(function)

    def _call(self, function: Callable[[], Awaitable[R]]) -> R:
        """Call an async function in the event loop, and return its result; Ctrl-C cancels it. Raises as `_start`."""
        future = self._start(function)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise


class CallsWithin:
    """Calls with a timeout of their own."""

    def __init__(self, target: LoopThread[Any], seconds: float) -> None:
        self._target = target
        self._seconds = seconds

    def call(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call a method as `LoopThread.call` does."""
        result: R = self._target._call(lambda: self._target._opened.within(self._seconds).call(method, *args, **kwargs))
        return result

    def query_all(self, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs) -> list[R]:
        """Ask all groups as `LoopThread.query_all` does."""
        calls: TypedCalls = self._target._opened.within(self._seconds)
        return self._target._call(lambda: calls.query_all(method, *args, **kwargs))


_open: set[LoopThread[Any]] = set()
"""Those that are not closed."""


def _close_at_end() -> None:
    """Close what is open once the program has ended, which is when no thread of its own is left."""
    threading.main_thread().join()
    while others := [thread for thread in threading.enumerate() if _belongs_to_program(thread)]:
        others[0].join()
    for one in list(_open):
        one.close()


def _belongs_to_program(thread: threading.Thread) -> bool:
    # The worker threads of a node wait for work until the node closes.
    is_worker = thread.name == "AnyIO worker thread"
    return thread.is_alive() and not thread.daemon and not is_worker and thread is not threading.current_thread()


@cache
def _watch_end(process: int) -> None:
    """Start the thread that closes what is open in the end, once in each process.

    `atexit` would come too late: Python waits for all threads before that, those of a node included.
    """
    threading.Thread(target=_close_at_end, name="bftkit: closes at the end").start()
