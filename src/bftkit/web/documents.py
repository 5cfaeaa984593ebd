"""JSON for an application's calls, results, events and blocks. Its bytes are in base64; hashes and keys in hex."""

import dataclasses
import json
import logging
import sys
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from typing import Any

import msgspec
from msgspec import inspect as types

from bftkit.client.following.subscriptions import Block
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError
from bftkit.execution.events import BlockEvent
from bftkit.execution.requests import CommandFailure
from bftkit.execution.user_code import failure_of
from bftkit.typed.events import events_of
from bftkit.typed.idempotency import KeyState, decode_outcome, keyed_call_in
from bftkit.typed.machine import Interface
from bftkit.typed.procedures import Procedure
from bftkit.typed.values import decode_plain, with_defaults
from bftkit.web.problems import HttpProblem, ProblemCode

_COMPOSITE = (
    types.AnyType,
    types.CollectionType,
    types.DataclassType,
    types.DictType,
    types.NamedTupleType,
    types.StructType,
    types.TupleType,
    types.TypedDictType,
)

_log = logging.getLogger("bftkit")


def _number(text: str) -> int | float:
    value = float(text)
    is_whole = 1 <= abs(value) <= 1 << 64 and Decimal(text) == Decimal(text).to_integral_value()
    return int(Decimal(text)) if is_whole else value or 0


_decode_whole_numbers = msgspec.json.Decoder(float_hook=_number).decode


def to_json(value: Any) -> bytes:
    """Encode a value of an application. A key that JSON lacks, such as a tuple, is written as its JSON text."""
    try:
        return msgspec.json.encode(with_defaults(value))
    except TypeError:
        return msgspec.json.encode(_with_text_keys(msgspec.to_builtins(value)))


def _with_text_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key if isinstance(key, str) else json.dumps(key): _with_text_keys(each) for key, each in value.items()}
    return list(map(_with_text_keys, value)) if isinstance(value, list | tuple) else value


def is_composite(annotation: Any) -> bool:
    """Return whether a value of this type is written as JSON in a URL, and not as plain text."""
    kind: Any = types.type_info(annotation)
    kind = kind.type if isinstance(kind, types.Metadata) else kind
    return any(isinstance(getattr(each, "type", each), _COMPOSITE) for each in getattr(kind, "types", (kind,)))


class JsonCalls:
    """Encodes calls of one procedure from arguments by name."""

    def __init__(self, procedure: Procedure, interface: Interface) -> None:
        """Raise TypeError if JSON cannot tell the types of its arguments apart."""
        self.procedure: Procedure = procedure
        self.fields: dict[str, msgspec.structs.FieldInfo] = {
            each.name: each for each in msgspec.structs.fields(procedure.arguments)
        }
        self.arguments: type[msgspec.Struct] = msgspec.defstruct(
            f"{procedure.name}_arguments",
            [(name, each.type, _default_of(each)) for name, each in self.fields.items()],
            forbid_unknown_fields=True,
        )
        """The type of a request's body."""
        self._interface = interface
        self._decode = msgspec.json.Decoder(self.arguments).decode
        self._plain = {name for name, each in self.fields.items() if not is_composite(each.type)}

    def from_body(self, body: bytes) -> bytes:
        """Return the encoded call for a JSON object, or raise the problem."""
        try:
            call = msgspec.msgpack.encode((self.procedure.name, *msgspec.structs.astuple(self._arguments_in(body))))
        except (ValueError, OverflowError, RecursionError, TypeError) as error:
            raise HttpProblem(ProblemCode.MALFORMED, f"{self.procedure.name}: {error}") from None
        except Exception as error:  # of a `__post_init__` of the application
            failure = failure_of(error)
            raise HttpProblem(
                ProblemCode.MALFORMED, f"{self.procedure.name}: {failure.reason or failure.kind}"
            ) from None
        if self._interface.procedure_in(call) is None:
            raise HttpProblem(
                ProblemCode.MALFORMED, f"{self.procedure.name}: the members cannot decode these arguments"
            )
        return call

    def _arguments_in(self, body: bytes) -> msgspec.Struct:
        try:
            return self._decode(body or b"{}")
        except msgspec.ValidationError:
            # JSON Schema counts 5.0 as an integer, and some languages write every number so.
            return self._decode(msgspec.json.encode(_decode_whole_numbers(body or b"{}")))

    def from_parameters(self, parameters: Iterable[tuple[str, str]]) -> bytes:
        """Return the encoded call for the parameters of a URL, or raise the problem."""
        arguments: dict[str, Any] = {}
        for name, text in parameters:
            if name in arguments or name not in self.fields:
                known = ", ".join(self.fields) or "no argument"
                raise HttpProblem(
                    ProblemCode.MALFORMED, f"{self.procedure.name} takes {known}, each once, not {name!r}"
                )
            arguments[name] = self._value(name, text)
        return self.from_body(msgspec.json.encode(arguments))

    def _value(self, name: str, text: str) -> str | msgspec.Raw:
        if name in self._plain:
            with suppress(msgspec.ValidationError):
                msgspec.convert(text, self.fields[name].type)
                return text
        try:
            return msgspec.json.decode(text, type=msgspec.Raw)
        except (ValueError, RecursionError) as error:
            if name in self._plain:
                return text  # `from_body` says what is expected
            raise HttpProblem(ProblemCode.MALFORMED, f"{name} is written as JSON: {error}") from None


