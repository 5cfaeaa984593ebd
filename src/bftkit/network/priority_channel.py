"""A bounded channel with priorities: many senders, one consumer that receives lists, one wake-up for each list."""

from collections import deque
from collections.abc import Sequence
from typing import Generic, NamedTuple, TypeVar

import anyio
import anyio.lowlevel

from bftkit.errors import ConfigurationError
from bftkit.observability.stage_times import StageTimes

CONTROL = 0
"""Epoch changes, checkpoints, view changes: they come first, as other messages may depend on them."""
PROPOSALS = 1
"""Proposals and votes."""
CLIENTS = 2
"""Client envelopes."""
BULK = 3
"""Batch bodies and state transfer: they can be requested again."""

DRAIN_LIMIT = 1024
"""Default for the most items that one `receive` returns."""
SHARE_DIVISOR = 16
"""Each priority with waiting items gets at least one sixteenth of a full drain."""

T = TypeVar("T")


class ChannelStatistics(NamedTuple):
    """The state and the counters of a channel; each tuple has one entry for each priority."""

    depth: tuple[int, ...]
    """Items in the channel now."""
    capacity: tuple[int, ...]
    """Most items that it may hold."""
    high_water: tuple[int, ...]
    """Greatest depth so far."""
    sent: tuple[int, ...]
    """Items accepted so far."""
    refused: tuple[int, ...]
    """Items that `send_nowait` and `send_many_nowait` refused because the priority was full."""
    waiting_senders: tuple[int, ...]
    """Tasks that are blocked in `send` now."""


class _Waiter(Generic[T]):
    """A blocked sender and its item."""

    __slots__ = ("accepted", "item", "wakeup")

    def __init__(self, item: T) -> None:
        self.item = item
        self.wakeup = anyio.Event()
        self.accepted = False


