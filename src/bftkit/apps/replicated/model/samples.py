"""Build calls to a typed class from random test values or from command-line arguments."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

import msgspec
from msgspec import inspect as types

from bftkit.apps.replicated.model.json_values import bytes_from_text, call_from_json, parse_word
from bftkit.apps.replicated.model.procedures import Procedure
from bftkit.apps.replicated.model.shapes import Attribute
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import Rejected

NAMES = ("eve", "bob", "ann", "")
"""The strings used in random calls.

The set is small so that calls often touch the same entries.
"""
LARGEST = 3
"""Maximum number of items in a random list or dictionary."""


def random_call(procedure: Procedure, random: Random) -> bytes:
    """Return an encoded call with random arguments that match the procedure's signature."""
    described: Any = types.type_info(procedure.arguments)
    return procedure.layout.encode([procedure.name, *(random_value(field.type, random) for field in described.fields)])


_SIMPLE: dict[type[types.Type], Callable[[Random], Any]] = {
    types.AnyType: lambda random: random.choice((None, 5, "eve", [1], {"a": 1})),
    types.BoolType: lambda random: random.random() < 0.5,
    types.BytesType: lambda random: random.randbytes(random.randrange(4)),
    types.DateType: lambda random: date(2026, random.randint(1, 12), random.randint(1, 28)),
    types.DecimalType: lambda random: Decimal(random.randint(-300, 2_000)) / 100,
    types.FloatType: lambda random: random.choice((random.randint(-3, 20) / 4, 0.1, 1e300)),
    types.StrType: lambda random: random.choice(NAMES),
    types.TimeDeltaType: lambda random: timedelta(minutes=random.randint(-100, 100)),
    types.TimeType: lambda random: time(random.randrange(24)),
    types.UUIDType: lambda random: UUID(int=random.randrange(4)),
}
"""Random value generators for scalar types."""


def random_value(kind: types.Type, random: Random) -> Any:
    """Return a random, msgpack-encodable value of the given type."""
    if type(kind) in _SIMPLE:
        return _SIMPLE[type(kind)](random)
    match kind:
        case types.Metadata():
            return random_value(kind.type, random)
        case types.DateTimeType():
            # Converting a naive time consults the machine's time zone, which `check-app` must get to see.
            is_aware = random.random() < 0.75 if kind.tz is None else kind.tz
            return datetime(2026, 1, random.randint(1, 28), random.randrange(24), tzinfo=UTC if is_aware else None)
        case types.IntType():
            value = random.choice((random.randint(-3, 20), random.randint(0, 5), random.randint(-(1 << 63), 1 << 62)))
            return max(kind.ge or value, min(kind.le or value, value))
        case types.ListType() | types.VarTupleType():
            return [random_value(kind.item_type, random) for _ in range(random.randint(0, LARGEST))]
        case types.TupleType():
            return [random_value(item, random) for item in kind.item_types]
        case types.NamedTupleType():
            return [random_value(field.type, random) for field in kind.fields]
        case types.DictType():
            pairs = range(random.randint(0, LARGEST))
            return {random_value(kind.key_type, random): random_value(kind.value_type, random) for _ in pairs}
        case types.UnionType():
            return random_value(random.choice(kind.types), random)
        case types.LiteralType():
            return random.choice(kind.values)
        case types.EnumType():
            return random.choice(list(kind.cls)).value
        case types.StructType() | types.DataclassType() | types.TypedDictType():
            return _random_object(kind, random)
    return None


def _random_object(kind: Any, random: Random) -> Any:
    values = {field.encode_name: random_value(field.type, random) for field in kind.fields}
    if isinstance(kind, types.StructType):
        tag = [] if kind.tag is None else [kind.tag]
        if kind.array_like:
            return [*tag, *values.values()]
        if kind.tag_field is not None:
            return {kind.tag_field: kind.tag, **values}
    return values


def call_from_words(procedures: Mapping[str, Procedure], words: Sequence[str]) -> tuple[Procedure, bytes]:
    """Parse command-line words such as "deposit eve 5" into a procedure and an encoded call.

    Words are converted to the parameter types. Lists and dictionaries are written as JSON, and None as `null`. Raise
    Rejected with a usage message if the words do not match a method.
    """
    procedure = (
        ({each.method.__name__: each for each in procedures.values()} | dict(procedures)).get(words[0])
        if words
        else None
    )
    if procedure is None:
        raise Rejected(f"missing or unknown method; expected one of: {', '.join(map(usage, procedures.values()))}")
    parameters = list(procedure.signature.parameters.values())[1:]
    if len(words) - 1 > len(parameters):
        raise Rejected(f"too many arguments; usage: {usage(procedure)}")
    if any(each.default is each.empty for each in parameters[len(words) - 1 :]):
        raise Rejected(f"too few arguments; usage: {usage(procedure)}")
    attributes = dict(zip(procedure.arguments.__struct_fields__, procedure.schema.arguments.attributes, strict=True))
    given = zip((attributes[each.name] for each in parameters), words[1:], strict=False)
    try:
        arguments = {each.name: _argument(word, each) for each, word in given}
        return procedure, call_from_json(procedure, arguments)
    except ValueError as error:
        raise Rejected(f"{error}; usage: {usage(procedure)}") from None


def _argument(word: str, parameter: Attribute) -> Any:
    """Convert a command-line word to the JSON value for a parameter."""
    kinds = {each.kind for each in parameter.shape.alternatives}
    if (value := parse_word(word, parameter.shape)) is None:
        return None
    if "bytes" in kinds:
        return _value(word, bytes, parameter.name)
    if kinds <= {"bool", "NoneType"}:
        return _value(word, bool, parameter.name)
    return value


def usage(procedure: Procedure) -> str:
    """Return a usage line: the method name, then its parameters in capitals, with optional ones in brackets."""
    parameters = list(procedure.signature.parameters.values())[1:]
    return " ".join(
        [procedure.name]
        + [
            parameter.name.upper() if parameter.default is parameter.empty else f"[{parameter.name.upper()}]"
            for parameter in parameters
        ]
    )


def _value(word: str, annotation: Any, name: str) -> Any:
    try:
        if annotation is bytes:
            return bytes_from_text(word)
    except ValueError:
        raise Rejected(
            f"invalid {name.upper()}: expected bytes in hexadecimal digits, two per byte and without 0x"
        ) from None
    try:
        return msgspec.convert(word, annotation, strict=False)
    except msgspec.ValidationError as error:
        try:
            return msgspec.json.decode(word.encode(), type=annotation, strict=False)
        except DECODE_ERRORS:
            raise Rejected(f"{name.upper()}: {error}") from None
