"""Let a leader wait briefly for the callers of the last block, as long as that pays.

Callers that each wait for their result fall into two groups: one is in the open block, while the other waits for the
next. So blocks are half as full as they could be, and a call takes two of them. If the leader waits until the callers
of the last block are back, both groups share one block from then on. That saves a block's time without its execution,
so the first callers must be back within that time, and the others within as much again.

A wait only delays a steady stream, whose senders do not wait for results. A leader cannot know which kind it serves, so
it tries, and judges each wait by the block that follows. After waits that have not paid, it tries ever more seldom.
"""

from collections import deque
from typing import NamedTuple

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.mempool.pool import Pool

AWAITED_SHARE = 7 / 8
"""The share of the expected bytes for which a leader waits. Transactions differ in length, and some callers leave."""

RECENT_BLOCKS = 4
"""Number of blocks from which the callers are counted and the chain is timed. Some callers are always on their way."""

MIN_AWAITED_BYTES = 2_048
"""Fewer transactions cannot show whether their callers return: a light stream has bursts by chance."""

MIN_BURST = 3
"""Returning callers arrive at least this many times faster during the wait than others do during the block."""

FIRST_BACKOFF = 16
"""How many of its own blocks a leader makes without a wait if its first one has not paid. Each leader learns alone."""

BACKOFF_FACTOR = 4
"""By this factor that number grows with each further such wait, and shrinks with each that pays."""

MAX_BACKOFF = 1_024


class _Flow(NamedTuple):
    """Some transactions, and the time that they have taken."""

    size: int
    took_ms: int

    @property
    def rate(self) -> float:
        return self.size / max(1, self.took_ms)


class _Wait(NamedTuple):
    began_at: int
    patience_ms: int
    pooled_bytes: int
    """What the pool had at the beginning."""
    awaited_bytes: int


class Linger:
    """Decides whether the next block waits. Every validator follows the blocks, because it may lead next."""

    def __init__(self, context: Context, pool: Pool) -> None:
        self._clock = context.clock
        self.longest_ms: int = context.settings.tick_ms // 2 if context.settings.genesis.depth == 1 else 0
        """The longest wait. It costs no leader time, because the other validators notice work only after a tick."""
        self._pool = pool
        self._arrived_at: int | None = None
        """When the certified block has arrived, unless it was fetched."""
        self._is_own = False
        self._committed_at = self._clock.now
        self._applied_count = 0
        self._applied_bytes = 0
        self._execute_ms = 0
        self._wait: _Wait | None = None
        self._gained: _Flow | None = None
        """What has arrived while this leader has waited, since the last commit."""
        self._unaided: deque[_Flow] = deque(maxlen=RECENT_BLOCKS)
        """The last blocks without a wait, each timed from the commit before it."""
        self._open_bytes: deque[int] = deque(maxlen=RECENT_BLOCKS)
        """The transactions of each of the last blocks, with those that have waited for the next."""
        self._backoff = FIRST_BACKOFF
        self._blocks_to_skip = 0

    def await_callers(self, block_bytes: int) -> int:
        """Return until when a leader that could propose now should wait, given the length of a full block."""
        now = self._clock.now
        wait = self._wait
        if wait is None:
            return now
        pooled_bytes = self._pool.data_bytes
        ends_at = wait.began_at + wait.patience_ms * (2 if pooled_bytes > wait.pooled_bytes else 1)
        is_over = now >= ends_at or pooled_bytes >= min(wait.awaited_bytes, block_bytes)
        if self._gained is not None or not is_over:
            self._gained = _Flow(pooled_bytes - wait.pooled_bytes, now - wait.began_at)
        if is_over:
            self._wait = None
        return now if is_over else ends_at

    def on_executed(self, count: int, size: int, took_ms: int) -> None:
        """Note how many transactions a block has taken from the pool, their length, and the time of `execute`."""
        self._execute_ms = took_ms
        self._applied_count = count
        self._applied_bytes = size

    def on_certified(self, arrived_at: int, *, is_own: bool) -> None:
        """Note when a block has arrived that this node has seen from then to its certificate."""
        self._arrived_at = arrived_at
        self._is_own = is_own

    def on_committed(self) -> None:
        """Judge the wait before this block, and plan the next one."""
        self._wait = None
        if self._arrived_at is not None:
            block = _Flow(self._applied_bytes, self._clock.now - self._arrived_at)
            self._open_bytes.append(block.size + self._pool.data_bytes)
            self._learn(block)
            self._wait = self._wait_after(block)
        self._arrived_at = None
        self._gained = None
        self._committed_at = self._clock.now

    def _wait_after(self, block: _Flow) -> _Wait | None:
        pool = self._pool
        saved_ms = block.took_ms - self._execute_ms
        has_several_callers = self._applied_count and self._applied_count + len(pool.entries) > 1
        is_too_slow = saved_ms >= self.longest_ms  # on such links no caller is back in time
        awaited_bytes = int(AWAITED_SHARE * max(self._open_bytes))
        if self._blocks_to_skip or is_too_slow or not has_several_callers or awaited_bytes < MIN_AWAITED_BYTES:
            return None
        return _Wait(self._clock.now, min(saved_ms, self.longest_ms // 2), pool.data_bytes, awaited_bytes)

    def _learn(self, block: _Flow) -> None:
        cycle = _Flow(block.size, self._clock.now - self._committed_at)
        if self._gained is None:
            self._unaided.append(cycle)
            if self._is_own and self._blocks_to_skip:
                self._blocks_to_skip -= 1
        elif self._has_paid(self._gained, block, cycle):
            self._backoff //= BACKOFF_FACTOR
        else:
            self._blocks_to_skip = self._backoff
            self._backoff = min(BACKOFF_FACTOR * self._backoff or 1, MAX_BACKOFF)

    def _has_paid(self, gained: _Flow, block: _Flow, aided: _Flow) -> bool:
        """Return whether the callers have come back in a burst, and the chain has not served fewer in its time."""
        latecomers = _Flow(self._pool.data_bytes, block.took_ms)
        unaided = _Flow(sum(each.size for each in self._unaided), sum(each.took_ms for each in self._unaided))
        return gained.rate > MIN_BURST * latecomers.rate and aided.rate > AWAITED_SHARE * unaided.rate
