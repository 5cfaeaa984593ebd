"""The calls of a block that no client has sent: due timers before its commands, and hooks after them."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, Protocol

from bftkit.app.execution.blocks import milliseconds_of
from bftkit.app.execution.governing import Evidence, GroupView
from bftkit.protocol.reconfig.governance import ChangeOutcome

RETRY_MS = 1_000
"""Pause before the next block for a state machine whose timer has failed: it may fail in every block."""


class Hook(NamedTuple):
    """One such call."""

    call: Callable[[], object]
    client: bytes | None = None
    """What `caller()` returns in it."""


class BlockHooks(Protocol):
    """The hooks of one state machine."""

    @property
    def timers(self) -> object:
        """What `schedule` writes to; None unless the application is typed."""
        ...

    @property
    def at_end(self) -> Sequence[Hook]:
        """The calls after the commands of each block."""
        ...

    @property
    def on_change(self) -> Sequence[Callable[[ChangeOutcome], object]]:
        """What is called with the outcome of each request to change the group."""
        ...

    @property
    def on_evidence(self) -> Sequence[Callable[[Evidence], object]]:
        """What is called with evidence."""
        ...

    def next_due_ms(self) -> int | None:
        """Return the time for which the state machine wants a block, or None."""
        ...

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Return the calls before the commands of a block with this time; each runs before the next is taken."""
        ...


def group_hooks(hooks: BlockHooks, group: GroupView) -> Iterator[Hook]:
    """Yield the first calls of a block: those with outcomes of requests, and those with evidence."""
    for outcome in group.outcomes:
        yield from (Hook(partial(call, outcome)) for call in hooks.on_change)
    if group.evidence is not None:
        yield from (Hook(partial(call, group.evidence)) for call in hooks.on_evidence)


class BytesHooks:
    """The optional methods `next_due`, `on_time`, `end_of_block`, `on_change` and `on_evidence` of a `StateMachine`."""

    timers: object = None

    def __init__(self, machine: Any) -> None:
        self._machine = machine
        self._next_due: Callable[[], datetime | None] | None = getattr(machine, "next_due", None)
        self.at_end: Sequence[Hook] = (Hook(machine.end_of_block),) if hasattr(machine, "end_of_block") else ()
        self.on_change: Sequence[Callable[[ChangeOutcome], object]] = _methods(machine, "on_change")
        self.on_evidence: Sequence[Callable[[Evidence], object]] = _methods(machine, "on_evidence")
        self._not_before_ms = 0
        """Only this replica's wish for a block waits for that. Each block calls a timer that is due."""

    def next_due_ms(self) -> int | None:
        """Return the time for which the state machine wants a block, or None."""
        try:
            due_ms = self._due_ms()
        except Exception:  # `due` raises it again in the next block, where the node logs it
            return None
        return None if due_ms is None else max(due_ms, self._not_before_ms)

    def _due_ms(self) -> int | None:
        due = None if self._next_due is None else self._next_due()
        return None if due is None else milliseconds_of(due)

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Return the one call that runs `on_time` if `next_due` has come."""
        return () if self._next_due is None else (Hook(lambda: self._fire(time_ms)),)

    def _fire(self, time_ms: int) -> None:
        due_ms = self._due_ms()
        if due_ms is not None and due_ms <= time_ms:
            self._not_before_ms = time_ms + RETRY_MS
            self._machine.on_time()
            self._not_before_ms = 0


def _methods(machine: Any, name: str) -> tuple[Any, ...]:
    return (getattr(machine, name),) if hasattr(machine, name) else ()
