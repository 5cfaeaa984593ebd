"""Scheduled commands of a typed application. They are rows of its state, so they commit and travel with it."""

from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any, Concatenate, ParamSpec

import msgspec

from bftkit.app.execution.blocks import current_block, milliseconds_of, next_number, require_time
from bftkit.app.execution.context import command_context
from bftkit.app.typed.active_schema import ActiveSchema, Program
from bftkit.app.typed.encoding import decode_plain, decoder_for
from bftkit.app.typed.keys import KeyCodec, field_key
from bftkit.app.typed.procedures import Procedure, procedure_of
from bftkit.app.typed.table import Table
from bftkit.app.typed.transaction import ObjectState
from bftkit.app.typed.values import ValueCodec

P = ParamSpec("P")

TIMERS_PER_BLOCK = 100
"""Most scheduled commands that one block runs. Further blocks follow while more are due."""

NO_TIMER = 0
"""A number that no timer has."""

LIBRARY_FIELDS = "bftkit."
"""Beginning of the names of the library's fields among those of an application; no attribute can have it."""


class Timer(msgspec.Struct, frozen=True, array_like=True):
    """One scheduled command."""

    due_ms: int
    client: bytes | None
    """The caller of the command that has scheduled it; None if a hook did."""
    call: bytes


_TIMERS, _QUEUE, _COUNT = (LIBRARY_FIELDS + name for name in ("timers", "timers_by_time", "timers_made"))
_NUMBER = ValueCodec(int, _COUNT)
_BY_NUMBER = _TIMERS, KeyCodec(_TIMERS, int, _TIMERS), ValueCodec(Timer, _TIMERS)
_BY_TIME = _QUEUE, KeyCodec(_QUEUE, tuple[int, int], _QUEUE), _NUMBER
_split = decoder_for(list[msgspec.Raw])
_ZERO = _NUMBER.encode(0)


class Timers:
    """The scheduled commands in one state, in the order of their times, and then of their numbers."""

    def __init__(self, state: ObjectState, program: Program) -> None:
        self.state = state
        self.schema: ActiveSchema = ActiveSchema(program, state, self.names)
        self._by_number: Table[int, Timer] = Table(state, *_BY_NUMBER)
        self._by_time: Table[tuple[int, int], int] = Table(state, *_BY_TIME)
        self._next_due_ms: int | None = None
        self._looked_at: int | None = None
        """`Rows.generation` for which `_next_due_ms` holds; None after a change of the timers."""

    def next_due_ms(self) -> int | None:
        """Return the time of the first timer, or None. Call it between transactions."""
        generation = self.state.rows.generation
        if self._looked_at != generation:
            first = self.state.run(self._first, may_write=False)
            self._next_due_ms, self._looked_at = None if first is None else first[0], generation
        return self._next_due_ms

    def _first(self) -> tuple[int, int] | None:
        return next(self._by_time.keys(limit=1), None) if self._by_time else None

    def take_due(self, time_ms: int) -> Iterator[Timer]:
        """Yield the timers of a block. Each is removed in a transaction of its own, so one that fails is gone too."""
        for _ in range(TIMERS_PER_BLOCK):
            due_ms = self.next_due_ms()
            if due_ms is None or due_ms > time_ms:
                return
            yield self.state.run(self._take_first, may_write=True)

    def _take_first(self) -> Timer:
        _, number = next(self._by_time.keys(limit=1))
        timer = self._by_number[number]
        self.remove(number)
        return timer

    def add(self, due_ms: int, procedure: Procedure, call: bytes) -> int:
        """Store a timer in the running transaction, and return its number; raises as `schedule`."""
        if self.schema.awaits_upgrade(procedure.name):
            return NO_TIMER  # the members with the old program store nothing either
        call = (commands := self.schema.binding().commands).restrict(procedure, call)
        context, (known, arguments) = command_context(), commands.decode(call)
        if procedure.is_query or known is None or known.schema.is_retired or known.since > context.application_version:
            raise TypeError(f"{procedure.name} is no command of the application in the version that is in force")
        known.require_own(arguments)
        require_time(context.limits)
        number: int = next_number(self.state.load(field_key(_COUNT), _NUMBER, _ZERO))
        self._looked_at = None
        # The largest row first: a command may catch the error of a limit, and must not keep half a timer then.
        self._by_number[number] = Timer(due_ms, context.client, call)
        self._by_time[due_ms, number] = 0
        self.state.store(field_key(_COUNT), _NUMBER, number, _ZERO)
        return number

    def names(self) -> set[str]:
        """Return the names of the commands that are scheduled; this reads all timers."""
        return {decode_plain(_split(timer.call)[0]) for timer in self._by_number.values()}

    def remove(self, number: int) -> bool:
        """Delete a timer in the running transaction; return whether it was waiting."""
        timer = self._by_number.get(number)
        if timer is not None:
            self._looked_at = None
            del self._by_number[number], self._by_time[timer.due_ms, number]
        return timer is not None


def schedule(when: datetime, method: Callable[Concatenate[Any, P], Any], /, *args: P.args, **kwargs: P.kwargs) -> int:
    """Run a command of the application once, when `now()` has reached `when`; return a number for `unschedule`.

    Call it in a command or a hook: ``schedule(now() + timedelta(days=1), Shop.remind, order)``. The command also runs
    in an idle cluster and after a restart, before the clients' commands of its block, and with the same `caller()` as
    the code that scheduled it. If it raises, it has changed nothing and is not tried again; the nodes log the error.
    Before the upgrade that adds a command, scheduling it has no effect.

    Raises:
        TypeError: `when` has no time zone, `method` is no command of the application, or the arguments do not fit.
        Rejected: the limit `clock_ms` is 0, or the call belongs to another group of a sharded cluster.
        RuntimeError: no command or hook of a typed class is being executed.
    """
    procedure = procedure_of(method)
    return _current_timers().add(milliseconds_of(when), procedure, procedure.encode(args, kwargs))


def unschedule(number: int) -> bool:
    """Cancel a scheduled command; return False if it has run or was cancelled. Raises RuntimeError as `schedule`."""
    return _current_timers().remove(number)


def executing_state() -> ObjectState | None:
    """Return the rows of the typed command or hook that is running; None in any other code."""
    current = current_block.get()
    return current[1].state if current is not None and isinstance(current[1], Timers) else None


def executing_schema() -> ActiveSchema | None:
    """Return the schema of the typed command or hook that is running; None in any other code."""
    current = current_block.get()
    return current[1].schema if current is not None and isinstance(current[1], Timers) else None


def _current_timers() -> Timers:
    current = current_block.get()
    if current is None or not isinstance(current[1], Timers):
        raise RuntimeError("only the commands and hooks of a typed class that a node runs can schedule commands")
    return current[1]
