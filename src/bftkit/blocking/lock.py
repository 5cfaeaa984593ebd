"""A blocking distributed lock for programs without an event loop."""

import threading
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any

import anyio

from bftkit.batteries.lock import Lock, LockLost
from bftkit.batteries.locks import Lease
from bftkit.blocking.client import BlockingClient
from bftkit.blocking.node import BlockingNode
from bftkit.errors import NotReady
from bftkit.host.clock import Clock


class BlockingLock:
    """Holds a lock around a block of code, as `bftkit.batteries.lock.Lock` does.

    Create one per thread.

    ::

        lock = Lock(client, "leader", ttl=10)
        with lock as lease:
            while not lock.lost.wait(1):
                write_the_report(fence=lease.token)

    A thread cannot be cancelled. Instead, if renewal fails, `lost` is set `margin` seconds before the lease expires.
    The block must end within that time; leaving it raises `LockLost`.
    """

    def __init__(
        self,
        client: BlockingClient | BlockingNode,
        name: str,
        *,
        ttl: float = 10.0,
        margin: float = 0.5,
        clock: Clock | None = None,
    ) -> None:
        """Create the lock without acquiring it.

        Args:
            client: A blocking client or node.
            name: The lock name.
            ttl: The lease duration, in seconds.
            margin: How many seconds before the lease expires to set `lost`.
            clock: The source of wall-clock time. Defaults to the system clock.

        Raises:
            ValueError: `ttl` is out of range or less than twice `margin`, or `margin` is negative.
        """
        self._client = client
        self._name = name
        self._lock = Lock(client._opened, name, ttl=ttl, margin=margin, clock=clock)
        self._held: tuple[Future[None], anyio.Event] | None = None
        self.lost: threading.Event = threading.Event()
        """An event that is set when the protected block must stop, because renewal failed or the client was closed."""

    def __enter__(self) -> Lease:
        """Wait for the lock and return its lease.

        Ctrl-C cancels the wait. See the async `Lock` for the errors.
        """
        if self._held is not None:
            raise RuntimeError("this Lock is in use: create a new one for each `with`")
        self.lost.clear()
        granted, left = Future[Lease](), self._client._call(_new_event)
        task = self._client._start(partial(self._hold, granted, left))
        try:
            either: list[Future[Any]] = [granted, task]
            wait(either, return_when=FIRST_COMPLETED)
            if not granted.done():
                task.result()
        except BaseException:
            task.cancel()
            self._leave(left)
            raise
        self._held = task, left
        return granted.result()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lock.

        Raises:
            LockLost: The lease was lost, and the protected block did not raise an exception of its own.
        """
        held, self._held = self._held, None
        if held is None or not self._client._home.is_this_process:
            return
        task, left = held
        is_told = self._leave(left)
        try:
            task.result()
            if not is_told:
                raise LockLost(f"lock {self._name!r} lost: the client was closed")
        except LockLost:
            if error is None:
                raise

    def _leave(self, left: anyio.Event) -> bool:
        """Signal the lock task that the block has ended.

        Returns:
            False if the client is already closed.
        """

        async def tell() -> None:
            left.set()

        with suppress(NotReady):
            self._client._call(tell)
            return True
        return False

    async def _hold(self, granted: Future[Lease], left: anyio.Event) -> None:
        self._client._set_at_close.add(left)
        try:
            async with self._lock as lease:
                granted.set_result(lease)
                try:
                    await left.wait()
                finally:
                    if not left.is_set() or self._client._closing.is_set():
                        self.lost.set()
                    # The thread may still be in the block, so do not release the lock to the next holder yet.
                    with anyio.CancelScope(shield=True):
                        await left.wait()
        finally:
            self._client._set_at_close.discard(left)


async def _new_event() -> anyio.Event:
    return anyio.Event()
