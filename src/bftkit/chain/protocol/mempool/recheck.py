"""The stateful check of a selection's stale transactions, so that `propose` gets none that a block has invalidated."""

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.mempool.entry import Entry, first_batch
from bftkit.chain.protocol.mempool.pool import Pool

RECHECK_BATCH = 256
"""The most transactions in one check. The time is looked at between two checks."""


class Recheck:
    """The checks for one selection. They get a tick, and at least one batch in the current state."""

    def __init__(self, context: Context, pool: Pool) -> None:
        self._clock = context.clock
        self._pool = pool
        self._deadline = context.clock.now + context.settings.tick_ms
        self._waiting: list[Entry] = []
        self._checked_in = -1
        """The version of the state in which the last batch was checked."""

    def stale_among(self, entries: list[Entry]) -> list[Entry]:
        """Return the entries that are in the pool, and have not been checked since the last block."""
        version = self._pool.version
        return [each for each in entries if each.checked_in < version and each.data]

    def begin(self, entries: list[Entry]) -> None:
        """Take the entries to check, the most urgent first."""
        self._waiting = list(dict.fromkeys(entries))

    def take_batch(self) -> list[Entry]:
        """Remove and return the next entries that need their check, or none if the time is up."""
        if self._clock.now >= self._deadline and self._checked_in == self._pool.version:
            return []
        while batch := first_batch(self._waiting, RECHECK_BATCH):
            del self._waiting[: len(batch)]
            if stale := self.stale_among(batch):
                self._checked_in = self._pool.version
                return stale
        return []
