"""Message priorities, and a bounded priority channel that is drained in batches."""

from collections import deque
from collections.abc import Sequence

from bftkit.errors import ConfigurationError

CONTROL = 0
"""The highest priority, used for votes and other short messages, because other messages depend on them."""

PROPOSALS = 1
"""Priority of proposals and blocks."""

CLIENTS = 2
"""Priority of transactions."""

BULK = 3
"""The lowest priority, used for the messages of nodes without voting power."""

DRAIN_LIMIT = 1024
"""Default maximum number of items that `PriorityChannel.receive` returns."""

SHARE_DIVISOR = 16
"""The fraction (1/N) of each `receive` call's limit that is reserved for every priority with queued items."""


class PriorityChannel[T]:
    """A bounded, non-blocking channel with priorities and a single consumer.

    Priority 0 is the highest. Items of equal priority are received in FIFO order. `receive` serves higher priorities
    first, but reserves ``max(1, limit // 16)`` items for each priority, so that none starves. An item queued after `d`
    others of its priority is received within ``d // max(1, limit // 16) + 1`` calls.

    Args:
        capacities: Maximum number of queued items, for each priority.
        limit: Maximum number of items that `receive` returns.

    Raises:
        ConfigurationError: There are no priorities, more than 16 or more than `limit`, or a capacity is below 1.
    """

    __slots__ = ("_capacities", "_limit", "_queues", "_share")

    def __init__(self, capacities: Sequence[int], limit: int = DRAIN_LIMIT) -> None:
        if not capacities or min(capacities) < 1:
            raise ConfigurationError(
                f"invalid channel capacities: {list(capacities)}; expected one or more positive integers"
            )
        # Each priority is guaranteed a share of every drain, and all shares together must fit into one.
        if len(capacities) > min(limit, SHARE_DIVISOR):
            raise ConfigurationError(
                f"too many priorities for a channel with limit={limit}: expected at most {min(limit, SHARE_DIVISOR)}, "
                f"got {len(capacities)}"
            )
        self._capacities = tuple(capacities)
        self._limit = limit
        self._share = max(1, limit // SHARE_DIVISOR)
        self._queues: tuple[deque[T], ...] = tuple(deque() for _ in capacities)

    def __len__(self) -> int:
        return sum(map(len, self._queues))

    def send(self, priority: int, item: T) -> bool:
        """Queue an item, unless its priority is at capacity.

        Args:
            priority: An index into the channel's capacities.
            item: The item to queue.

        Returns:
            Whether the item was queued.
        """
        queue = self._queues[priority]
        if len(queue) >= self._capacities[priority]:
            return False
        queue.append(item)
        return True

    def receive(self) -> list[T]:
        """Remove up to `limit` items from the channel.

        Returns:
            The items, highest priority first; an empty list if the channel is empty.
        """
        depths = list(map(len, self._queues))
        takes = depths if sum(depths) <= self._limit else self._shares(depths)
        return [queue.popleft() for queue, take in zip(self._queues, takes, strict=True) for _ in range(take)]

    def _shares(self, depths: Sequence[int]) -> list[int]:
        """Return how many items to take from each queue.

        Each queue first gets its reserved share, and the remainder is assigned in priority order.
        """
        takes = [min(depth, self._share) for depth in depths]
        left = self._limit - sum(takes)
        for priority, depth in enumerate(depths):
            extra = min(depth - takes[priority], left)
            takes[priority] += extra
            left -= extra
        return takes
