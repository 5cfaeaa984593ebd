"""Store the lines of an export in a new state.

A row is written through `Table`, as a command writes it, if that builds an index or refuses the row. Any other row goes
straight into the tree, in half of the time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from decimal import localcontext
from typing import Any, get_args

import msgspec

from bftkit.apps.replicated.execution.blocks import BlockHeader, current_block, milliseconds_of
from bftkit.apps.replicated.execution.context import CommandContext, executing, set_context
from bftkit.apps.replicated.export.exact_json import from_json
from bftkit.apps.replicated.export.lines import DataLine, FieldLine, RowLine, TimerLine
from bftkit.apps.replicated.model.encoding import dump
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.replicated import StateField
from bftkit.apps.replicated.model.shapes import ANY
from bftkit.apps.replicated.model.table import Table
from bftkit.apps.replicated.model.timers import Timer
from bftkit.apps.replicated.model.values import with_defaults
from bftkit.core.ids import DECODE_ERRORS


class RowImporter:
    """Writes lines into a state machine that has no rows."""

    def __init__(self, machine: TypedMachine) -> None:
        self._machine = machine
        self._state = machine.timers.state
        self._commands = {
            each.name: each for each in machine.interface.commands.procedures if not each.schema.is_retired
        }
        self._tables: dict[str, Table[Any, Any]] = {
            field.name: getattr(part.of(machine.application), attribute)
            for part in machine.interface.parts
            for attribute, field in part.fields.items()
            if field.keys is not None
        }
        fields = [machine.interface.fields[name] for name in self._tables]
        self._key_types = {each.name: get_args(each.annotation)[0] for each in fields}
        self._simple_tables = {each.name for each in fields if not (each.schema.indexes or each.schema.is_retired)}
        self._stored_fields: set[str] = set()

    @contextmanager
    def importing(self, header: BlockHeader, context: CommandContext) -> Iterator[None]:
        """Write the schema, and provide the context that `add` needs, which is that of a hook."""
        self._state.limits, self._state.initial = context.limits, {}  # without the rows from `__init__`
        token = current_block.set((header, self._machine.timers, context.limits))
        try:
            with executing(None), localcontext(self._machine.decimal_context):
                set_context(context)
                self._machine.schema.begin(self._machine.application_version)
                self._machine.schema.program()
                yield
        finally:
            current_block.reset(token)

    def add(self, line: DataLine) -> None:
        """Store a line, with the same writes as a transaction of its own, which determine the shape of the tree.

        Raises:
            Exception: The line is invalid, is a duplicate, or exceeds a limit, or a `__post_init__` raises.
            StateFailure: The database has failed.
        """
        if isinstance(line, RowLine):
            self._add_row(line, self._field_of(line))
        else:
            self._state.run(self._add, line, may_write=True)

    def _add(self, line: FieldLine | TimerLine) -> None:
        match line:
            case FieldLine():
                field = self._field_of(line)
                value = _value_of(line, field)
                if field.name in self._stored_fields:
                    raise ValueError(f"duplicate value for the field {field.name}")
                self._stored_fields.add(field.name)
                self._state.store(field.row, field.values, value, field.default)
            case TimerLine():
                timer = Timer(milliseconds_of(line.due), line.parsed_caller(), self._call_of(line))
                self._machine.timers.insert(line.timer, timer)

    def _add_row(self, line: RowLine, field: StateField) -> None:
        try:
            plain = from_json(line.key, field.schema.keys or ANY)
            key = msgspec.convert(plain, self._key_types[field.name], builtin_types=(bytes,))
        except (TypeError, *DECODE_ERRORS) as error:
            raise ValueError(f"invalid key for {field.name}: {error}") from None
        value, row, state = _value_of(line, field), field.row_of(key), self._state
        if state.rows.get(row) is not None:
            raise ValueError(f"duplicate key {key!r} in {field.name}")
        data, limits = field.values.encode(value), state.limits
        if field.name in self._simple_tables and len(row) <= limits.max_key_bytes and len(data) <= limits.max_row_bytes:
            length = int.from_bytes(state.rows.get(field.row) or b"") + 1
            state.rows.put({field.row: length.to_bytes(8), row: data})
        else:
            state.run(self._tables[field.name].__setitem__, key, value, may_write=True)

    def _field_of(self, line: RowLine | FieldLine) -> StateField:
        """Return the table or plain field that a line names."""
        interface = self._machine.interface
        name, is_row = (line.table, True) if isinstance(line, RowLine) else (line.field, False)
        if name not in interface.fields or (name in self._tables) != is_row:
            known = ", ".join(each for each in interface.fields if (each in self._tables) == is_row) or "none"
            kind = "table" if is_row else "plain field"
            raise ValueError(f"unknown {kind} {name!r} in {interface.name}; available: {known}")
        return interface.fields[name]

    def _call_of(self, line: TimerLine) -> bytes:
        """Return the encoded call that a timer runs."""
        if (procedure := self._commands.get(line.command)) is None:
            raise ValueError(f"unknown or retired command {line.command!r} in {self._machine.interface.name}")
        arguments = procedure.by_name.decode(dump(from_json(line.arguments, procedure.by_name.shape)))
        return procedure.encode_fields(msgspec.structs.astuple(with_defaults(arguments)))


def _value_of(line: RowLine | FieldLine, field: StateField) -> Any:
    try:
        return field.values.decode(dump(from_json(line.value, field.schema.values)))
    except (TypeError, *DECODE_ERRORS) as error:
        raise ValueError(f"invalid value for {field.name}: {error}") from None
