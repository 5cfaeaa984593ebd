"""A readable journal of all events of one simulated run, kept on request only."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody

_KINDS = {
    "s": "starts",
    "c": "crashes",
    "e": "stops for good",
    "t": "timer",
    "x": "executes",
    "r": "reports",
    "a": "answered",
    "q": "read",
    "f": "fault",
}
"""Names of the event kinds in a trace; messages are recorded separately."""

CLIENTS_EVENTS = frozenset({"answered", "read"})
"""Events of a client instead of an instance."""

LONGEST_TEXT = 400
"""The most characters of a message's fields."""


class JournalEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One event of a run."""

    at_us: int
    """Virtual time in microseconds."""
    kind: str
    """"message" when it arrives, "lost" if it never arrives, "starts", "crashes", "timer", ..."""
    who: int
    """The instance concerned; the sender of a message; the client for "answered" and "read"."""
    to: int | None = None
    """The receiver of a message."""
    sent_us: int | None = None
    """When the message was sent."""
    what: str = ""
    """The type of a message, the name of a timer, or the event of a report."""
    text: str = ""
    """Details, such as the fields of a message in short."""


class Journal:
    """Collects the events of one run."""

    def __init__(self) -> None:
        self.entries: list[JournalEntry] = []
        self.peek: Callable[[bytes], Any] = lambda frame: frame
        """Decodes a message, in runs that encode them."""

    def line(self, at_us: int, kind: str, who: int, number: int, what: Any) -> None:
        """Add an event from the trace."""
        name = _KINDS.get(kind)
        if name is not None:
            text = what.hex()[:12] if isinstance(what, bytes) else str(what)
            self.entries.append(JournalEntry(at_us, name, who, what=text, text=str(number)))

    def message(
        self, at_us: int, sender: int, receiver: int, sent_us: int, message: Any, kind: str = "message"
    ) -> None:
        """Add a message that has arrived."""
        message = self.peek(message) if type(message) is bytes else message
        self.entries.append(
            JournalEntry(at_us, kind, sender, receiver, sent_us, type(message).__name__, _words(message))
        )

    def lost(self, at_us: int, sender: int, receiver: int, message: Any) -> None:
        """Add a message that was lost."""
        self.message(at_us, sender, receiver, at_us, message, "lost")

    def write(self, path: str | Path) -> None:
        """Write all events to a file, as lines of JSON."""
        Path(path).write_bytes(msgspec.json.Encoder().encode_lines(self.entries))


def _words(message: Any) -> str:
    """Return a message's fields in short: numbers in full, and the first digits of bytes."""
    if isinstance(message, bytes):
        return f"{len(message)} bytes"
    if isinstance(message, BatchBody):
        return f"batch {message.ref.digest.hex()[:8]}, {message.ref.count} commands of n{message.ref.origin}"
    return _short(message)[:LONGEST_TEXT]


def _short(value: Any) -> str:
    if isinstance(value, bytes | memoryview):
        return bytes(value).hex()[:8]
    if isinstance(value, tuple | list):
        return "[" + ", ".join(map(_short, value)) + "]"
    if isinstance(value, msgspec.Struct):
        fields = (
            f"{name}={_short(getattr(value, name))}" for name in value.__struct_fields__ if not name.startswith("sign")
        )
        return f"{type(value).__name__}({', '.join(fields)})"
    return str(value)
