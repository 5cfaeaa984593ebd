"""How much of its own user's transactions a node holds, so that those which it admits do not wait long.

The node cannot know the chain's capacity, which may depend on the links, the CPU or the application. So it watches how
its own transactions fare. They *queue* when several blocks have left one behind. The node then holds only as many as
the chain takes from it in `_wait_ms`. A transaction that the leaders omit shows nothing, and neither does a chain that
has stopped.
"""

from collections import deque
from collections.abc import Sequence
from operator import attrgetter
from typing import NamedTuple

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.mempool.entry import Entry

WAIT_TIMEOUTS = 5
"""How long an admitted transaction should wait, in configured leader timeouts, unless blocks are slow."""

QUEUEING_DIVISOR = 4
"""The part (1/N) of that wait from which a transaction queues, and over which the rate must be known."""

LEAST_BYTES = 16 << 10
"""What a node may always hold, so that a light user is served beside heavy ones at other nodes."""

LEAST_BYTES_AT_FIRST = 256 << 10
"""The same until a transaction has really waited too long. A burst at another node may only delay it briefly."""


class _Served(NamedTuple):
    at: int
    size: int


class Entrance:
    """The limit for this node's share of its pool."""

    def __init__(self, context: Context) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._wait_ms = WAIT_TIMEOUTS * context.settings.timeout_ms
        self._waiting: deque[Entry] = deque()
        """This node's transactions, oldest first. Some may have left."""
        self._block_times: deque[int] = deque(maxlen=context.settings.genesis.depth + 2)
        """When the last blocks were executed. A transaction from before these could have been in one of them."""
        self._served: deque[_Served] = deque()
        """What the blocks have taken from this node while its transactions have queued."""
        self._served_bytes = 0
        """Their total, without the first, which only marks the beginning."""
        self._least_bytes = LEAST_BYTES_AT_FIRST
        self._judged_at = self._clock.now
        """When a block has last left a transaction queueing."""
        self._admitted_at = self._clock.now

    def on_admitted(self, entry: Entry, pool_entries: int) -> None:
        """Note a transaction of this node's user, given how many the pool has."""
        self._admitted_at = self._clock.now
        self._waiting.append(entry)
        if len(self._waiting) > 2 * pool_entries:
            self._waiting = deque([each for each in self._waiting if each.data])

    def on_executed(self, taken: Sequence[Entry], size: int) -> None:
        """Note a block, given this node's transactions that it has removed from the pool, and their size."""
        now = self._clock.now
        times = self._block_times
        times.append(now)
        served = self._served
        oldest = self._oldest_waiting(taken)
        wait_ms = max(WAIT_TIMEOUTS * self._settings.timeout_ms, 2 * (now - times[0]))
        queues_since = min(times[0], now - wait_ms // QUEUEING_DIVISOR)
        if oldest is None or len(times) != times.maxlen or oldest.admitted_at > queues_since:
            served.clear()
            self._served_bytes = 0
            self._least_bytes = LEAST_BYTES_AT_FIRST
            return
        if now >= oldest.admitted_at + wait_ms:
            self._least_bytes = LEAST_BYTES
        self._wait_ms = wait_ms
        self._judged_at = now
        if served and not size:
            return
        self._served_bytes += size if served else 0
        served.append(_Served(now, size))
        while len(served) > 2 and served[1].at <= now - wait_ms:
            served.popleft()
            self._served_bytes -= served[0].size

    def _oldest_waiting(self, taken: Sequence[Entry]) -> Entry | None:
        """Return the oldest transaction that waits for its turn, and forget the earlier ones."""
        waiting = self._waiting
        newest = max(taken, key=attrgetter("arrival"), default=None)
        while waiting:
            entry = waiting[0]
            if entry.data and entry.is_usable:
                is_passed_over = newest is not None and newest.arrival > entry.arrival and newest.floor <= entry.floor
                if not is_passed_over:
                    return entry
            waiting.popleft()
        return None

    def is_closed(self, held_bytes: int) -> bool:
        """Return whether this node's share has reached what the chain takes in time.

        Until a block has taken one of the queue, it may only be omitted. That can also be true of its rest, so one
        transaction enters now and then in any case, to pass it.
        """
        served = self._served
        if len(served) < 2 or held_bytes < self._least_bytes:
            return False
        now = self._clock.now
        known_ms = self._judged_at - served[0].at
        is_known = QUEUEING_DIVISOR * known_ms >= self._wait_ms and now < self._judged_at + 2 * self._wait_ms
        is_probe_due = now >= self._admitted_at + self._wait_ms
        return is_known and not is_probe_due and held_bytes * known_ms >= self._served_bytes * self._wait_ms
