"""The interface through which an engine package supplies invariants to `EngineGroup`.

A package registers a class under its engine's name in the entry-point group `bftkit.invariants`. A group creates one
instance from the number of members, and calls its methods for honest members. Only tests import it.
"""

from collections.abc import Container
from functools import lru_cache
from importlib.metadata import entry_points
from typing import Any, Protocol, runtime_checkable

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.ids import MemberIndex
from bftkit.core.log import Commit
from bftkit.core.statement import Statement
from bftkit.errors import EngineError
from bftkit.plugins import engine_if_installed

ENTRY_POINT_GROUP = "bftkit.invariants"
"""Entry-point group that maps an engine's name to its invariants."""


class EngineInvariants(Protocol):
    """Invariants of one engine.

    Each method returns a description of the violation, or None.
    """

    def signs(self, member: MemberIndex, statement: Statement) -> str | None:
        """Check a statement that an honest member is about to sign.

        Args:
            member: Index of the signing member.
            statement: The statement to be signed.

        Returns:
            A description of the violation, or None.
        """
        ...

    def decided(self, position: int, certificate: QuorumCertificate) -> str | None:
        """Check the proof of a decision when the first honest member accepts it.

        Args:
            position: The decided log position.
            certificate: The votes that prove the decision.

        Returns:
            A description of the violation, or None.
        """
        ...

    def stepped(self, member: MemberIndex, engine: Any) -> str | None:
        """Check the state of an honest member's engine.

        The group calls this after some steps, not all.

        Args:
            member: Index of the member.
            engine: The member's engine, which must not be modified.

        Returns:
            A description of the violation, or None.
        """
        ...

    def restarted(self, member: MemberIndex) -> None:
        """Record that a member has restarted and lost its volatile state.

        Args:
            member: Index of the member.
        """
        ...


@runtime_checkable
class RemembersRecords(EngineInvariants, Protocol):
    """Optional extension that observes an engine's durable state, to check that a restart does not lose it."""

    def recorded(self, member: MemberIndex, engine: Any) -> None:
        """Observe an honest member's engine at a point when all its records are durable."""
        ...


@runtime_checkable
class KnowsItsTimers(EngineInvariants, Protocol):
    """Optional extension that checks that a timer is running for each kind of pending work."""

    def forgotten(self, engine: Any, running: Container[str]) -> str | None:
        """Describe pending work that no running timer will resume, or return None.

        The next message may never arrive, so each kind of work needs its own timer. For example, a member that
        has asked for a new view must repeat its request.
        """
        ...


@runtime_checkable
class JudgesProofs(EngineInvariants, Protocol):
    """Optional extension that verifies commit proofs independently of the engine's code."""

    def proved(self, member: MemberIndex, engine: Any, entry: Commit) -> str | None:
        """Check a commit proof that an honest member has accepted from its engine or from a peer."""
        ...


@lru_cache
def _classes() -> dict[str, Any]:
    found: dict[str, Any] = {}
    for point in entry_points(group=ENTRY_POINT_GROUP):
        try:
            found[point.name] = point.load()
        except Exception as error:
            raise EngineError(f"cannot load the invariants of engine {point.name!r}: {error}") from error
    return found


def load_invariants(engine: str, members: int) -> EngineInvariants | None:
    """Create an engine's invariant checker, or return None if the engine's package does not supply a checker."""
    made = _classes().get(engine)
    watch: EngineInvariants | None = made(members) if made is not None else None
    return watch


def invariants_of(spec: EngineSpec, members: int) -> EngineInvariants | None:
    """Create the checker for a specification, unless it only has the name of the installed engine."""
    installed = engine_if_installed(spec.name) if spec.name in _classes() else None
    is_other = installed is not None and not issubclass(spec.options_type, installed.options_type)
    return None if is_other else load_invariants(spec.name, members)
