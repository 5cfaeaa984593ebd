"""Store the lines of an export in one group's state.

Rows are written through `Table`, as a command writes them, so limits apply and indexes are built.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, get_args

import msgspec

from bftkit.app.execution.blocks import BlockHeader, current_block, milliseconds_of
from bftkit.app.execution.context import CommandContext, executing, set_context
from bftkit.app.execution.shard import Shard, in_shard
from bftkit.app.export.exact_json import from_json
from bftkit.app.export.lines import DataLine, FieldLine, IdempotencyLine, RowLine, TimerLine
from bftkit.app.export.placement import ALL, LinePlacement
from bftkit.app.typed.encoding import dump
from bftkit.app.typed.machine import TypedMachine
from bftkit.app.typed.replicated import StateField
from bftkit.app.typed.shapes import ANY
from bftkit.app.typed.table import Table
from bftkit.app.typed.timers import Timer
from bftkit.core.ids import DECODE_ERRORS


class RowImporter:
    """Writes lines into a state machine that has no rows."""

    def __init__(self, machine: TypedMachine, placement: LinePlacement) -> None:
        self._machine = machine
        self._state = machine.timers.state
        self._placement = placement
        self._tables: dict[str, Table[Any, Any]] = {
            field.name: getattr(part.of(machine.application), attribute)
            for part in machine.interface.parts
            for attribute, field in part.fields.items()
            if field.keys is not None
        }
        self._fields: dict[str, bytes] = {}
        """The encoded value of each plain field that was set."""
        self._last_renumbered: dict[tuple[str, int | None], Any] = {}
        self.renumbered: Counter[str] = Counter()
        """The number of rows in each table that a battery has stored under a new key."""

    @contextmanager
    def importing(self, header: BlockHeader, context: CommandContext, own: Shard) -> Iterator[None]:
        """Write the schema, and provide the context that `add` needs, which is that of a hook."""
        self._state.limits, self._state.initial = context.limits, {}  # without the rows from `__init__`
        token = current_block.set((header, self._machine.timers, context.limits))
        try:
            with in_shard(own), executing(b""):
                set_context(context)
                self._machine.schema.begin()
                self._machine.schema.binding()
                yield
        finally:
            current_block.reset(token)

    def add(self, line: DataLine) -> None:
        """Store a line in a transaction of its own.

        Raises:
            Exception: The line is invalid, is a duplicate, or exceeds a limit, or a `__post_init__` raises.
            StateFailure: The database has failed.
        """
        self._state.run(self._add, line, may_write=True)

    def _add(self, line: DataLine) -> None:
        match line:
            case RowLine():
                self._add_row(line, self._placement.field_of(line))
            case FieldLine():
                field = self._placement.field_of(line)
                value = _value_of(line, field)
                self._require_new(field, self._fields.get(field.name), value, f"value for the field {field.name}")
                self._fields[field.name] = field.values.encode(value)
                self._state.store(field.row, field.values, value, field.default)
            case TimerLine():
                _, call = self._placement.call_of(line)
                self._machine.timers.insert(line.timer, Timer(milliseconds_of(line.due), line.caller, call))
            case IdempotencyLine():
                self._machine.records.insert(line.idempotency_key, line.outcome)

    def _add_row(self, line: RowLine, field: StateField) -> None:
        try:
            plain = from_json(line.key, field.schema.keys or ANY)
            key = msgspec.convert(plain, get_args(field.annotation)[0], builtin_types=(bytes,))
        except (TypeError, *DECODE_ERRORS) as error:
            raise ValueError(f"invalid key for {field.name}: {error}") from None
        value, present = _value_of(line, field), self._state.read(field.row_of(key))
        if field.name not in self._placement.movers:
            self._tables[field.name][key] = value
        elif self._move(line, key, value) != key:
            return
        self._require_new(field, present, value, f"key {key!r} in {field.name}")

    def _move(self, line: RowLine, key: Any, value: Any) -> Any:
        """Let a battery store a row, and return the row's new key."""
        part, move = self._placement.movers[line.table]
        if (new := move(part.of(self._machine.application), key, value)) != key:
            # New numbers follow the order of the lines, and would hide a duplicate.
            source = line.table, line.group
            if source in self._last_renumbered and key <= self._last_renumbered[source]:
                raise ValueError(f"duplicate or unsorted key {key!r} in {line.table}: keep this table in key order")
            self._last_renumbered[source] = key
            self.renumbered[line.table] += 1
        return new

    def _require_new(self, field: StateField, present: bytes | None, value: Any, what: str) -> None:
        """Reject a second line for a row or field, unless both lines are equal copies from merged groups."""
        if present is None:
            return
        if not self._placement.merges:
            raise ValueError(f"duplicate {what}")
        if self._placement.rules.get(field.name) != ALL or present != field.values.encode(value):
            raise ValueError(
                f'duplicate {what}: groups are merged; combine the lines, or use the placement rule "{ALL}" if they '
                "are equal copies"
            )


def _value_of(line: RowLine | FieldLine, field: StateField) -> Any:
    try:
        return field.values.decode(dump(from_json(line.value, field.schema.values)))
    except (TypeError, *DECODE_ERRORS) as error:
        raise ValueError(f"invalid value for {field.name}: {error}") from None
