"""Bind a program to the active schema, which is stored in the replicated state (decision 0101).

A program may be newer than the active schema. Until the upgrade, it decodes calls and encodes values with the active
schema's wire types, so that it agrees with members that still run the old program.
"""

import operator
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial, reduce
from typing import Any, NamedTuple

import msgspec

from bftkit.app.execution.user_code import is_local
from bftkit.app.typed.encoding import decoder_for, dump, require_bounded
from bftkit.app.typed.indexes.assignments import report_assignments, stop_reporting
from bftkit.app.typed.indexes.backfill import BACKFILL_ROW, change_indexes, fill_some
from bftkit.app.typed.indexes.entries import INDEX_ROWS, TableIndexes
from bftkit.app.typed.keys import decode_key, field_key
from bftkit.app.typed.procedures import Procedure, without_defaults
from bftkit.app.typed.replicated import StateField
from bftkit.app.typed.schema import (
    SCHEMA_ROW,
    FieldSchema,
    Schema,
    decode_schema,
    differences,
    method_conflicts,
    schema_row_of,
)
from bftkit.app.typed.shapes import Shape, normalized, wire_type, with_decimals_as_text
from bftkit.app.typed.table import indexes_in
from bftkit.app.typed.transaction import ObjectState
from bftkit.app.typed.values import ValueCodec, require_bounded_decimals
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import ConfigurationError, Rejected, StorageError
from bftkit.protocol.reconfig.change import MAX_SCHEMA_BYTES
from bftkit.protocol.state.rows import Rows

ReadRow = Callable[[bytes], bytes | None]
"""A function that returns the encoded row for a key, or None if there is no such row."""


class Calls:
    """A decoder for calls to either the commands or the queries of a schema."""

    def __init__(self, procedures: Iterable[Procedure], kind: str) -> None:
        self.procedures: list[Procedure] = [each for each in procedures if each.schema.kind == kind]
        self.open: dict[str, Procedure] = {
            each.name: each for each in self.procedures if each.is_open and not each.is_internal
        }
        """The commands that a signed transaction can call, by name."""
        self._by_type: dict[Any, Procedure] = {}
        self._after_scan: dict[Procedure, Callable[[bytes], Any]] = {}
        """Decoders for calls with untyped arguments, of which `_decode` reads only the method name."""
        self._require_ascii_decimals = {
            each: decoder_for(wire_type(with_decimals_as_text(each.schema.arguments), True), is_call=True)
            for each in self.procedures
            if each.has_decimals
        }
        for each in self.procedures:
            wire = each.arguments if each.is_plain else wire_type(each.schema.arguments, True)
            if each.may_nest:
                self._after_scan[each] = decoder_for(wire, is_call=True)
                wire = msgspec.defstruct("Name", [], tag=each.name, array_like=True)
            self._by_type[wire] = each
        self._decode = decoder_for(reduce(operator.or_, self._by_type), is_call=True) if self._by_type else None

    def restrict(self, procedure: Procedure, call: bytes) -> bytes:
        """Strip from an encoded call the arguments and attributes that this schema does not define."""
        known = next((each for each in self.procedures if each.name == procedure.name), procedure)
        shape = known.schema.arguments
        if shape != procedure.schema.arguments:
            with suppress(*DECODE_ERRORS):  # `decode` refuses such a call
                items = decoder_for(list[msgspec.Raw])(call)[: 1 + len(shape.attributes)]
                return without_defaults(known.name, decoder_for(wire_type(shape))(dump(items)), shape.trailing_defaults)
        return call

    def decode(self, data: bytes) -> tuple[Procedure | None, Any]:
        """Return the called procedure and its arguments, or (None, None) if the call is malformed."""
        if self._decode is None:
            return None, None
        try:
            procedure = self._by_type[type(wire := self._decode(data))]
            if procedure.is_plain:
                return procedure, wire
            if procedure.may_nest:
                require_bounded(data)
                wire = self._after_scan[procedure](data)
            if procedure.has_decimals:
                self._require_ascii_decimals[procedure](data)
                require_bounded_decimals(wire)
            # Decode the normalized form: classes differ in how they treat a missing tag or a duplicate name.
            return procedure, procedure.decode(dump(wire) if procedure.has_maps else data)
        except Exception as error:
            if is_local(error):
                raise
            return None, None


class Binding(NamedTuple):
    """The methods and events of a program, restricted to one schema."""

    schema: Schema
    commands: Calls
    queries: Calls
    events: dict[type, tuple[ValueCodec, bytes] | None]
    """The codec and encoded shape of each declared event class.

    An entry is None if the schema does not include the event yet.
    """


