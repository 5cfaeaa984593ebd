"""The placeholder engine for learners, which do not take part in consensus."""

from bftkit.core.engine import EngineStatus
from bftkit.core.inputs import CaughtUp, EngineInput
from bftkit.core.outputs import EngineOutput


class LearnerEngine:
    """An engine that never votes or proposes. A learner receives commits with their proofs from the members."""

    def __init__(self, start: int) -> None:
        """Start after a committed position."""
        self._position = start

    @property
    def view(self) -> int:
        """Return 0: a learner takes part in no view."""
        return 0

    def start(self, now: int) -> list[EngineOutput]:
        """Return no outputs."""
        return []

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Record the position of the commits that the replica has received, for `status`; return no outputs."""
        if isinstance(event, CaughtUp):
            self._position = event.position
        return []

    def status(self) -> EngineStatus:
        """Return the last committed position; the leader is unknown."""
        return EngineStatus(0, None, self._position, "learner")
