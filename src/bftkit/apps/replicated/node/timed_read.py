"""Limit the time for which the class's code reads rows, and let blocks pass a long query.

A query runs in slices. Between two of them its transaction is suspended, and the validator executes and commits blocks.
The query keeps the tree of the state on which it has begun, whose nodes the store does not delete meanwhile. So its
answer is that of one state, and the versions that it needs are on the disk, not in memory.
"""

import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from bftkit.apps.replicated.model.transaction import ObjectState, nest
from bftkit.apps.replicated.node.readers import give_way
from bftkit.apps.replicated.state.rows import StateFailure
from bftkit.apps.replicated.state.store import StateStore
from bftkit.apps.replicated.state.tree import Tree
from bftkit.errors import ApplicationError, NotReady

QUERY_LIMIT_S: Final = 5.0
"""How much CPU time a query may take, in seconds. Its pauses, the disk and other threads do not count."""

QUERY_LIFETIME_S: Final = 60.0
"""How long a query may keep its thread and its state in any case, in seconds."""

CHECK_LIMIT_S: Final = 0.3
"""How long the checks of a call may run before a mempool admits it, in seconds. They do not pause."""

SLICE_S: Final = 0.004
"""The time after which a query gives way, at its next access to a row, in seconds."""

_PAUSE_FRAMES: Final = 16


class _Interrupted(BaseException):
    """Ends a query or a check. `except Exception` in the class does not catch it."""


class TimedRead:
    """One query or check, in the thread that has the lock of the rows.

    Args:
        objects: The class's view of the rows, which show the committed state.
        limit_s: The time after which the read is interrupted, at its next access to a row, if its CPU time has not
            reached `QUERY_LIMIT_S` before.
        store: The store of the rows, if the read may give way to blocks.
    """

    def __init__(self, objects: ObjectState, limit_s: float, store: StateStore | None = None) -> None:
        self._objects, self._limit_s, self._store = objects, limit_s, store
        self._give_way = give_way.get() if store else None
        self._began_at = time.monotonic()
        """When the current slice has begun."""
        self._start = self._began_at, time.thread_time()
        self._is_late = False
        self._why = ""
        """Why the read was interrupted."""
        self._pin: ExitStack | None = None
        self._own = self._current = objects.rows.application
        """The tree that the read sees, and the one that all others do."""

    def run[T](self, function: Callable[[], T]) -> T:
        """Call a function that only reads.

        Raises:
            NotReady: It was interrupted. Unless its time was up, another attempt may succeed.
        """
        self._objects.on_access = self._on_access
        try:
            result = function()
            if not self._why:
                return result
        except ApplicationError:
            if not self._why:
                raise
        finally:
            self._objects.on_access = None
            if self._pin is not None:
                self._objects.rows.application = self._current
                self._pin.close()
        raise self._interruption()

    def _interruption(self) -> NotReady:
        return NotReady(f"the node has interrupted the class {self._why}", is_final=self._is_late)

    def _on_access(self, _key: bytes, _size: int) -> None:
        if not self._why and time.monotonic() - self._began_at > SLICE_S:
            wall_s, cpu_s = time.monotonic() - self._start[0], time.thread_time() - self._start[1]
            if wall_s > self._limit_s or cpu_s > QUERY_LIMIT_S:
                self._why, self._is_late = f"after {wall_s:.1f} s, with {cpu_s:.1f} s of CPU time", True
            elif self._store is not None and self._give_way is not None:
                self._pause(self._store, self._give_way)
            self._began_at = time.monotonic()
        if self._why:
            raise _Interrupted

    def _pause(self, store: StateStore, give_way: Callable[[], bool]) -> None:
        nest(_PAUSE_FRAMES)  # the stack must not overflow halfway
        rows = self._objects.rows
        if self._pin is None:
            self._pin = ExitStack()
            self._pin.enter_context(store.pinned())
            self._own = Tree(rows.nodes, store.trees.application)  # the next block changes the shared object
        generation = rows.generation
        with self._objects.suspended():
            rows.application = self._current
            may_continue = give_way()
            self._current, rows.application = rows.application, self._own
        if rows.generation != generation or rows.failure is not None:
            self._why = "for an upgrade, a snapshot or a stop"
        elif not may_continue:
            self._why = "because its caller has left, or until a thread is free"
            raise StateFailure(self._interruption())  # the class is not at fault, so nothing is logged