class Program:
    """The fields and methods of a typed class, and their schema."""

    def __init__(
        self,
        name: str,
        fields: Mapping[str, StateField],
        procedures: Collection[Procedure],
        parts: Iterable[str],
        events: Mapping[type, ValueCodec],
    ) -> None:
        self.name = name
        self.fields = fields
        self._procedures = procedures
        self._events = events
        shapes = dict(sorted((kind.__name__, codec.layout.shape) for kind, codec in events.items()))
        methods = {each.name: each.schema for each in sorted(procedures, key=lambda each: each.name)}
        self.encoded: bytes = canonical(
            Schema({name: fields[name].schema for name in sorted(fields)}, methods, tuple(sorted(parts)), shapes)
        )
        if len(self.encoded) > MAX_SCHEMA_BYTES:
            raise ConfigurationError(
                f"the schema of {name} is too large: {len(self.encoded):,} bytes, but the limit is {MAX_SCHEMA_BYTES:,}"
            )
        self.schema: Schema = decode_schema(self.encoded)
        self.own: Binding = self.bind(self.schema)

    def bind(self, schema: Schema) -> Binding:
        """Restrict the methods to a schema that this program extends."""
        known = [each.restricted(schema.methods[each.name]) for each in self._procedures if each.name in schema.methods]
        events = {
            kind: (codec.restricted(shape), canonical(shape)) if (shape := schema.events.get(kind.__name__)) else None
            for kind, codec in self._events.items()
        }
        return Binding(schema, Calls(known, "command"), Calls(known, "query"), events)

    def require_compatible(self, procedure: Procedure) -> None:
        """Raise Rejected if `procedure` is incompatible with this program's method of the same name."""
        name, other = procedure.name, procedure.schema
        own = self.schema.methods.get(name, other)
        if found := method_conflicts(name, own, other):
            raise Rejected(f"{procedure.method.__qualname__} does not match the node's program: {'; '.join(found)}")

    def require_extends(self, schema: Schema) -> None:
        """Raise ConfigurationError, listing the differences, unless this program extends `schema`."""
        if found := list(differences(schema, self.schema)):
            raise ConfigurationError(
                f"incompatible program: {self.name} does not match the schema of its state: {'; '.join(found)}. Run "
                "the cluster's current program, or keep these definitions and add new ones. To migrate the data to a "
                "new cluster, use `bftkit snapshot export`"
            )


class ActiveSchema:
    """Reads and writes the schema stored in a state machine's rows.

    There is no schema before genesis.
    """

    def __init__(self, program: Program, state: ObjectState, scheduled: Callable[[], Collection[str]]) -> None:
        """Bind `program` to the schema stored in `state`.

        The `scheduled` callback returns the names of the commands that have pending timers.
        """
        self.program = program
        self._state = state
        self._scheduled = scheduled
        self.first: bytes = canonical(program.schema.without_retired(in_use=program.fields))
        """The encoded initial schema.

        A node that rebuilds the initial state sets this to the original schema.
        """
        self._binding = program.own
        self._generation: int | None = None
        self._indexed_classes: list[type] = []
        self._has_backfill: tuple[int, bool] | None = None
        """The result of `has_backfill`, with the `Rows.generation` for which it is valid."""

    def binding(self) -> Binding:
        """Return the program's binding to the active schema.

        Raises:
            StateFailure: The program is incompatible with the active schema.
        """
        if self._generation != self._state.rows.generation:
            self._state.run(self._bind, may_write=False)
        return self._binding

    def _bind(self) -> None:
        state, program = self._state, self.program
        try:
            schema = self.check(state.read) or program.schema
        except ConfigurationError as error:
            state.fail(error)
        self._binding = program.own if schema == program.schema else program.bind(schema)
        state.absent_fields = {
            name: each.is_retired for name, each in program.schema.fields.items() if name not in schema.fields
        }
        state.absent_parts = [prefix for prefix in program.schema.parts if prefix not in schema.parts]
        state.restricted = {
            field.values: (field.values.restricted(old.values), old.default)
            for name, field in program.fields.items()
            if (old := schema.fields.get(name, field.schema)) != field.schema
        }
        state.key_checks = {
            field.values: partial(_require_deployed_key, keys)
            for name, field in program.fields.items()
            if (keys := schema.fields.get(name, field.schema).keys) and keys != field.schema.keys
        }
        state.indexes = _indexes_of(program.schema.fields | schema.fields)
        self._prepare_lookups(schema)
        self._generation = state.rows.generation

    def _prepare_lookups(self, schema: Schema) -> None:
        """Do the work that would otherwise make the first lookup after a restart need more stack than later lookups."""
        previous, self._indexed_classes = self._indexed_classes, []
        for name, field in schema.fields.items():
            indexes_in(canonical(field))  # fills the cache
            # The active schema may have an index that this program no longer declares.
            if field.indexes and (owner := self.program.fields[name].lookup.columns.owner):
                report_assignments(owner)
                self._indexed_classes.append(owner)
        for owner in previous:
            stop_reporting(owner)

    def has_backfill(self) -> bool:
        """Return whether an index still lacks rows that existed at its upgrade."""
        state = self._state
        if self._has_backfill is None or self._has_backfill[0] != state.rows.generation:
            self._has_backfill = state.rows.generation, bool(state.run(state.read, BACKFILL_ROW, may_write=False))
        return self._has_backfill[1]

    def backfill(self) -> None:
        """Add one block's share of rows to the incomplete indexes."""
        self.binding()
        self._change_entries(fill_some, self._state.indexes)

    def _change_entries(self, change: Callable[..., None], *indexes: Mapping[bytes, TableIndexes]) -> None:
        rows = self._state.rows
        with rows.lock:
            self._has_backfill = None
            try:
                change(rows, *indexes)
            except StorageError as error:
                raise rows.fail(error) from None

    def check(self, read: ReadRow) -> Schema | None:
        """Return the schema stored in a state, or None if the state has no schema.

        Raises:
            ConfigurationError: The program does not extend the stored schema.
        """
        if (data := read(SCHEMA_ROW)) is None:
            return None
        schema = decode_schema(data)
        self._require(schema)
        return schema

    def _require(self, schema: Schema) -> None:
        try:
            self.program.require_extends(schema)
        except ConfigurationError as error:
            raise self._state.rows.fail(error) from None  # the embedding program must not read the rows either

    def awaits_upgrade(self, name: str) -> bool:
        """Return whether `name` is a command that will become available with the next upgrade."""
        own = self.program.schema.methods.get(name)
        return bool(own and own.kind == "command" and not own.is_retired and name not in self.binding().schema.methods)

    def encoded(self) -> bytes:
        """Return the encoded active schema, or empty bytes if the state has none."""
        return self._state.run_outside(self._state.read, SCHEMA_ROW) or b""

    def proposal(self) -> bytes:
        """Return the program's encoded schema, or empty bytes if an upgrade would change nothing."""
        return b"" if canonical(self._effective(self.program.schema)) == self.encoded() else self.program.encoded

    def _effective(self, schema: Schema) -> Schema:
        has_retired = any(each.is_retired for each in schema.methods.values())
        in_use = [name for name in schema.fields if self._state.run_outside(self._state.read, field_key(name))]
        return schema.without_retired(in_use, self._state.run_outside(self._scheduled) if has_retired else ())

    def begin(self) -> None:
        """Write the initial schema.

        Raises:
            ConfigurationError: The program does not extend the initial schema.
        """
        first = decode_schema(self.first)
        if first.fields != self.program.schema.fields:
            self._require(first)
            _restrict_initial_rows(self._state.rows, first.fields)
        self._write(first)

    def upgrade(self, data: bytes) -> None:
        """Activate an encoded schema.

        Raises:
            ConfigurationError: The program does not extend the new schema.
        """
        self._write(self._effective(decode_schema(data)))

    def _write(self, schema: Schema) -> None:
        rows = self._state.rows
        with rows.lock:
            self._require(schema)
            old = self.encoded()
            changed: dict[bytes, bytes | None] = dict.fromkeys(_rows_of(decode_schema(old)) if old else ())
            changed |= _rows_of(schema)
            rows.put(changed)
            if old:
                self._change_entries(change_indexes, _indexes_of(decode_schema(old).fields), _indexes_of(schema.fields))
            self._generation = None


