"""Emit application events and decode them."""

from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from functools import cache, lru_cache
from typing import Any

import msgspec

from bftkit.apps.replicated.execution.events import BlockEvent, current_events
from bftkit.apps.replicated.model.schema import event_differences
from bftkit.apps.replicated.model.shapes import decode_shape
from bftkit.apps.replicated.model.timers import executing_schema
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError, ConfigurationError


def emit(event: object) -> None:
    """Add an event to the block: ``emit(Paid(caller(), to, amount))``.

    Call this in a command or a hook. If the call raises later, its events are discarded. `Sandbox.emitted` lists
    the events.

    Args:
        event: Bytes, or a `msgspec.Struct` or dataclass that the application declares, as in
            ``class Bank(Replicated, events=[Paid])``. The name of its class identifies it.

    Raises:
        TypeError: The event's class is not declared, or its attributes do not match their annotations.
        Rejected: The call's events would exceed 1 MiB, or a submitted command would take the block's over 16 MiB.
        RuntimeError: No command or hook is being executed, or a check is.
    """
    events = current_events.get()
    if events is None:
        raise RuntimeError("cannot emit events outside a command or hook that runs in a block, or in a check")
    if type(event) is bytes:
        events.add("", event)
        return
    schema, kind = executing_schema(), type(event)
    declared = schema.program().events
    if kind not in declared:
        raise TypeError(
            f"undeclared event {kind.__name__}: add `events=[{kind.__name__}]` after `Replicated` in the class "
            "definition"
        )
    codec, shape = declared[kind]
    events.add(kind.__name__, codec.encode(event), shape)


def declared_events(owners: Iterable[Any]) -> dict[type, ValueCodec]:
    """Return a codec for each event class that the typed classes in `owners` declare.

    Raises:
        ConfigurationError: An event class is invalid, or two event classes have the same name.
    """
    codecs: dict[type, ValueCodec] = {}
    for owner in owners:
        for kind in owner.__bftkit_events__:
            try:
                codecs[kind] = event_codec(kind)
            except TypeError as error:
                raise ConfigurationError(f"invalid `events` of {owner.__name__}: {error}") from None
            if len({each.__name__ for each in codecs}) < len(codecs):
                raise ConfigurationError(f"duplicate event class name: {kind.__name__}; rename one of the classes")
    return codecs


def require_event_class(kind: type) -> None:
    """Raise TypeError unless `emit` accepts instances of `kind`."""
    if kind is not bytes:
        event_codec(kind)


@cache
def event_codec(kind: Any) -> ValueCodec:
    """Return the codec for an event class.

    Raises:
        TypeError: The class cannot be used for events.
    """
    if not (isinstance(kind, type) and (issubclass(kind, msgspec.Struct) or is_dataclass(kind))):
        raise TypeError(f"an event class must be a msgspec.Struct or a dataclass, not {kind!r}")
    try:
        return ValueCodec(kind, f"the event {kind.__name__}")
    except ConfigurationError as error:
        raise TypeError(str(error)) from None


def events_of[E](kind: type[E], events: Iterable[BlockEvent]) -> list[E]:
    """Decode the events of class `kind`.

    Raises:
        TypeError: `kind` is not a valid event class.
        ApplicationError: An event does not match the definition of `kind`.
    """
    cls: Any = kind
    require_event_class(kind)
    name = "" if kind is bytes else kind.__name__
    try:
        return [_decoder(cls, event.shape)(event.data) for event in events if event.kind == name]
    except DECODE_ERRORS as error:
        raise ApplicationError(f"cannot decode an emitted {name} event: {error}") from None


@lru_cache(maxsize=1_024)
def _decoder(kind: Any, encoded_shape: bytes) -> Callable[[bytes], Any]:
    """Return the decoder for events of a shape.

    The reader's class may be older or newer than that shape.
    """
    if kind is bytes:
        return bytes
    name, codec, shape = kind.__name__, event_codec(kind), decode_shape(encoded_shape)
    own = codec.layout.shape
    if event_differences(name, own, shape) and (found := event_differences(name, shape, own)):
        raise ApplicationError(f"schema mismatch between this class and the emitted event: {'; '.join(found)}")
    return codec.decode_newer
