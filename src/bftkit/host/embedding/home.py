"""Detect when a node or client is used from the wrong process, thread or event loop."""

import threading

from bftkit.errors import NotReady
from bftkit.host.embedding.background import asyncio_loop, running_loop
from bftkit.host.embedding.forks import fork_count


class Home:
    """The process, thread and event loop in which an object was opened."""

    __slots__ = ("_forks", "_loop", "_name", "_thread")

    def __init__(self, name: str) -> None:
        """Record the running event loop.

        `name` describes the object in error messages, such as "this client".
        """
        self._name = name
        self._forks = fork_count()
        self._thread = threading.get_ident()
        self._loop = running_loop()

    @property
    def is_this_process(self) -> bool:
        """Whether the caller is in the process that opened the object, rather than in a forked child."""
        return fork_count() == self._forks

    def require_process(self) -> None:
        """Raise `NotReady` if called in a forked child."""
        if not self.is_this_process:
            raise NotReady(
                f"{self._name} belongs to the parent process; open a new instance in this process", is_final=True
            )

    def require(self) -> None:
        """Raise `NotReady` unless called from the event loop that opened the object."""
        # Clients call this for each command. In asyncio one comparison is enough: a loop runs in one thread only, and a
        # forked child has no running loop at first.
        if self._loop is not None and asyncio_loop() is self._loop:
            return
        self.require_process()
        if threading.get_ident() != self._thread:
            raise NotReady(
                f"{self._name} belongs to the event loop of another thread; use bftkit.blocking in threads",
                is_final=True,
            )
        if self._loop is not running_loop():
            raise NotReady(
                f"{self._name} belongs to another event loop; use it in the loop that opened it, or open another "
                "one here (in pytest, the fixture and its tests need the same loop scope)",
                is_final=True,
            )
