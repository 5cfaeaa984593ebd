"""A connection's bounded send queue, which orders messages by priority and coalesces writes."""

from collections import deque
from collections.abc import Sequence
from typing import Final

import anyio
import anyio.lowlevel

from bftkit.core.channel import BULK, CONTROL, PROPOSALS
from bftkit.errors import ConfigurationError
from bftkit.host.network.transport import PRIORITIES, LinkStatistics

OUTBOX_BYTES: Final = 32 * 1024 * 1024
"""Default queue capacity, in bytes."""
OUTBOX_MESSAGES: Final = 65_536
"""Default queue capacity, in messages."""
WRITE_BYTES: Final = 1024 * 1024
"""Default maximum size of one write, in bytes.

A larger message is written on its own.
"""
FAIR_EVERY: Final = 4
"""Interval, in full writes, at which a lowest-priority message is sent first to prevent starvation."""


class Outbox:
    """A queue that holds messages until the connection's writer task takes them.

    The queue has many senders and one writer, and senders never block.

    A full queue evicts bulk messages to make room for other messages. It evicts the newest first, because the oldest
    are needed soonest. The new message is dropped if it is itself a bulk message, or if eviction cannot free enough
    space.
    """

    __slots__ = (
        "_full_writes",
        "_max_bytes",
        "_max_messages",
        "_queues",
        "_write_bytes",
        "closed",
        "has_overflowed",
        "idle_writer",
        "statistics",
        "waiting_bytes",
        "waiting_messages",
    )

    def __init__(
        self,
        max_bytes: int = OUTBOX_BYTES,
        max_messages: int = OUTBOX_MESSAGES,
        write_bytes: int = WRITE_BYTES,
        statistics: LinkStatistics | None = None,
    ) -> None:
        if min(max_bytes, max_messages, write_bytes) < 1:
            raise ConfigurationError(
                f"outbox limits must be positive, but got {max_bytes=}, {max_messages=} and {write_bytes=}"
            )
        self._max_bytes = max_bytes
        self._max_messages = max_messages
        self._write_bytes = write_bytes
        self._queues: tuple[deque[tuple[int, Sequence[bytes | memoryview]]], ...] = tuple(
            deque() for _ in range(PRIORITIES)
        )
        self.waiting_bytes: int = 0
        """Number of queued bytes."""
        self.waiting_messages: int = 0
        """Number of queued messages."""
        self._full_writes = 0
        self.idle_writer: anyio.Event | None = None
        """The writer task's wake-up event, or None if the task is busy.

        While the task is idle, a sender may write directly.
        """
        self.closed: bool = False
        """Whether the connection has ended.

        If true, new messages are dropped.
        """
        self.has_overflowed: bool = False
        """Whether the queue has rejected a non-bulk message since the writer last drained the queue."""
        self.statistics: LinkStatistics = statistics if statistics is not None else LinkStatistics()
        """Traffic counters, which successive connections to the same peer may share."""

    def push(self, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append a message without waking the writer.

        Returns:
            True if the message was queued, False if it was dropped. Drops are counted in `statistics`.
        """
        if self.closed:
            self.statistics.dropped_unconnected += 1
            return False
        size = sum(map(len, buffers))
        full = self.waiting_bytes + size > self._max_bytes or self.waiting_messages >= self._max_messages
        if full and (priority == BULK or not self._make_room(size)):
            self.statistics.dropped_full += 1
            self.has_overflowed |= priority != BULK
            return False
        self._queues[priority].append((size, buffers))
        self.waiting_bytes += size
        self.waiting_messages += 1
        return True

    def wake(self) -> None:
        """Wake the writer task if messages are queued."""
        if self.waiting_messages:
            self.wake_now()

    def wake_now(self) -> None:
        """Wake the writer even if the queue is empty."""
        # Clearing the event here limits the writer to one wake-up per write, however many messages arrive.
        if self.idle_writer is not None:
            self.idle_writer.set()
            self.idle_writer = None

    async def wait(self) -> None:
        """Wait until the writer task is woken by `wake` or `wake_now`.

        This method does not wait if messages are already queued or the outbox is closed.
        """
        if self.waiting_messages or self.closed:
            # A writer that always finds messages must still let other tasks run.
            await anyio.lowlevel.checkpoint()
            return
        self.idle_writer = wakeup = anyio.Event()
        try:
            await wakeup.wait()
        finally:
            self.idle_writer = None

    def take(self) -> bytes:
        """Dequeue the data for one write, starting with the most urgent messages.

        The result is empty if no messages are queued.
        """
        if not self.waiting_messages:
            self.has_overflowed = False
            return b""
        taken: list[bytes | memoryview] = []
        count, room = self.waiting_messages, self._write_bytes
        if self.waiting_bytes <= room:
            for queue in filter(None, self._queues):
                for _, buffers in queue:
                    taken += buffers
                queue.clear()
            size, self.has_overflowed = self.waiting_bytes, False
        else:
            count, size = self._take_some(room, taken)
        self.waiting_bytes -= size
        self.waiting_messages -= count
        return self.join(taken, count)

    def join(self, buffers: Sequence[bytes | memoryview], messages: int) -> bytes:
        """Concatenate the buffers of one write, and count its messages as sent."""
        data, statistics = b"".join(buffers), self.statistics
        statistics.messages_sent += messages
        statistics.bytes_sent += len(data)
        statistics.writes += 1
        return data

    def drop_backlog(self) -> None:
        """Drop the queued consensus messages, because the protocol tolerates their loss.

        Client, address and bulk messages are kept.
        """
        for queue in (self._queues[CONTROL], self._queues[PROPOSALS]):
            self.statistics.dropped_full += len(queue)
            self.waiting_messages -= len(queue)
            self.waiting_bytes -= sum(size for size, _ in queue)
            queue.clear()

    def close(self) -> None:
        """Close the queue, discard its messages, and wake the writer task so that the task exits."""
        self.closed = True
        self.statistics.dropped_unsent += self.waiting_messages
        self.waiting_messages = self.waiting_bytes = 0
        for queue in self._queues:
            queue.clear()
        self.wake_now()

    def _take_some(self, room: int, taken: list[bytes | memoryview]) -> tuple[int, int]:
        """Move as many queued messages as fit in one write to `taken`.

        Returns:
            The number of messages and the number of bytes taken.
        """
        count = size = 0
        self._full_writes += 1
        if self._full_writes % FAIR_EVERY == 0:
            queue = next(queue for queue in reversed(self._queues) if queue)
            size, buffers = queue.popleft()
            taken.extend(buffers)
            count = 1
        for queue in self._queues:
            # The first message is taken even if it is longer than a write: otherwise it would never be sent.
            while queue and (not count or size + queue[0][0] <= room):
                length, buffers = queue.popleft()
                taken.extend(buffers)
                size += length
                count += 1
            # A shorter message of a lower priority must not overtake the one that does not fit.
            if queue:
                break
        return count, size

    def _make_room(self, size: int) -> bool:
        """Evict bulk messages to make room for a new message, and return whether the new message fits.

        Nothing is evicted if eviction cannot free enough space.
        """
        bulk = self._queues[BULK]
        bulk_bytes = sum(length for length, _ in bulk)
        other_bytes, others = self.waiting_bytes - bulk_bytes, self.waiting_messages - len(bulk)
        if other_bytes + size > self._max_bytes or others >= self._max_messages:
            return False
        while self.waiting_bytes + size > self._max_bytes or self.waiting_messages >= self._max_messages:
            length, _ = bulk.pop()
            self.waiting_bytes -= length
            self.waiting_messages -= 1
            self.statistics.dropped_bulk += 1
        return True
