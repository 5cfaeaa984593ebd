"""Open and close an object, with an ``async with`` block or without one."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator
from types import TracebackType
from typing import Any, Self

from bftkit.errors import NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.embedding.home import Home


class Openable(ABC):
    """Base class of nodes, clients and clusters, which run from `__aenter__` to `__aexit__`.

    ``async with X(...) as x:`` opens and closes. ``x = await X(...)`` only opens, for notebooks and web frameworks:
    call `close` in the end.
    """

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Open the object."""

    @abstractmethod
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the object; raises the error if it has failed."""

    def __await__(self) -> Generator[Any, Any, Self]:
        return self.__aenter__().__await__()

    async def close(self) -> None:
        """Close the object; raises the error if it has failed. To close it again, or before it is open, is allowed."""
        await self.__aexit__(None, None, None)


class BackgroundNode(Openable):
    """Base class of members, observers and sharded machines: each runs once, in a task of its own."""

    def __init__(self, name: str, run: Callable[..., Awaitable[None]]) -> None:
        """Prepare; `run` is the function of a `BackgroundTask`."""
        self.name: str = name
        """The name of this member or observer."""
        self._function = run
        self._home: Home | None = None
        self._task: BackgroundTask | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    async def __aenter__(self) -> Self:
        """Start the node, and wait until it listens, but not until it is `ready`; raises why it cannot start."""
        if self._task is not None:
            raise NotReady("a node can be started only once")
        self._home, self._task = Home("this node"), BackgroundTask(self._function)
        await self._task.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop the node, and wait until its disk is closed; raises why it has failed, if it has."""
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
        # After an error, end at once: the other members elect a leader after a timeout.
        if is_orderly:
            self.stop()
            await task.ended.wait()

    @abstractmethod
    async def ready(self) -> None:
        """Wait until the node answers reads; raises NotReady if it stops."""

    @abstractmethod
    async def run_until_stopped(self) -> None:
        """Wait until the node has stopped."""

    @abstractmethod
    def stop(self) -> None:
        """Let the node end in order, also during or before its start."""
