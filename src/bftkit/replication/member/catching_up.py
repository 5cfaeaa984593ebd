"""Whether a replica is in step with its group, judged by how long it takes to reach the positions that peers report."""

from collections import deque

IN_STEP_CHECKS = 5
"""Number of consecutive checks that a lagging replica must pass to count as caught up.

A check passes if the replica has the decisions that the group had at the previous check. Under load a replica is never
exactly level, and a single check could pass merely because it ran just after a fetch.
"""

EXECUTION_CHECKS = 3
"""Execution lag, in health checks, that a caught-up replica may have. A busy group has a similar backlog."""

BEHIND_CHECKS = 10
"""A replica counts as lagging once it is missing decisions that the group made this many checks ago."""


class CatchingUp:
    """Detects whether a replica lags behind its group. Call `check` at regular intervals."""

    def __init__(self) -> None:
        self.is_behind: bool = False
        """Whether the replica is lagging, or has not yet kept up for long enough to count as caught up."""
        self._targets: deque[int] = deque(maxlen=BEHIND_CHECKS)
        """The group's position at each recent check, oldest first."""
        self._in_step = 0

    @property
    def is_known(self) -> bool:
        """Whether `check` has been called, so that `is_behind` is meaningful."""
        return bool(self._targets)

    def check(self, target: int, decided: int, executed: int) -> None:
        """Compare the group's position, `target`, with the locally decided and executed positions."""
        if not self._targets:
            self.is_behind = executed < target
        elif self.is_behind:
            older = self._targets[max(0, len(self._targets) - EXECUTION_CHECKS)]
            self._in_step = self._in_step + 1 if decided >= self._targets[-1] and executed >= older else 0
            self.is_behind = self._in_step < IN_STEP_CHECKS
        # Ignore slow execution: overload affects all members, so redirecting clients would not help.
        elif len(self._targets) == BEHIND_CHECKS and decided < self._targets[0]:
            self.is_behind, self._in_step = True, 0
        self._targets.append(target)
