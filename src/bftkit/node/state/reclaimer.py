"""Schedule the work that returns a database's free space and erases its deleted rows (decision 0111)."""

from collections.abc import Callable

from bftkit.host.clock import Clock
from bftkit.protocol.state.database import Database

CHECK_EVERY_MS = 1_000
"""Interval at which a database that has changed is checked for free space."""

IDLE_MS = 5_000
"""Time without a commit after which all free space is returned."""


class Reclaimer:
    """Decides when to call `Database.reclaim`.

    The event loop may read the properties and call `erase`. The application thread calls the other methods.
    """

    def __init__(self, clock: Clock, remove_copies: Callable[[], None]) -> None:
        """Create a schedule that calls `remove_copies` at the start of each erasure."""
        self._clock = clock
        self._remove_copies = remove_copies
        self._committed_at = self._checked_at = clock.now_ms()
        self._is_clean = False
        """Whether all free space has been returned since the last commit."""
        self.is_busy: bool = False
        """Whether the last step left work for the next step."""
        self._wanted = self._erasing = self._erased = 0
        """The heights of the last erasure that was requested, started and finished."""

    @property
    def is_due(self) -> bool:
        """Whether `step` should be called."""
        has_changed = not self._is_clean and self._clock.now_ms() >= self._checked_at + CHECK_EVERY_MS
        return has_changed or self.is_busy or self._erased < self._wanted

    def on_commit(self) -> None:
        """Record that the database has changed."""
        self._committed_at, self._is_clean = self._clock.now_ms(), False

    def erase(self, height: int) -> bool:
        """Request the erasure of the rows that were deleted up to `height`, and return whether it is complete."""
        self._wanted = max(self._wanted, height)
        return self._erased >= height

    def step(self, database: Database, oldest: int) -> None:
        """Do a bounded amount of work on a database that holds no tree nodes of states below height `oldest`."""
        self._checked_at, wanted = self._clock.now_ms(), self._wanted
        if self._erased == self._erasing < wanted <= oldest:  # a later request waits for the running rewrite
            self._remove_copies()
            database.request_rewrite()
            self._erasing = wanted
        is_thorough = self._erased < self._erasing or self._checked_at >= self._committed_at + IDLE_MS
        self.is_busy = not database.reclaim(is_thorough=is_thorough)
        if is_thorough and not self.is_busy:
            self._erased, self._is_clean = self._erasing, True
