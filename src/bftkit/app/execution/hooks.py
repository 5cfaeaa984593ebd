"""The timers and hooks that the node itself calls during a block.

Due timers run before the commands, and end-of-block hooks run after them.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from decimal import Context
from functools import partial
from typing import Any, NamedTuple, Protocol

from bftkit.app.execution.blocks import milliseconds_of
from bftkit.app.execution.decimals import DEFAULT_DECIMALS
from bftkit.app.execution.governing import GroupView

AT_ONCE = 0
"""The due time of work that needs a block but no agreed time."""

RETRY_MS = 1_000
"""Delay before requesting another block after a timer fails, so that a broken timer cannot cause a busy loop."""


class Hook(NamedTuple):
    """A hook or scheduled command."""

    name: str
    """Identifies the hook's events and its failure in the block, such as "bank.settle"."""
    call: Callable[..., object]
    client: bytes | None = None
    """The key that `caller()` returns during the call, or None if there is no caller."""


class BlockHooks(Protocol):
    """The hooks of one state machine."""

    takes_evidence: bool
    """Whether any loaded version of the application has an `on_evidence` hook."""

    @property
    def timers(self) -> object:
        """The timer table used by `schedule`, or None if the application is not typed."""
        ...

    @property
    def decimal_context(self) -> Context:
        """The decimal context of which each call gets a copy."""
        ...

    @property
    def at_end(self) -> Sequence[Hook]:
        """The hooks to run after each block's commands."""
        ...

    @property
    def on_change(self) -> Sequence[Hook]:
        """The hooks that receive the outcome of each reconfiguration request."""
        ...

    @property
    def on_evidence(self) -> Sequence[Hook]:
        """The hooks that receive evidence of equivocation."""
        ...

    def next_due_ms(self) -> int | None:
        """Return the Unix time in milliseconds at which the next timer is due, or None if there is no timer."""
        ...

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Return the timer calls that are due at `time_ms`.

        Run each call before advancing the iterator.
        """
        ...

    def after_commands(self) -> None:
        """Store the library's own data for a block's commands; unlike a hook, this call cannot be skipped."""
        ...


def hooks_of(machine: Any) -> BlockHooks:
    """Return the hooks of a typed or byte-level state machine."""
    return getattr(machine, "__bftkit_hooks__", None) or BytesHooks(machine)


def group_hooks(hooks: BlockHooks, group: GroupView) -> Iterator[Hook]:
    """Yield the `on_change` and `on_evidence` calls, which run first in a block."""
    for outcome in group.outcomes:
        yield from (Hook(hook.name, partial(hook.call, outcome)) for hook in hooks.on_change)
    if group.evidence is not None:
        yield from (Hook(hook.name, partial(hook.call, group.evidence)) for hook in hooks.on_evidence)


class BytesHooks:
    """The optional methods `next_due`, `on_time`, `end_of_block`, `on_change` and `on_evidence` of a `StateMachine`."""

    timers: object = None
    decimal_context: Context = DEFAULT_DECIMALS

    def __init__(self, machine: Any) -> None:
        self._machine = machine
        self._next_due: Callable[[], datetime | None] | None = getattr(machine, "next_due", None)
        self.at_end: Sequence[Hook] = _methods(machine, "end_of_block")
        self.on_change: Sequence[Hook] = _methods(machine, "on_change")
        self.on_evidence: Sequence[Hook] = _methods(machine, "on_evidence")
        self.takes_evidence: bool = bool(self.on_evidence)
        self._not_before_ms = 0
        """Earliest time at which this replica requests a block after a timer failure.

        Any block that is created sooner still runs the timer.
        """

    def next_due_ms(self) -> int | None:
        """Return the Unix time in milliseconds at which the next timer is due, or None if there is no timer."""
        try:
            due_ms = self._due_ms()
        except Exception:  # `due` raises it again in the next block, where the node logs it
            return None
        return None if due_ms is None else max(due_ms, self._not_before_ms)

    def _due_ms(self) -> int | None:
        due = None if self._next_due is None else self._next_due()
        return None if due is None else milliseconds_of(due)

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Return a hook that calls `on_time` if the time from `next_due` has been reached."""
        return () if self._next_due is None else (Hook("on_time", lambda: self._fire(time_ms)),)

    def after_commands(self) -> None:
        """Do nothing, because the library stores no data in a bytes state machine."""

    def _fire(self, time_ms: int) -> None:
        due_ms = self._due_ms()
        if due_ms is not None and due_ms <= time_ms:
            self._not_before_ms = time_ms + RETRY_MS
            self._machine.on_time()
            self._not_before_ms = 0


def _methods(machine: Any, name: str) -> tuple[Hook, ...]:
    return (Hook(name, getattr(machine, name)),) if hasattr(machine, name) else ()
