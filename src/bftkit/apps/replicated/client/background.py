"""The event loop in which a `BlockingClient` waits for locks and jobs, and renews leases."""

import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import CancelledError, Future

import anyio
from anyio.from_thread import BlockingPortal

from bftkit.apps.replicated.client.client import Client
from bftkit.errors import NotReady


def closed() -> NotReady:
    """Return the error for a task of a closed client."""
    return NotReady("the client is closed", is_final=True)


class Background:
    """Runs an asynchronous client in a daemon thread. Any other thread of this process may use it."""

    def __init__(self, client: Client) -> None:
        self.client: Client = client
        self.pid: int = os.getpid()
        self.is_closed: bool = False
        self.set_at_close: set[anyio.Event] = set()
        """The events for which shielded tasks wait. Only the event loop uses this set."""
        self._lock = threading.Lock()
        # `start_blocking_portal` joins its thread when it is collected, also in a fork that has no such thread.
        started = Future[BlockingPortal]()
        self._thread = threading.Thread(target=self._run, args=[started], name="bftkit client", daemon=True)
        self._thread.start()
        self._portal = started.result()

    def _run(self, started: Future[BlockingPortal]) -> None:
        async def serve() -> None:
            async with self.client, BlockingPortal() as portal:
                started.set_result(portal)
                await portal.sleep_until_stopped()

        try:
            anyio.run(serve)
        except BaseException as error:
            if started.done():
                raise
            started.set_exception(error)

    def start[T](self, function: Callable[[], Awaitable[T]]) -> Future[T]:
        """Start a task, or raise NotReady."""
        with self._lock:
            if self.is_closed:
                raise closed()
            return self._portal.start_task_soon(function)

    def result[T](self, task: Future[T]) -> T:
        """Wait for a task. Ctrl-C cancels it."""
        try:
            return task.result()
        except CancelledError:
            raise closed() from None
        finally:
            task.cancel()

    def close(self) -> None:
        """Close the client, and only then end the tasks, so that none releases a lease that a thread still uses."""
        with self._lock:
            self.is_closed = True
        self._portal.start_task_soon(self._end)
        self._thread.join()

    async def _end(self) -> None:
        await self.client.__aexit__()
        for event in self.set_at_close:
            event.set()
        await self._portal.stop(cancel_remaining=True)
