"""Base classes for objects that can be opened and closed with or without ``async with``."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator
from types import TracebackType
from typing import Any, Self

from bftkit.errors import NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.embedding.home import Home


class Openable(ABC):
    """Base class of nodes, clients and clusters, which run from `__aenter__` to `__aexit__`.

    ``async with X(...) as x:`` opens the object and closes it on exit. ``x = await X(...)`` only opens it, which suits
    notebooks and web frameworks; the caller must then call `close`.
    """

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Open the object."""

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the object, and raise the exception that made it fail, if any."""

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    async def close(self) -> None:
        """Close the object.

        It is safe to call this method repeatedly, or before the object is open.

        If the object failed while it was running, that exception is raised here.
        """
        await self.__aexit__(None, None, None)


class BackgroundNode(Openable):
    """Base class of members and observers.

    A node runs in a background task and cannot be restarted.
    """

    def __init__(self, name: str, run: Callable[..., Awaitable[None]]) -> None:
        """Create a node that executes `run` in a `BackgroundTask` when it is opened."""
        self.name: str = name
        """The name of this member or observer."""
        self._function = run
        self._home: Home | None = None
        self._task: BackgroundTask | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    async def __aenter__(self) -> Self:
        """Start the node and wait until it is listening.

        The node may not be `ready` when this method returns. Startup errors propagate to the caller.
        """
        if self._task is not None:
            raise NotReady(f"node {self.name} can be started only once; open a new node to restart it")
        self._home, self._task = Home("this node"), BackgroundTask(self._function)
        await self._task.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop the node and wait until its storage is closed.

        If the node failed while running, its exception is raised here.
        """
        if self._task is None or self._home is None:
            return
        self._home.require()
        try:
            await self._wind_down(self._task, is_orderly=kind is None)
        finally:
            await self._task.cancel()
        if self._task.failure not in (None, error):
            raise self._task.failure

    async def _wind_down(self, task: BackgroundTask, *, is_orderly: bool) -> None:
        # After an error, skip the graceful shutdown. The other members elect a new leader after a timeout.
        if is_orderly:
            self.stop()
            await task.ended.wait()

    @abstractmethod
    async def ready(self) -> None:
        """Wait until the node can serve reads.

        Raises:
            NotReady: The node stopped before it became ready.
        """

    @abstractmethod
    async def run_until_stopped(self) -> None:
        """Wait until the node has stopped."""

    @abstractmethod
    def stop(self) -> None:
        """Request a graceful shutdown.

        This method may also be called before or during startup.
        """
