"""A bounded channel with priorities, whose consumer receives lists; and the priorities of all frames."""

from collections import deque
from collections.abc import Sequence
from typing import Generic, TypeVar

from bftkit.errors import ConfigurationError

CONTROL = 0
"""Votes, checkpoints, epoch changes: they come first, as other messages may depend on them."""

PROPOSALS = 1
"""Proposals and batch bodies."""

CLIENTS = 2
"""Requests of clients, and replies."""

BULK = 3
"""State transfer: it can be requested again."""

DRAIN_LIMIT = 1024
"""Default for the most items that one `receive` returns."""

SHARE_DIVISOR = 16
"""Each priority with waiting items gets at least one sixteenth of a full drain."""

T = TypeVar("T")


class PriorityChannel(Generic[T]):
    """Holds items for one consumer, the most urgent first. No call waits.

    Priority 0 is the most urgent. Items of one priority are received in the order in which they were sent. A drain of
    up to `limit` items serves urgent priorities first, but every priority that has items waiting gets at least
    ``max(1, limit // 16)`` places (or as many as it has items), so that urgent items cannot starve the others. An item
    with `d` items of its own priority before it leaves after at most ``d // max(1, limit // 16) + 1`` drains.

    Raises:
        ConfigurationError: there is no priority or more than 16, a capacity is below 1, or `limit` is below the number
            of priorities.
    """

    __slots__ = ("_capacities", "_limit", "_queues", "_share")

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

    def __len__(self) -> int:
        return sum(map(len, self._queues))

    def send(self, priority: int, item: T) -> bool:
        """Add an item if its priority has room; return whether it had."""
        queue = self._queues[priority]
        if len(queue) >= self._capacities[priority]:
            return False
        queue.append(item)
        return True

    def receive(self) -> list[T]:
        """Remove and return the waiting items, at most `limit`, the most urgent first; the list may be empty."""
        depths = list(map(len, self._queues))
        takes = depths if sum(depths) <= self._limit else self._shares(depths)
        return [queue.popleft() for queue, take in zip(self._queues, takes, strict=True) for _ in range(take)]

    def _shares(self, depths: Sequence[int]) -> list[int]:
        """Divide a full drain among the priorities: the guaranteed places first, the rest by urgency."""
        takes = [min(depth, self._share) for depth in depths]
        left = self._limit - sum(takes)
        for priority, depth in enumerate(depths):
            extra = min(depth - takes[priority], left)
            takes[priority] += extra
            left -= extra
        return takes
