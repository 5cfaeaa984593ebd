"""Notice a slow or hung disk. The state machine cannot, because it gets no turn while a sync runs."""

import time
from collections.abc import Callable

from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode

MIN_SLOW_S = 0.5
"""A shorter sync is never slow, however short the leader timeout is."""

HUNG_FACTOR = 6
"""A sync that runs for this many times the limit hangs. The node's peers have reported it as silent by then."""

MEMORY_S = 10.0
"""How long a slow sync counts after its end."""


class DiskWatch:
    """Times the syncs of a validator with this leader timeout."""

    def __init__(self, timeout_ms: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit_s, self._clock = max(MIN_SLOW_S, timeout_ms / 2_000), clock
        self._began: float | None = None
        self._slow: tuple[float, float] | None = None
        """The end and the duration of the last slow sync."""

    def run(self, sync: Callable[[], None]) -> None:
        """Run a sync, in the disk's thread."""
        began = self._began = self._clock()
        try:
            sync()
        finally:
            if (now := self._clock()) - began > self._limit_s:
                self._slow = now, now - began
            self._began = None

    def troubles(self) -> list[Trouble]:
        """List the trouble with the disk."""
        began, slow, now = self._began, self._slow, self._clock()
        if began is not None and now - began > HUNG_FACTOR * self._limit_s:
            text = f"a sync of the disk has not ended in {now - began:.1f} s, and this node does nothing meanwhile"
            return [Trouble(TroubleCode.SLOW_DISK, text, costs_votes=True, prevents_readiness=True)]
        if slow is not None and now - slow[0] < MEMORY_S + slow[1]:
            return [Trouble(TroubleCode.SLOW_DISK, f"a sync of the disk has taken {slow[1]:.1f} s")]
        return []
