"""`Lock` and `pop` for programs without an event loop. Both run in a background thread of the client."""

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any

import anyio

from bftkit.apps.replicated.batteries.lock import Lock, LockLost
from bftkit.apps.replicated.batteries.locks import Lease
from bftkit.apps.replicated.batteries.queue import Job, pop
from bftkit.apps.replicated.client.background import Background
from bftkit.apps.replicated.client.blocking import BlockingClient
from bftkit.errors import NotReady


class BlockingLock:
    """Holds a lock around a block of code, as `Lock` does. Create one for each thread.

    ::

        lock = BlockingLock(client, "leader", ttl=10)
        with lock as lease:
            while not lock.lost.wait(1):
                write_the_report(fence=lease.token)

    A thread cannot be cancelled. Instead, if renewal fails, `lost` is set `margin` seconds before the lease expires.
    The block must end within that time, and leaving it raises `LockLost`.

    Args:
        client: The client.
        name: The lock name.
        ttl: The lease duration, in seconds.
        margin: How many seconds before the lease expires to set `lost`.
        clock: Returns the Unix time in seconds.

    Attributes:
        lost: Is set when the block must stop, because renewal has failed or the client was closed.

    Raises:
        TypeError, ValueError: As for `Lock`.
    """

    def __init__(
        self,
        client: BlockingClient,
        name: str,
        *,
        ttl: float = 10.0,
        margin: float = 0.5,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._client, self._name = client._client, name
        self._new_lock = partial(Lock, name=name, ttl=ttl, margin=margin, clock=clock)
        self._new_lock(self._client)  # checks the arguments
        self._held: tuple[Background, Future[None], anyio.Event] | None = None
        self._in_use = threading.Lock()
        self.lost: threading.Event = threading.Event()

    def __enter__(self) -> Lease:
        """Wait for the lock and return its lease, with the errors of `Lock`. Ctrl-C ends the wait."""
        background, granted, left = self._client.background(), Future[Lease](), anyio.Event()
        if not self._in_use.acquire(blocking=False):
            raise RuntimeError("this BlockingLock is in use: create a new one for each thread and each nested `with`")
        task = None
        try:
            self.lost.clear()
            task = background.start(partial(self._hold, background, granted, left))
            either: list[Future[Any]] = [granted, task]
            wait(either, return_when=FIRST_COMPLETED)
            if not granted.done():
                background.result(task)
            self._held = background, task, left
            return granted.result()
        except BaseException:
            _leave(background, left)
            if task is not None:
                task.cancel()
            self._in_use.release()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lock. A forked process leaves that to its parent.

        Raises:
            LockLost: The lease was lost, and the block has not raised an exception of its own.
        """
        held, self._held = self._held, None
        if held is None:
            return
        background, task, left = held
        try:
            if background.pid != os.getpid():
                return
            with suppress(NotReady):
                if _leave(background, left):
                    background.result(task)
                    return
            raise LockLost(f"lock {self._name!r} lost: the client was closed")
        except LockLost:
            if error is None:
                raise
        finally:
            self._in_use.release()

    async def _hold(self, background: Background, granted: Future[Lease], left: anyio.Event) -> None:
        background.set_at_close.add(left)
        try:
            async with self._new_lock(background.client) as lease:
                granted.set_result(lease)
                try:
                    await left.wait()
                finally:
                    if not left.is_set() or background.is_closed:
                        self.lost.set()
                    with anyio.CancelScope(shield=True):  # the next holder must wait until the thread has left
                        await left.wait()
        finally:
            background.set_at_close.discard(left)


def _leave(background: Background, left: anyio.Event) -> bool:
    """Signal the end of the block to the lock's task, and return whether the client is still open."""

    async def signal() -> None:
        left.set()

    with suppress(NotReady):
        background.result(background.start(signal))
        return True
    return False


def blocking_pop(client: BlockingClient, queue: str, *, ttl: float, grace: float = 0.0) -> Job:
    """Wait indefinitely for a due job and take it, as `pop` does. Ctrl-C ends the wait.

    Args:
        client: The client.
        queue: The queue name.
        ttl: The visibility timeout, in seconds; see `Queue.take`.
        grace: Extra seconds to acknowledge the job if the chain has an outage before the timeout.

    Returns:
        The job. Acknowledge it with `Queue.ack`.

    Raises:
        NotReady: The client is closed.
        TypeError, Rejected: As for `pop`.
    """
    background = client._client.background()
    return background.result(background.start(partial(pop, background.client, queue, ttl=ttl, grace=grace)))
