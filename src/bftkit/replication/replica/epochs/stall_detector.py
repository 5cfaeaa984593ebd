"""Detect that an epoch makes no progress, and time the pause before members abandon it (see `fallback.py`).

It counts which members report no progress, and which of them have paused voting. It affects liveness only.
"""

from bftkit.core.ids import ReplicaIndex

# All of these are counted in periods: `period_ms` is how often a member repeats `NoProgress`.
STALL_VALID_FOR = 6
"""Number of periods after which a member's stall report expires."""
PAUSE_ANNOUNCED_FOR = 8
"""Number of periods for which a member announces its voting pause, so that others may sign the end of the epoch."""
PAUSE_KEPT_FOR = 8
"""Number of periods for which a member stays paused after its last announcement, which may still be in flight."""
PAUSE_VALID_FOR = 3
"""Number of periods after which a member's pause announcement expires."""


class StallDetector:
    """Tracks each member's stall reports in one epoch.

    Times are in milliseconds.

    A quorum must pause at the same time. So the common wait starts only when enough members are not paused: members
    that resume after an unsuccessful pause wait for those that paused later, and all pause together next time.
    """

    __slots__ = ("_own_pause_since", "_paused_at", "_paused_since", "_period_ms", "_stalled_at", "_stalled_since")

    def __init__(self, members: int, period_ms: int) -> None:
        self._period_ms = period_ms
        self.enter_epoch(members)

    def enter_epoch(self, members: int) -> None:
        """Discard all stall reports at the start of a new epoch."""
        self._stalled_at: list[int | None] = [None] * members
        """The time of each member's last stall report."""
        self._paused_at: list[int | None] = [None] * members
        """Time of each member's last pause announcement, or None if its last report was not a pause."""
        self._paused_since: list[int] = [0] * members
        """Start of each member's current pause."""
        self._stalled_since: int | None = None
        """Time since which a quorum has reported no progress without interruption."""
        self._own_pause_since: int | None = None

    @property
    def voting_paused(self) -> bool:
        """Return whether engine inputs must be withheld to prevent the engine from voting."""
        return self._own_pause_since is not None

    def pause_is_announced(self, now: int) -> bool:
        """Return whether this replica's voting pause still entitles other members to abandon the epoch."""
        since = self._own_pause_since
        return since is not None and now - since < PAUSE_ANNOUNCED_FOR * self._period_ms

    def announcement(self, now: int) -> bool | None:
        """Return the `voting_paused` value to broadcast, or None during the silent final phase of a pause."""
        return None if self.voting_paused and not self.pause_is_announced(now) else self.voting_paused

    def on_no_progress(self, member: ReplicaIndex, now: int, *, voting_paused: bool) -> None:
        """Record a member's stall report."""
        self._stalled_at[member] = now
        # Members repeat this report during a pause. Only a report after a gap begins a new one.
        if voting_paused and not self._is_recent(self._paused_at[member], now, PAUSE_VALID_FOR):
            self._paused_since[member] = now
        self._paused_at[member] = now if voting_paused else None

    def update(self, now: int, enough: int, timeout_ms: int) -> bool:
        """Start or end this replica's voting pause as required.

        Args:
            now: The monotonic time in milliseconds.
            enough: Number of members that must agree.
            timeout_ms: How long those members must report a stall before they pause.

        Returns:
            Whether this replica may now vote to abandon the epoch.
        """
        if self._own_pause_since is not None:
            # The pause failed: too few members paused at the same time.
            if now - self._own_pause_since >= (PAUSE_ANNOUNCED_FOR + PAUSE_KEPT_FOR) * self._period_ms:
                self.reset()
                return False
            return self.pause_is_announced(now) and self._count(self._paused_at, now, PAUSE_VALID_FOR) >= enough
        if self._count(self._stalled_at, now, STALL_VALID_FOR) < enough:
            self._stalled_since = None
        elif self._stalled_since is None:
            if self._count_ready_to_pause(now) >= enough:
                self._stalled_since = now
        elif now - self._stalled_since >= timeout_ms:
            self._own_pause_since = now
        return False

    def reset(self) -> None:
        """Resume voting and restart the timeout, because the epoch made progress or too few members paused."""
        self._stalled_since = self._own_pause_since = None

    def _count_ready_to_pause(self, now: int) -> int:
        """Count the stalled members that are either not paused or have already voted to abandon the epoch."""
        return sum(
            self._is_recent(at, now, STALL_VALID_FOR)
            # A pause that is announced for longer than usual never ends.
            and (paused_at is None or paused_at - since > (PAUSE_ANNOUNCED_FOR + 1) * self._period_ms)
            for at, paused_at, since in zip(self._stalled_at, self._paused_at, self._paused_since, strict=True)
        )

    def _count(self, reported_at: list[int | None], now: int, periods: int) -> int:
        return sum(self._is_recent(at, now, periods) for at in reported_at)

    def _is_recent(self, at: int | None, now: int, periods: int) -> bool:
        return at is not None and now - at <= periods * self._period_ms
