"""Keep a validator that has lost its log from signing where it may have signed before.

The node first passes a barrier in which its own answer does not count. No block above that barrier's height was final
when the log was lost. So the key has voted for no result above the next height, and has run the engine of no epoch
that begins after the barrier's height. The node follows the chain as a full node until such an epoch begins.

Its status names that epoch, so that the leader of an idle chain ends its term with an empty block. A false claim must
cost little: it shortens no term, and it makes no block due, or a validator could have any correct leader replaced.
"""

from collections.abc import Collection

from bftkit.chain.protocol.barrier import Barriers
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Write
from bftkit.chain.protocol.records import LostLog
from bftkit.chain.protocol.state import ChainState

UNKNOWN = 1 << 62
"""Stands for a height that may be any."""


class Abstention:
    """What this key may have signed without a record in its log."""

    def __init__(self, context: Context, barriers: Barriers, lost: LostLog | None) -> None:
        self._context, self._barriers = context, barriers
        self.height: int = -1 if lost is None else UNKNOWN if lost.height is None else lost.height
        """The highest height at which the key may have voted. It has run only the engines of epochs below it."""

    def holds(self, state: ChainState) -> bool:
        """Return whether the key must stay out of the epoch after a state."""
        return state.epoch < self.height

    def first_epoch(self, state: ChainState) -> int:
        """Return the lowest epoch in which the key may vote, or 0 if that has begun or is not known yet."""
        return self.height if state.epoch < self.height < UNKNOWN else 0

    def ask(self, state: ChainState, connected: Collection[bytes]) -> None:
        """Request the barrier if it is needed, and if a quorum can answer."""
        if self.height == UNKNOWN and not self._barriers.rounds and state.validators.is_quorum(connected):
            self._barriers.request()

    def on_barrier(self, state: ChainState) -> None:
        """Take note that a barrier has passed at the last block of a state."""
        if self.height == UNKNOWN:
            self.height = state.height + 1
            self._context.outputs.append(Write(LostLog(self.height)))
