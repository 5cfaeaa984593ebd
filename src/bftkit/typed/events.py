"""`emit`: events of an application, which subscribers read from the blocks."""

from collections.abc import Callable, Iterable
from dataclasses import is_dataclass
from functools import cache
from typing import Any, TypeVar

import msgspec

from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ApplicationError, ConfigurationError
from bftkit.execution.events import BlockEvent, current_events
from bftkit.typed.transaction import nest
from bftkit.typed.values import ValueCodec

E = TypeVar("E")

CODEC_CALLS = 150
"""More calls than the making of a codec nests."""


def emit(event: object) -> None:
    """Add an event to the block: ``emit(Paid(caller(), to, amount))``. Subscribers read it with `emitted`.

    An event is a `msgspec.Struct` or a dataclass, known by the name of its class, or else bytes. Call this in a command
    or a hook. If that raises later, its events are undone.

    Raises:
        TypeError: the event has another type, or its attributes do not fit their annotations.
        Rejected: the events of this call would exceed 1 MiB, or, in a client's command, those of the block 16 MiB.
        RuntimeError: no command or hook is being executed.
    """
    events = current_events.get()
    if events is None:
        raise RuntimeError("only the commands and hooks that a node runs in a block can emit events")
    if type(event) is bytes:
        events.add("", event)
        return
    # A replica that has the codec already nests fewer calls. A recursion must end at the same place on all of them.
    nest(CODEC_CALLS)
    kind: type = type(event)
    events.add(kind.__name__, event_codec(kind).encode(event))


def require_event_class(kind: type) -> None:
    """Raise TypeError unless `emit` takes objects of this class."""
    if kind is not bytes:
        event_codec(kind)


@cache
def event_codec(kind: Any) -> ValueCodec:
    """Return the codec of a class of events; raise TypeError if `emit` does not take it."""
    if not (isinstance(kind, type) and (issubclass(kind, msgspec.Struct) or is_dataclass(kind))):
        raise TypeError(f"an event is a msgspec.Struct, a dataclass or bytes, not {kind!r}")
    try:
        return ValueCodec(kind, f"the event {kind.__name__}")
    except ConfigurationError as error:
        raise TypeError(str(error)) from None


def events_of(kind: type[E], events: Iterable[BlockEvent]) -> list[E]:
    """Decode the events of one class; raise TypeError as `emit`, and ApplicationError if one does not fit it."""
    cls: Any = kind
    name = "" if kind is bytes else kind.__name__
    decode: Callable[[bytes], Any] = event_codec(cls).decode_newer if name else bytes
    try:
        return [decode(event.data) for event in events if event.kind == name]
    except DECODE_ERRORS as error:
        raise ApplicationError(f"the application has emitted a {name} of another form: {error}") from None
