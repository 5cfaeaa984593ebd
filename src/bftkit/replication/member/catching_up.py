"""Whether a replica is in step with its group, judged by how long it takes to reach the positions that peers report."""

from collections import deque

IN_STEP_CHECKS = 5
"""Checks in a row in which a replica that has lagged must have the decisions that the group had one check before.
Under load it is never level, and a single check may fall just behind a fetch of commits."""

EXECUTION_CHECKS = 3
"""It must also have executed the decisions that are this many checks old: a busy group has as much to execute."""

BEHIND_CHECKS = 10
"""A replica lags again once it lacks decisions that are this many checks old."""


class CatchingUp:
    """Follows the lag of one replica; call `check` at regular intervals."""

    def __init__(self) -> None:
        self.is_behind: bool = False
        """Whether the replica has lagged, and has not been in step for long enough since."""
        self._targets: deque[int] = deque(maxlen=BEHIND_CHECKS)
        """The group's position at the last checks, the oldest first."""
        self._in_step = 0

    @property
    def is_known(self) -> bool:
        """Return whether the replica was compared with its group at all."""
        return bool(self._targets)

    def check(self, target: int, decided: int, executed: int) -> None:
        """Compare the group's position, `target`, with the positions that are decided and executed here."""
        if not self._targets:
            self.is_behind = executed < target
        elif self.is_behind:
            older = self._targets[max(0, len(self._targets) - EXECUTION_CHECKS)]
            self._in_step = self._in_step + 1 if decided >= self._targets[-1] and executed >= older else 0
            self.is_behind = self._in_step < IN_STEP_CHECKS
        # Slow execution does not count here: under overload it lags at all members, and clients would only move around.
        elif len(self._targets) == BEHIND_CHECKS and decided < self._targets[0]:
            self.is_behind, self._in_step = True, 0
        self._targets.append(target)
