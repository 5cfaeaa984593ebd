"""The placeholder engine for learners, which do not take part in consensus."""

from bftkit.core.engine import EngineStatus
from bftkit.core.inputs import CaughtUp, EngineInput
from bftkit.core.outputs import EngineOutput


class LearnerEngine:
    """An engine that never votes or proposes.

    A learner receives commits with their proofs from the members.
    """

    def __init__(self, start: int) -> None:
        """Create the engine with `start` as its last committed position."""
        self._position = start

    @property
    def view(self) -> int:
        """Return 0, because learners do not take part in views."""
        return 0

    def start(self, now: int) -> list[EngineOutput]:
        """Return an empty list, because a learner's engine has nothing to start."""
        return []

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Track the last committed position for `status`, without producing any outputs."""
        if isinstance(event, CaughtUp):
            self._position = event.position
        return []

    def status(self) -> EngineStatus:
        """Return a status with the last committed position and no leader."""
        return EngineStatus(0, None, self._position, "learner")
