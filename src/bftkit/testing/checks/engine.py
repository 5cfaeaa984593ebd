"""Schedule the checks of engine-specific invariants during a simulated run."""

from collections import defaultdict
from typing import Any

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import Statement
from bftkit.testing.checks.engine_invariants import EngineInvariants, JudgesProofs, NamesLandmarks, RemembersRecords
from bftkit.testing.checks.watched_member import WatchedMember

ENGINE_CHECK_STEPS = 16
"""Maximum number of steps between two full checks of an engine's invariants."""

MAX_PROOFS = 64
"""Maximum number of commit proofs to check after a single step."""


class _LastCheck:
    """State saved from the last check of a member's engine."""

    __slots__ = ("judged", "landmarks", "steps")

    def __init__(self) -> None:
        self.judged = 0
        """The last position whose proof was checked."""
        self.landmarks: Any = None
        """Summary of the engine's state at the last check, or None to force a check after the next step."""
        self.steps = 0
        """Number of steps since the last check."""


class EngineWatch:
    """Applies an engine's own invariants to all honest members of one run.

    Each method returns a description of the violation, or None.
    """

    def __init__(self, invariants: EngineInvariants, start: int = 0) -> None:
        """Create the checker for an epoch whose first position is `start + 1`."""
        self._invariants = invariants
        self._start = start
        self._remembering = invariants if isinstance(invariants, RemembersRecords) else None
        self._landmarks = invariants.landmarks if isinstance(invariants, NamesLandmarks) else None
        self._proved = invariants.proved if isinstance(invariants, JudgesProofs) else None
        self._last_checks: defaultdict[ReplicaIndex, _LastCheck] = defaultdict(_LastCheck)

    def signs(self, member: ReplicaIndex, statement: Statement) -> str | None:
        """Check a statement that an honest member is about to sign."""
        return self._invariants.signs(member, statement)

    def decided(self, position: int, certificate: QuorumCertificate) -> str | None:
        """Check the votes for a decided position."""
        return self._invariants.decided(position, certificate)

    def begins(self, node: WatchedMember) -> str | None:
        """Check a member's engine after startup or snapshot installation."""
        # The positions found on the disk were checked when the earlier incarnation decided them.
        self._last_checks[node.index].judged = max(node.replica.commits.position, self._start)
        return self._look(node)

    def stepped(self, node: WatchedMember) -> str | None:
        """Check the proofs of newly decided positions after a step.

        The engine's invariants are also checked if its state summary has changed or `ENGINE_CHECK_STEPS` steps have
        passed.
        """
        replica, look = node.replica, self._last_checks[node.index]
        engine, position = replica.engine, replica.commits.position
        if position > look.judged:
            judged, look.judged = max(look.judged, self._start), position
            problem = self._judge(node, judged)
            if problem is not None:
                return problem
        now = (
            self._landmarks(engine)
            if self._landmarks is not None
            else (engine.view, position, replica.checkpoints.stable.position)
        )
        # A full check after each step would be slow, so most steps compare only the landmarks.
        if now == look.landmarks and look.steps < ENGINE_CHECK_STEPS:
            look.steps += 1
            return None
        look.landmarks, look.steps = now, 1
        return self._look(node)

    def _look(self, node: WatchedMember) -> str | None:
        return self._invariants.stepped(node.index, node.replica.engine)

    def _judge(self, node: WatchedMember, judged: int) -> str | None:
        if self._proved is None:
            return None
        commits = node.replica.commits
        for entry in commits.after(max(judged, commits.base), MAX_PROOFS) or ():
            problem = self._proved(node.index, node.replica.engine, entry)
            if problem is not None:
                return problem
        return None

    def recorded(self, node: WatchedMember) -> None:
        """Notify the invariants that everything the member's engine has persisted is now durable."""
        if self._remembering is not None:
            self._remembering.recorded(node.index, node.replica.engine)

    def restarted(self, member: ReplicaIndex) -> None:
        """Record that a member has restarted and lost its volatile state."""
        self._last_checks[member].landmarks = None
        self._invariants.restarted(member)
