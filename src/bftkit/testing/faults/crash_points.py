"""Planned crashes of one simulated member: between two outputs, at a failpoint, or during recovery."""

from collections import Counter

from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import SimulatedCrash
from bftkit.testing.faults.plan import Fault

FAILPOINT_HIT = "failpoint: "
"""Prefix for the counters that record crashes at failpoints."""


class CrashPlan:
    """The crashes and failures planned for a member.

    A fault is counted in `hits` only when it occurs, because the member may never reach the planned point.
    """

    def __init__(self, hits: Counter[str]) -> None:
        self._hits = hits
        self.in_recovery: list[int] = []
        """Number of disk operations before the crash, for each upcoming start in reverse order."""
        self._recovery_fault: Fault | None = None
        """The fault that determines the crash mode and downtime for crashes during recovery."""
        self.fault: Fault | None = None
        """The fault that caused the current crash, or None if the crash was unplanned."""
        self.counts_outputs: bool = False
        """Whether `performing` must be called before each output."""
        self._outputs_left = -1
        self._at_output: Fault | None = None
        self._armed: dict[str, tuple[int, Fault | None]] = {}

    @property
    def armed(self) -> bool:
        """Return whether any failpoint is armed."""
        return bool(self._armed)

    def happens(self, kind: str, fault: Fault | None) -> None:
        """Record that a fault is stopping the member.

        `fault` determines the downtime. If `fault` is None, the crash counts as unplanned.
        """
        self._hits[kind] += 1
        self.fault = fault

    def during_recovery(self, operations: list[int], fault: Fault) -> None:
        """Plan a crash during each of the member's next starts.

        `operations` lists the number of disk operations before each crash, in reverse order.
        """
        self.in_recovery, self._recovery_fault = operations, fault

    def starting(self, disk: SimulatedDisk) -> None:
        """Arm the disk to crash the member if a crash is planned for this start."""
        if self.in_recovery:
            disk.crash_after(self.in_recovery.pop(), lambda: self.happens("crashes_in_recovery", self._recovery_fault))

    def after_outputs(self, count: int, fault: Fault) -> None:
        """Crash after `count` more outputs, unless this incarnation ends first."""
        self._outputs_left, self._at_output, self.counts_outputs = count, fault, True

    def arm(self, failpoint: str, hits: int, fault: Fault | None) -> None:
        """Plan a crash for when the member has reached a failpoint `hits` times, counting across restarts."""
        self._armed[failpoint] = (hits, fault)

    def reached(self, failpoint: str) -> None:
        """Raise SimulatedCrash if `failpoint` is armed and has reached its planned hit count."""
        if failpoint in self._armed:
            hits, fault = self._armed.pop(failpoint)
            # Not yet: the failpoint must be passed `hits` times.
            if hits > 1:
                self._armed[failpoint] = (hits - 1, fault)
                return
            self.happens(FAILPOINT_HIT + failpoint, fault)
            raise SimulatedCrash(f"simulated crash at the failpoint {failpoint}")

    def performing(self) -> None:
        """Count an output that is about to be performed.

        Raises:
            SimulatedCrash: The member is due to crash before this output.
        """
        if self._at_output is not None:
            self._outputs_left -= 1
            if self._outputs_left < 0:
                fault, self._at_output, self.counts_outputs = self._at_output, None, False
                self.happens("crashes_at_output", fault)
                raise SimulatedCrash("simulated crash between two outputs of a step")

    def crashed(self) -> None:
        """Cancel the crash that was planned for the incarnation that just ended."""
        self._at_output, self.counts_outputs = None, False
        self.fault = None

    def clear(self) -> None:
        """Cancel all planned crashes."""
        self.crashed()
        self._armed.clear()
        self.in_recovery.clear()
