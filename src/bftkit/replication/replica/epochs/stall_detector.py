"""Detect that an epoch makes no progress, and time the pause before members abandon it (see `fallback.py`).

It affects liveness only. A member signs only after enough members have confirmed *during its pause* that they have
paused too. It resumes voting only after n - f members have confirmed *since its pause* that they have not signed and
are not pausing to sign.

Thus no delay can leave both the signers and the voters without a quorum. Suppose that more than f members sign, and
consider the signer whose pause began last. No signer lets a member resume after that, so all members that confirmed
this pause stay paused, and can still sign. If one of them crashes, the others may have to wait for its restart.
"""

from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.messages import NoProgress, StallPhase

# All of these are counted in periods: `period_ms` is how often a member repeats `NoProgress`.
STALL_VALID_FOR = 6
"""Number of periods after which a member's stall report expires."""
PAUSE_ANNOUNCED_FOR = 8
"""Number of periods for which a member announces its voting pause, so that others may sign the end of the epoch."""
PAUSE_VALID_FOR = 3
"""Number of periods after which a member's pause announcement expires."""


class StallDetector:
    """Tracks each member's stall reports in one epoch.

    Times are in milliseconds.

    A quorum must pause at the same time. So the common wait starts only when enough members are not paused: members
    that resume after an unsuccessful pause wait for those that paused later, and all pause together next time.
    """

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
        self.reset()

    def reset(self) -> None:
        """Resume voting and restart the timeout."""
        self.begin(StallPhase.STALLED, 0)

    def begin(self, phase: StallPhase, now: int) -> None:
        """Enter a phase, and discard the confirmations of the previous one."""
        self.report: NoProgress = NoProgress(phase, now)
        """The message that announces this replica's phase."""
        self.voting_paused: bool = phase is not StallPhase.STALLED
        """Whether engine inputs must be withheld to prevent the engine from voting."""
        self._confirmed: set[ReplicaIndex] = set()
        self._stalled_since = None

    def on_no_progress(
        self, member: ReplicaIndex, now: int, message: NoProgress, *, has_signed: bool
    ) -> NoProgress | None:
        """Record a member's report or answer, and return the answer to send, if any."""
        if message.phase is StallPhase.CONFIRMED:
            if message.since == self.report.since:
                self._confirmed.add(member)
            return None
        is_pause = message.phase is StallPhase.PAUSED
        self._stalled_at[member] = now
        # Members repeat this report during a pause. Only a report after a gap begins a new one.
        if is_pause and not self._is_recent(self._paused_at[member], now, PAUSE_VALID_FOR):
            self._paused_since[member] = now
        self._paused_at[member] = now if is_pause else None
        shared = StallPhase.PAUSED if has_signed or self.report.phase is StallPhase.PAUSED else StallPhase.RESUMING
        return NoProgress(StallPhase.CONFIRMED, message.since) if message.phase is shared else None

    def update(self, now: int, enough: int, to_resume: int, timeout_ms: int) -> bool:
        """Start or end this replica's voting pause as required.

        Args:
            now: The monotonic time in milliseconds.
            enough: Number of members that must agree to abandon the epoch.
            to_resume: Number of members that must agree before this replica votes again.
            timeout_ms: How long `enough` members must report a stall before they pause.

        Returns:
            Whether this replica may now vote to abandon the epoch.
        """
        if self.report.phase is StallPhase.PAUSED:
            if len(self._confirmed) >= enough:
                return True
            if now - self.report.since >= PAUSE_ANNOUNCED_FOR * self._period_ms:
                self.begin(StallPhase.RESUMING, now)
        elif self.report.phase is StallPhase.RESUMING and len(self._confirmed) >= to_resume:
            self.reset()
        elif self._count(self._stalled_at, now, STALL_VALID_FOR) < enough:
            self._stalled_since = None
        elif self._stalled_since is None:
            if self._count_ready_to_pause(now) >= enough:
                self._stalled_since = now
        elif now - self._stalled_since >= timeout_ms:
            self.begin(StallPhase.PAUSED, now)
        return False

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
