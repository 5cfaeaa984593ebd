"""Convert stored rows to lines, using the schema in the state instead of the application's code."""

from collections.abc import Iterable, Iterator
from datetime import timedelta

import msgspec

from bftkit.apps.replicated.execution.blocks import UNIX_EPOCH
from bftkit.apps.replicated.export.exact_json import encoded_to_json, to_json
from bftkit.apps.replicated.export.lines import DataLine, FieldLine, RowLine, TimerLine
from bftkit.apps.replicated.model.encoding import decode_plain, decoder_for
from bftkit.apps.replicated.model.indexes.entries import INDEX_ROWS
from bftkit.apps.replicated.model.keys import decode_key
from bftkit.apps.replicated.model.schema import Schema
from bftkit.apps.replicated.model.timers import LIBRARY_FIELDS, TIMERS_TABLE, Timer
from bftkit.errors import ConfigurationError

_decode_timer, _split_call = decoder_for(Timer), decoder_for(list[msgspec.Raw])


def exported_lines(rows: Iterable[tuple[bytes, bytes]], schema: Schema) -> Iterator[DataLine]:
    """Yield the lines for a state's rows, omitting the rows that an import derives, such as lengths and indexes.

    Raises:
        ConfigurationError: The schema does not describe a row.
    """
    # A field with its default has no row, but is exported because the next program may have another default.
    defaults = {name: each.default for name, each in schema.fields.items() if each.default and not each.is_retired}
    for row, data in rows:
        if row.startswith(INDEX_ROWS):
            continue
        name, key = decode_key(row)
        if (field := schema.fields.get(name)) is not None:
            if field.keys is None:
                defaults.pop(name, None)
                yield FieldLine(name, encoded_to_json(data, field.values))
            elif key is not None:
                yield RowLine(name, to_json(key, field.keys), encoded_to_json(data, field.values))
        elif name == TIMERS_TABLE and key is not None:
            yield _timer_line(key, _decode_timer(data), schema)
        elif not name.startswith(LIBRARY_FIELDS):
            raise ConfigurationError(f"cannot export {name}: the stored schema has no such field")
    for name, default in defaults.items():
        yield FieldLine(name, encoded_to_json(default, schema.fields[name].values))


def _timer_line(number: int, timer: Timer, schema: Schema) -> TimerLine:
    name, *given = map(bytes, _split_call(timer.call))
    command = decode_plain(name)
    parameters = schema.methods[command].arguments.attributes
    values = [*given, *(each.default for each in parameters[len(given) :])]
    arguments = {
        each.name: encoded_to_json(data, each.shape) for each, data in zip(parameters, values, strict=True) if data
    }
    due = UNIX_EPOCH + timedelta(milliseconds=timer.due_ms)
    return TimerLine(number, due, command, arguments, None if timer.caller is None else str(timer.caller))
