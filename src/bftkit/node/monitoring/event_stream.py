"""Log node events and deliver them to in-process listeners."""

import logging
from collections import deque
from typing import Self
from weakref import WeakSet

import anyio
import msgspec

from bftkit.host.log_lines import defect_in, log_event
from bftkit.node.events import Committed, Missed, NodeEvent, Started, Stopped

MAX_QUEUED = 1024
"""Maximum number of events queued per listener.

When the queue is full, the oldest event is dropped.
"""

_LOGGER = logging.getLogger("bftkit.node")


class EventStream:
    """An asynchronous iterator over a node's future events: ``async for event in node.events()``.

    Iteration ends after `Stopped`. A listener that falls behind receives `Missed` in place of the oldest events.
    """

    def __init__(self) -> None:
        self._waiting: deque[NodeEvent] = deque()
        self._missed = 0
        self._has_more = anyio.Event()
        self._has_ended = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> NodeEvent:
        while not self._waiting:
            if self._has_ended:
                raise StopAsyncIteration
            await self._has_more.wait()
        if self._missed:
            missed, self._missed = self._missed, 0
            return Missed(missed)
        return self._waiting.popleft()

    def put(self, event: NodeEvent) -> None:
        """Queue an event without blocking.

        Args:
            event: The event to deliver. Consecutive `Committed` events are merged.
        """
        last = self._waiting[-1] if self._waiting else None
        if isinstance(event, Committed) and isinstance(last, Committed):
            self._waiting[-1] = Committed(event.height, last.commands + event.commands)
            return
        if len(self._waiting) == MAX_QUEUED:
            self._waiting.popleft()
            self._missed += 1
        self._waiting.append(event)
        self._has_ended = isinstance(event, Stopped)
        if last is None:
            self._has_more.set()
            self._has_more = anyio.Event()


class NodeEvents:
    """Logs a node's events and broadcasts them to all listeners without blocking."""

    def __init__(self, node: str) -> None:
        self._node = node
        # A listener unsubscribes by dropping its stream, as with any iterator: there is nothing to close.
        self._streams: WeakSet[EventStream] = WeakSet()
        self._last: Stopped | None = None
        self._has_started = False

    def publish(self, event: NodeEvent) -> None:
        """Log an event, and send it to all listeners."""
        self.log(event)
        self._has_started = self._has_started or isinstance(event, Started)
        self._send(event)

    def log(self, event: NodeEvent) -> None:
        """Log an event without notifying listeners.

        This method is thread-safe.
        """
        name = str(event.__struct_config__.tag)
        log_event(_LOGGER, event.level, self._node, name, event, **msgspec.structs.asdict(event))

    def committed(self, height: int, commands: int) -> None:
        """Send a `Committed` event to all listeners without logging the event."""
        if self._streams and commands:
            self._send(Committed(height, commands))

    def stopped(self, reason: str, error: BaseException | None = None) -> None:
        """Log and broadcast `Stopped` after a clean shutdown or a failure.

        A failed start is not logged, because the caller receives the exception.
        """
        self._last = Stopped(reason, type(error).__name__ if error is not None else "")
        if error is None:
            log_event(_LOGGER, logging.INFO, self._node, "stopped", self._last, reason=reason)
        elif self._has_started:
            fields = {"reason": reason, "kind": self._last.error}
            log_event(_LOGGER, logging.ERROR, self._node, "failed", self._last, defect_in(error), **fields)
        self._send(self._last)

    def listen(self) -> EventStream:
        """Return a stream of future events.

        If the node has stopped, the stream yields only `Stopped`.
        """
        stream = EventStream()
        if self._last is None:
            self._streams.add(stream)
        else:
            stream.put(self._last)
        return stream

    def _send(self, event: NodeEvent) -> None:
        for stream in tuple(self._streams):
            stream.put(event)
