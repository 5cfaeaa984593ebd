"""Store the lines of an export in a new state.

Rows are written through `Table`, as a command writes them, so limits apply and indexes are built.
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
        """Store a line in a transaction of its own.

        Raises:
            Exception: The line is invalid, is a duplicate, or exceeds a limit, or a `__post_init__` raises.
            StateFailure: The database has failed.
        """
        self._state.run(self._add, line, may_write=True)

    def _add(self, line: DataLine) -> None:
        match line:
            case RowLine():
                self._add_row(line, self._field_of(line))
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
            key = msgspec.convert(plain, get_args(field.annotation)[0], builtin_types=(bytes,))
        except (TypeError, *DECODE_ERRORS) as error:
            raise ValueError(f"invalid key for {field.name}: {error}") from None
        value = _value_of(line, field)
        if self._state.read(field.row_of(key)) is not None:
            raise ValueError(f"duplicate key {key!r} in {field.name}")
        self._tables[field.name][key] = value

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