class PriorityChannel(Generic[T]):
    """Carries items from many tasks to one, the most urgent first, in lists.

    Priority 0 is the most urgent. Items of one priority are received in the order in which they were sent. A drain of
    up to `limit` items serves urgent priorities first, but every priority that has items waiting gets at least
    ``max(1, limit // 16)`` places (or as many as it has items), so that urgent items cannot starve the others. An item
    with `d` items of its own priority before it leaves after at most ``d // max(1, limit // 16) + 1`` drains.

    All calls must come from the event loop's own thread.

    Raises:
        ConfigurationError: there is no priority or more than 16, a capacity is below 1, or `limit` is below the number
            of priorities.
    """

    __slots__ = (
        "_busy",
        "_capacities",
        "_closed",
        "_high_water",
        "_limit",
        "_queues",
        "_received",
        "_refused",
        "_share",
        "_waiters",
        "_wakeup",
        "times",
    )

    def __init__(self, capacities: Sequence[int], limit: int = DRAIN_LIMIT) -> None:
        if not capacities or min(capacities) < 1:
            raise ConfigurationError(f"a channel needs one capacity of at least 1 per priority, not {list(capacities)}")
        # Each priority is guaranteed a share of every drain, and all shares together must fit into one.
        if len(capacities) > min(limit, SHARE_DIVISOR):
            raise ConfigurationError(f"a drain of {limit} items cannot serve {len(capacities)} priorities")
        self._capacities = tuple(capacities)
        self._limit = limit
        self._share = max(1, limit // SHARE_DIVISOR)
        self._queues: tuple[deque[T], ...] = tuple(deque() for _ in capacities)
        self._waiters: tuple[deque[_Waiter[T]], ...] = tuple(deque() for _ in capacities)
        self._received = [0] * len(capacities)
        self._refused = [0] * len(capacities)
        self._high_water = [0] * len(capacities)
        self._wakeup: anyio.Event | None = None
        self._busy = False
        self._closed = False
        self.times: StageTimes = StageTimes()
        """How long items wait, and how long the consumer works between two calls of `receive`."""

    def send_nowait(self, priority: int, item: T) -> bool:
        """Add an item if there is room; return False, and count it as refused, if there is none.

        Raises:
            anyio.ClosedResourceError: the channel is closed.
        """
        queue = self._queues[priority]
        if len(queue) >= self._capacities[priority] or self._closed:
            self._require_open()
            self._refused[priority] += 1
            return False
        queue.append(item)
        if self._wakeup is not None:
            self._wake()
        return True

    def send_many_nowait(self, priority: int, items: Sequence[T]) -> int:
        """Add as many of the items as there is room for, in order; return how many, and count the rest as refused.

        Raises:
            anyio.ClosedResourceError: the channel is closed.
        """
        self._require_open()
        queue = self._queues[priority]
        room = self._capacities[priority] - len(queue)
        accepted = items if len(items) <= room else items[:room]
        queue.extend(accepted)
        self._refused[priority] += len(items) - len(accepted)
        if self._wakeup is not None and accepted:
            self._wake()
        return len(accepted)

    async def send(self, priority: int, item: T) -> None:
        """Add an item; wait while the priority is full.

        It does not yield to the event loop if there is room, as the capacity limits how long a sender can continue. If
        a waiting sender is cancelled, its item is not sent, unless the consumer made room in the same turn of the loop.

        Raises:
            anyio.ClosedResourceError: the channel is closed, or was closed before there was room.
        """
        self._require_open()
        if len(self._queues[priority]) < self._capacities[priority]:
            self._queues[priority].append(item)
            if self._wakeup is not None:
                self._wake()
            return
        waiter = _Waiter(item)
        self._waiters[priority].append(waiter)
        try:
            await waiter.wakeup.wait()
        except BaseException:
            # `close` removes the waiters that it wakes, and the task may be cancelled in the same turn.
            if not waiter.accepted and waiter in self._waiters[priority]:
                self._waiters[priority].remove(waiter)
            raise
        if not waiter.accepted:
            raise anyio.ClosedResourceError

    async def receive(self) -> list[T]:
        """Return the waiting items, at most `limit`, the most urgent first; wait if there is none.

        It always yields to the event loop once before it removes items. So a cancelled consumer loses nothing, and
        items that arrive meanwhile are in the same list.

        Raises:
            anyio.EndOfStream: the channel is closed and empty.
            anyio.BusyResourceError: another task is receiving.
        """
        if self._busy:
            raise anyio.BusyResourceError("receiving from")
        self._busy = True
        # The consumer has processed the previous list once it asks for the next one.
        self.times.done()
        try:
            if any(self._queues):
                await anyio.lowlevel.checkpoint()
            elif self._closed:
                raise anyio.EndOfStream
            else:
                await self._wait_for_items()
        finally:
            self._busy = False
        return self.receive_nowait()

    def receive_nowait(self) -> list[T]:
        """Return the waiting items, at most `limit`, the most urgent first; the list may be empty.

        Raises:
            anyio.EndOfStream: the channel is closed and empty.
        """
        depths = [len(queue) for queue in self._queues]
        if self._closed and not any(depths):
            raise anyio.EndOfStream
        takes = depths if sum(depths) <= self._limit else self._shares(depths)
        drained: list[T] = []
        for priority, take in enumerate(takes):
            if not take:
                continue
            queue = self._queues[priority]
            # Only a drain makes a queue shorter, so measuring here finds the greatest depth without any cost for
            # senders.
            self._high_water[priority] = max(self._high_water[priority], depths[priority])
            if take == depths[priority]:
                drained.extend(queue)
                queue.clear()
            else:
                drained.extend([queue.popleft() for _ in range(take)])
            self._received[priority] += take
            if self._waiters[priority]:
                self._admit(priority)
        if drained:
            self.times.take(len(drained))
        return drained

    def record_bypass(self, priority: int, items: int) -> bool:
        """Count items that the sender processes itself, in place of the consumer; return False if they must queue.

        This is allowed only while the consumer is idle. The caller must call `times.done` in the same turn of the
        event loop, or the idle time after it would count as work.
        """
        if self._wakeup is None or self._closed:
            return False
        self._received[priority] += items
        self.times.first()
        self.times.take(items)
        return True

    def close(self) -> None:
        """Accept no further items; those in the channel can still be received, those of blocked senders are dropped."""
        self._closed = True
        for waiters in self._waiters:
            for waiter in waiters:
                waiter.wakeup.set()
            waiters.clear()
        if self._wakeup is not None:
            self._wake()

    def statistics(self) -> ChannelStatistics:
        """Return the present state and the counters."""
        depth = tuple(len(queue) for queue in self._queues)
        return ChannelStatistics(
            depth=depth,
            capacity=self._capacities,
            high_water=tuple(max(pair) for pair in zip(self._high_water, depth, strict=True)),
            # Each item was received or still waits, so senders need not count.
            sent=tuple(sum(pair) for pair in zip(self._received, depth, strict=True)),
            refused=tuple(self._refused),
            waiting_senders=tuple(len(waiters) for waiters in self._waiters),
        )

    def _require_open(self) -> None:
        if self._closed:
            raise anyio.ClosedResourceError

    def _wake(self) -> None:
        # Clearing the event here limits the consumer to one wake-up per drain, however many items arrive.
        if self._wakeup is not None:
            self.times.first()
            self._wakeup.set()
            self._wakeup = None

    async def _wait_for_items(self) -> None:
        self._wakeup = wakeup = anyio.Event()
        try:
            await wakeup.wait()
        finally:
            self._wakeup = None

    def _shares(self, depths: Sequence[int]) -> list[int]:
        """Divide a full drain among the priorities: the guaranteed places first, the rest by urgency."""
        takes = [min(depth, self._share) for depth in depths]
        left = self._limit - sum(takes)
        for priority, depth in enumerate(depths):
            extra = min(depth - takes[priority], left)
            takes[priority] += extra
            left -= extra
        return takes

    def _admit(self, priority: int) -> None:
        """Move items of blocked senders into the room that a drain has made, in order of arrival."""
        queue, waiters = self._queues[priority], self._waiters[priority]
        while waiters and len(queue) < self._capacities[priority]:
            waiter = waiters.popleft()
            queue.append(waiter.item)
            waiter.accepted = True
            waiter.wakeup.set()