def _indexes_of(fields: Mapping[str, FieldSchema]) -> dict[bytes, TableIndexes]:
    tables = (TableIndexes(name, each.values, each.indexes) for name, each in fields.items() if each.indexes)
    return {each.table_prefix: each for each in tables}


def _restrict_initial_rows(rows: Rows, fields: Mapping[str, FieldSchema]) -> None:
    """Rebuild the tree that `__init__` has filled, without anything that a program with `fields` could not store."""
    initial, lengths = dict(rows.application.items()), Counter[str]()
    new: dict[bytes, bytes | None] = {}
    for row, data in initial.items():
        if row.startswith(INDEX_ROWS):
            continue
        name, key = decode_key(row)
        if (field := fields.get(name)) is None or (field.keys is not None and key is None):
            continue
        with suppress(TypeError, *DECODE_ERRORS):  # the row has a new member of an enum or a union
            value = normalized(data, field.values)
            if field.keys is not None:
                _require_deployed_key(field.keys, row)
                lengths[name] += 1
            if value != field.default:
                new[row] = value
    new |= {field_key(name): length.to_bytes(8) for name, length in lengths.items()}
    for table, each in _indexes_of(fields).items():
        new |= each.writes((row, None, data) for row, data in new.items() if row.startswith(table))
    rows.put(dict.fromkeys(initial))
    rows.put(new)


def _require_deployed_key(shape: Shape, row: bytes) -> None:
    """Raise TypeError if a row key has an enum member that the old program could not decode."""
    table, key = decode_key(row)
    waiting = [(key, shape)]
    while waiting:
        item, kind = waiting.pop()
        if isinstance(item, tuple):
            waiting += zip(item, kind.item_shapes(len(item)), strict=True)
        elif kind.members and not kind.is_open and item not in dict(kind.members).values():
            raise TypeError(f"invalid key for {table}: {item!r} needs `bftkit cluster upgrade`")


def _rows_of(schema: Schema) -> dict[bytes, bytes]:
    tables = {
        schema_row_of(name.encode()): canonical(each) for name, each in schema.fields.items() if each.keys is not None
    }
    return tables | {SCHEMA_ROW: canonical(schema)}