def _default_of(field: msgspec.structs.FieldInfo) -> Any:
    if field.default_factory is not msgspec.NODEFAULT:
        return msgspec.field(default_factory=field.default_factory)
    return field.default


def json_calls_of(interface: Interface | None) -> dict[str, JsonCalls]:
    """Return what clients can call, by name; log what JSON cannot call."""
    if interface is None:
        return {}
    found = {}
    for name, procedure in interface.procedures.items():
        try:
            found[name] = JsonCalls(procedure, interface)
        except TypeError as error:
            _log.warning("the gateway does not offer %s: %s", name, error)
    return found


class CommandDocument(msgspec.Struct, omit_defaults=True):
    """A command of a block: its name and arguments, or else its bytes; and its result or what it has raised."""

    caller: str
    name: str | None = None
    arguments: dict[str, Any] | None = None
    data: bytes | None = None
    result: Any = msgspec.UNSET
    raised: str | None = None
    reason: str | None = None
    skipped: str | None = None
    """Why its idempotency key has kept it from being executed."""


class EventDocument(msgspec.Struct):
    """An event, with the name of its class; that is empty for bytes."""

    command: int
    kind: str
    data: Any


class BlockDocument(msgspec.Struct):
    """An executed block."""

    height: int
    time: datetime
    hash: str
    parent: str
    origin: str
    commands: list[CommandDocument]
    events: list[EventDocument]


class BlockDocuments:
    """Decodes the contents of blocks, as far as it knows their types."""

    def __init__(self, interface: Interface | None) -> None:
        self._interface = interface
        # A block names an event's class only. The modules of the application have it, or have imported it.
        owners = [base for part in (interface.parts if interface else ()) for base in part.owner.__mro__]
        modules = [vars(sys.modules[owner.__module__]) for owner in reversed(owners) if owner.__module__ in sys.modules]
        self._classes = {
            value.__name__: value
            for module in modules
            for value in module.values()
            if isinstance(value, type) and (issubclass(value, msgspec.Struct) or dataclasses.is_dataclass(value))
        }

    def block(self, block: Block) -> BlockDocument:
        """Return the document of a block."""
        commands = list(map(self._command, block.callers, block.commands, block.results))
        events = list(map(self.event, block.events))
        return BlockDocument(
            block.height, block.time, block.hash.hex(), block.parent.hex(), block.origin, commands, events
        )

    def event(self, event: BlockEvent) -> EventDocument:
        """Return the document of an event. Without its class, it lacks the attributes that have their default."""
        if event.kind in self._classes:
            with suppress(ApplicationError, TypeError):  # another class has the same name
                return EventDocument(event.command, event.kind, _shown(*events_of(self._classes[event.kind], [event])))
        with suppress(TypeError, *DECODE_ERRORS):
            if event.kind:
                return EventDocument(event.command, event.kind, _shown(decode_plain(event.data)))
        return EventDocument(event.command, event.kind, event.data)

    def _command(self, caller: bytes, command: bytes, result: bytes | CommandFailure) -> CommandDocument:
        document = CommandDocument(caller.hex(), data=command)
        if isinstance(result, CommandFailure):
            document.raised, document.reason = result.exception, result.reason or None
        else:
            document.result = result
        if self._interface is None:
            return document
        keyed = keyed_call_in(command)
        procedure, arguments = self._interface.commands.decode(command if keyed is None else keyed.call)
        # Any client chooses these bytes. What JSON cannot hold stays in base64, and must not end the stream of others.
        with suppress(ValueError, TypeError, RecursionError):
            if procedure is not None:
                document.arguments = {name: _shown(each) for name, each in msgspec.structs.asdict(arguments).items()}
                document.name, document.data = procedure.name, None
                if isinstance(result, bytes):
                    outcome = None if keyed is None else decode_outcome(result)
                    data = result if outcome is None else outcome.result
                    if outcome is None or outcome.state is KeyState.EXECUTED:
                        document.result = _shown(procedure.decode_result(data))  # type: ignore[arg-type]
                    else:
                        document.result, document.skipped = msgspec.UNSET, outcome.state.name.lower()
        return document


def _shown(value: Any) -> msgspec.Raw:
    return msgspec.Raw(to_json(value))
