"""The safety rules of Minimmit, which simulations check across all members. Only tests import this module."""

from collections.abc import Container
from typing import Any

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import block_of, round_of
from bftkit.core.ids import MemberIndex
from bftkit.core.statement import Statement
from bftkit_minimmit.messages import NULLIFY_KIND
from bftkit_minimmit.retransmission import REPEAT, is_waiting
from bftkit_minimmit.state import MAX_VIEWS, VIEWS_AHEAD, State


class MinimmitInvariants:
    """Watches the honest members of one group."""

    def __init__(self, members: int) -> None:
        self._votes: list[dict[int, bytes]] = [{} for _ in range(members)]
        self._nullified: list[set[int]] = [set() for _ in range(members)]
        self._finalized: dict[int, bytes] = {}
        self._notarized: dict[int, set[bytes]] = {}
        self._skipped: set[int] = set()

    def signs(self, member: MemberIndex, statement: Statement) -> str | None:
        """Check that a member votes once in a view, and never after it has voted to skip the view."""
        view = statement.view
        if statement.kind == NULLIFY_KIND:
            self._nullified[member].add(view)
            return None
        if view not in self._votes[member] and view in self._nullified[member]:
            return f"the member votes in view {view} after it has voted to skip the view"
        first = self._votes[member].setdefault(view, statement.content)
        return None if first == statement.content else f"the member votes twice in view {view}"

    def decided(self, position: int, certificate: QuorumCertificate) -> str | None:
        """Check that a finalized view has no other certificate."""
        view = round_of(certificate)
        self._finalized[view] = block_of(certificate)
        self._notarized.setdefault(view, set()).add(block_of(certificate))
        return self._conflict(view)

    def _conflict(self, view: int) -> str | None:
        if view not in self._finalized:
            return None
        if view in self._skipped:
            return f"view {view} is both finalized and nullified"
        return f"view {view} is finalized, and has a second notarized block" if len(self._notarized[view]) > 1 else None

    def stepped(self, member: MemberIndex, engine: Any) -> str | None:
        """Check a member's certificates against all finalizations, and its view and its tables against those."""
        state: State = engine.state
        self._skipped |= state.nullifications.keys()
        for view, certificate in state.notarizations.items():
            self._notarized.setdefault(view, set()).add(block_of(certificate))
        certified = sorted({*state.notarizations, *state.nullifications})
        if state.view != certified[-1] + 1:
            return f"the member is in view {state.view}, but its newest certificate is from view {certified[-1]}"
        if certified[0] < state.finalized_view or certified[-1] > state.finalized_view + MAX_VIEWS:
            return f"the member keeps certificates from view {certified[0]} to view {certified[-1]}"
        if any(view > state.view + VIEWS_AHEAD for _, view in state.collector.tallies):
            return "the member counts votes of views that are far ahead"
        return next(filter(None, map(self._conflict, certified)), None)

    def restarted(self, member: MemberIndex) -> None:
        """Do nothing, because these rules hold across a restart."""

    def forgotten(self, engine: Any, running: Container[str]) -> str | None:
        """Describe pending work that has no running timer, or return None."""
        return "the end of the view" if is_waiting(engine.state) and REPEAT not in running else None
