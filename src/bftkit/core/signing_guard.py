"""The double-signing guard, which decides which of an engine's statements a member may sign.

A correct member never signs conflicting statements for the same slot (kind, view, position). It does not vote in a view
that it has abandoned, nor at or below a stable checkpoint. Each signed slot is in the same log record as the engine
step that led to it. This record is synced before the signature leaves the node, so a restart restores all slots.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from bftkit.core.engine import SigningRule
from bftkit.core.ids import ZERO_DIGEST, canonical
from bftkit.core.statement import Statement

_UNKNOWN_KIND = SigningRule()


class SignedSlot(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A signed statement in the form in which the double-signing guard persists it."""

    kind: str
    view: int
    position: int
    content: bytes


class StepRecord(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The engine records and the double-signing guard state that one engine step persists."""

    records: tuple[bytes, ...]
    """The engine's records, encoded."""
    replaces_earlier: bool
    """Whether this record supersedes the epoch's earlier step records.

    If true, `signed` holds all signed slots. Otherwise it holds only the newly signed slots.
    """
    min_view: int
    """The value of `SigningGuard.min_view` after the engine step."""
    low_watermark: int
    """The value of `SigningGuard.low_watermark` after the engine step."""
    signed: tuple[SignedSlot, ...]


class SigningGuard:
    """Prevents equivocation by tracking the slots that a member has signed in one epoch."""

    __slots__ = ("_floors", "_rules", "_slots", "low_watermark", "min_view")

    def __init__(self, rules: Mapping[str, SigningRule]) -> None:
        self._rules = rules
        self._slots: dict[tuple[str, int, int], bytes] = {}
        self._floors: dict[int, int] = {}
        """The minimum view at each position, which the rules `per_position` raise. It follows from the slots."""
        self.min_view: int = 0
        """The lowest view in which view-bound statements may still be signed."""
        self.low_watermark: int = 0
        """Log position at or below which the guard refuses to sign statements."""

    def admit(self, statement: Statement) -> str | None:
        """Record a statement that is about to be signed, or return the reason for refusing it.

        The same statement may be signed again for as long as its slot is stored.
        """
        slot = statement.slot
        earlier = self._slots.get(slot)
        # Check this before the limits below: repeating a signed statement is never equivocation, and peers may have
        # lost the first copy.
        if earlier is not None:
            return (
                None if earlier == statement.content else f"a conflicting statement was already signed for slot {slot}"
            )
        # The default rule is the strict one, so a kind that an engine forgot to declare cannot be signed in an
        # abandoned view.
        rule = self._rules.get(statement.kind, _UNKNOWN_KIND)
        if rule.blank:
            return self._admit_blank(statement, rule)
        if 0 < statement.position <= self.low_watermark:
            return f"cannot sign {statement.kind} at {statement.position}: checkpoint {self.low_watermark} is stable"
        is_local = rule.per_position and statement.position > 0
        # A position's minimum view binds every kind, so that a rule which lacks `per_position` is not a loophole.
        floor = max(self._floors.get(statement.position, 0), 0 if is_local else self.min_view)
        # `stable` deletes slots without a position once their view is abandoned, so no such statement is safe there.
        is_abandoned = statement.view < floor and (rule.guarded or statement.position == 0)
        if is_abandoned or (rule.raises_floor is not None and statement.view + rule.raises_floor < floor):
            where = f" at position {statement.position}" if is_local or floor > self.min_view else ""
            return f"cannot sign {statement.kind} in view {statement.view} after joining view {floor}{where}"
        # Such a statement moves this member to a later view, as PBFT's VIEW-CHANGE does (§4.4). It must not vote below
        # that view again.
        if rule.raises_floor is not None:
            if is_local:
                self._floors[statement.position] = statement.view + rule.raises_floor
            else:
                self.min_view = statement.view + rule.raises_floor
        self._slots[slot] = statement.content
        return None

    def _admit_blank(self, statement: Statement, rule: SigningRule) -> str | None:
        """Keep no slot, because there is only one such statement for each view."""
        if statement.position or statement.content != ZERO_DIGEST:
            return f"a statement of the blank kind {statement.kind} has a position or a content"
        self.min_view = self._floor_after(statement, rule)
        return None

    def _floor_after(self, blank: Statement, rule: SigningRule) -> int:
        return self.min_view if rule.raises_floor is None else max(self.min_view, blank.view + rule.raises_floor)

    def admit_messages(self, outputs: list[Any]) -> tuple[list[tuple[Any, str]], list[Statement]]:
        """Admit the statements of an engine step's `Send` and `Broadcast` outputs, whose messages are signed ones.

        Returns:
            Each refused output with the reason, and the new statements, which `record_step` needs.
        """
        refused: list[tuple[Any, str]] = []
        new_slots: list[Statement] = []
        for output in outputs:
            # A message that already has a signature is only being forwarded.
            if getattr(output.message, "signature", None):
                continue
            statement = output.message.statement()
            # Ask before `admit`, which stores the slot: afterwards no statement is new.
            is_new = self.is_new(statement)
            problem = self.admit(statement)
            if problem is not None:
                refused.append((output, problem))
            elif is_new:
                new_slots.append(statement)
        return refused, new_slots

    def record_step(self, records: Sequence[Any], new_slots: list[Statement]) -> StepRecord:
        """Combine an engine step's records and signed slots, so that a crash cannot keep one without the other."""
        signed = tuple([SignedSlot(each.kind, each.view, each.position, each.content) for each in new_slots])
        return StepRecord(tuple(map(canonical, records)), False, self.min_view, self.low_watermark, signed)

    def compact(self, record: Any) -> StepRecord:
        """Forget the abandoned views, and combine an engine's compacted record with all remaining slots.

        The slots in the view just below a minimum view stay, because the member may have to send those messages again.
        """
        self._slots = {slot: content for slot, content in self._slots.items() if not self._is_abandoned(*slot)}
        signed = tuple([SignedSlot(*slot, content) for slot, content in self._slots.items()])
        return StepRecord((canonical(record),), True, self.min_view, self.low_watermark, signed)

    def min_view_at(self, position: int) -> int:
        """Return the lowest view that the kinds with a rule `per_position` still allow at a position."""
        return self._floors.get(position, 0)

    def is_new(self, statement: Statement) -> bool:
        """Return whether a statement must be recorded in the log before it is signed."""
        rule = self._rules.get(statement.kind, _UNKNOWN_KIND)
        if rule.blank:
            return self._floor_after(statement, rule) > self.min_view
        return statement.slot not in self._slots

    def stable(self, position: int) -> None:
        """Refuse all statements at or below a stable checkpoint from now on, and delete their slots.

        Slots without a position are kept from the view just below `min_view` onwards, because a member may have to
        resend the message with which it abandoned that view.
        """
        self.low_watermark = max(self.low_watermark, position)
        self._slots = {
            slot: content
            for slot, content in self._slots.items()
            if slot[2] > self.low_watermark or (slot[2] == 0 and slot[1] + 1 >= self.min_view)
        }
        self._floors = {position: view for position, view in self._floors.items() if position > self.low_watermark}

    def _is_abandoned(self, kind: str, view: int, position: int) -> bool:
        rule = self._rules.get(kind, _UNKNOWN_KIND)
        if position == 0:
            return view + 1 < self.min_view
        if not rule.guarded:
            return False
        if rule.per_position:
            # The log has no other record of a position's minimum view, so the slot that has raised it must stay.
            return view + max(1, rule.raises_floor or 0) < self.min_view_at(position)
        return view + 1 < max(self.min_view, self.min_view_at(position))

    def restore(self, record: StepRecord) -> None:
        """Restore the double-signing guard from a logged engine step."""
        # Such a record contains all slots that still matter.
        if record.replaces_earlier:
            self._slots.clear()
        self.min_view = max(self.min_view, record.min_view)
        self.low_watermark = max(self.low_watermark, record.low_watermark)
        for signed in record.signed:
            self._slots[(signed.kind, signed.view, signed.position)] = signed.content
            rule = self._rules.get(signed.kind, _UNKNOWN_KIND)
            if rule.per_position and rule.raises_floor is not None and signed.position > self.low_watermark:
                floor = max(self.min_view_at(signed.position), signed.view + rule.raises_floor)
                self._floors[signed.position] = floor

    def __len__(self) -> int:
        return len(self._slots)
