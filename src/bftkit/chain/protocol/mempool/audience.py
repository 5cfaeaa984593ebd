"""Which peers get a node's transactions now.

A transaction needs to reach only the leader that proposes it. All others get it in the block. So a validator sends to
its leader and, towards the end of a term, to the next one. A full node sends to the validator that has made the last
block, or else to one other, which passes the transactions on.

All peers get them once the chain is *late*. Then the other validators' clocks must run too, so that a leader which
ignores them is replaced. A leader that makes blocks without them only delays them until its term ends.
"""

from collections import deque
from collections.abc import Collection, Sequence
from typing import NamedTuple

from bftkit.chain.formats.block import Block
from bftkit.chain.formats.slices import WHOLE_BYTES
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.mempool.entry import Entry
from bftkit.chain.protocol.mempool.pool import Pool
from bftkit.chain.protocol.timers import Timer

SPREAD_DIVISOR = 8
"""The least time after which the chain is late, as a fraction (1/N) of the leader timeout."""

COMING_VIEWS = 2
"""For how many views ahead the leaders get the transactions, if they change within an epoch."""


class Receivers(NamedTuple):
    """The peers that get the transactions."""

    first: Collection[bytes]
    """They get them as fast as they take them."""
    others: Collection[bytes] | None = ()
    """They get them at a rate that leaves the uplink to the blocks. None stands for all peers, on a late chain."""

    def include(self, peer: bytes) -> bool:
        """Return whether a peer is among them."""
        return self.others is None or peer in self.first or peer in self.others


class Audience:
    """Chooses the receivers."""

    def __init__(self, context: Context, pool: Pool) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._timers = context.timers
        self._pace = context.pace
        self._pool = pool
        self._last_proposer = b""
        self._was_long = False
        """Whether the last block was long, so that the next one may take a while to show."""
        self._executed_at = self._clock.now
        self._waits_ms: deque[int] = deque(maxlen=2)
        """How long the newest transaction of this pool had waited, in each of the last two blocks that took any."""

    def on_executed(self, block: Block, entries: Sequence[Entry]) -> None:
        """Note a block, and the transactions of the pool that it has applied."""
        self._last_proposer = block.proposer
        self._was_long = len(block.payload) > WHOLE_BYTES
        if entries:
            self._executed_at = self._clock.now
            self._waits_ms.append(self._executed_at - max([each.admitted_at for each in entries]))

    def of_validator(self, state: ChainState, epoch: Epoch, next_block_at: int, *, is_term_over: bool) -> Receivers:
        """Return the receivers of a validator, given when the last block and the pause after it have ended."""
        ordering = epoch.ordering
        leaders = [ordering.leader or ordering.scheduled_leader(ordering.view)]
        if is_term_over:
            leaders.append(state.next_first_leader)
        block_ms = self._pace.timeout_ms // 2
        observed_ms = min(self._waits_ms, default=0)
        if ordering.ordered.height > state.height:
            patience_ms = self._pace.timeout_ms
        elif epoch.proposals.is_proposed():
            patience_ms = max(block_ms, min(2 * observed_ms, self._pace.timeout_ms))
        else:
            patience_ms = self._patience_ms(observed_ms, block_ms)
        if self._await_lateness(patience_ms, next_block_at + max(patience_ms, block_ms if self._was_long else 0)):
            return Receivers(leaders, None)
        if len(ordering.leaders - {None}) < 2:
            return Receivers(leaders)
        return Receivers(leaders, [ordering.scheduled_leader(ordering.view + 1 + at) for at in range(COMING_VIEWS)])

    def of_full_node(self, validators: Sequence[bytes], peers: Collection[bytes]) -> Receivers:
        """Return the receivers of a node without an engine, given the validators among its peers, and all of them."""
        if not validators:
            return Receivers(peers)
        first = [self._last_proposer] if self._last_proposer in validators else validators[:1]
        patience_ms = self._patience_ms(2 * min(self._waits_ms, default=0), self._settings.timeout_ms)
        return Receivers(first, None if self._await_lateness(patience_ms, self._executed_at + patience_ms) else ())

    def _patience_ms(self, observed_ms: int, most_ms: int) -> int:
        return max(self._settings.timeout_ms // SPREAD_DIVISOR, min(observed_ms, most_ms))

    def _await_lateness(self, patience_ms: int, not_before: int) -> bool:
        """Return whether the oldest transaction has waited too long, and set the timer."""
        oldest = next(iter(self._pool.entries.values()))
        late_at = max(oldest.admitted_at + patience_ms, not_before)
        self._timers.set(Timer.SPREAD, late_at)
        return self._clock.now >= late_at
