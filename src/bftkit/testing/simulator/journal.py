"""An optional, human-readable journal of the events in a simulated run."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

_KINDS = {
    "s": "starts",
    "c": "crashes",
    "x": "executes",
    "r": "reports",
    "f": "fault",
}
"""Maps one-letter trace codes to the event names shown in the journal."""


LONGEST_TEXT = 400
"""Maximum length of a message summary, in characters."""


class JournalEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A single event in a simulated run."""

    at_us: int
    """Virtual time in microseconds."""
    kind: str
    """The event kind: "message" for a delivery, "lost" for a dropped message, "starts", "crashes", etc."""
    who: int
    """Index of the instance that the event concerns.

    For a message, this is the sender.
    """
    to: int | None = None
    """The receiver of a message."""
    sent_us: int | None = None
    """Send time of the message, in virtual microseconds."""
    what: str = ""
    """The message type, block hash or report, depending on `kind`."""
    text: str = ""
    """Details, such as a summary of the message's fields."""


class Journal:
    """Collects the events of one run.

    Args:
        describe: Summarises a message. By default, the summary lists the message's fields.

    Attributes:
        entries: The events that have been collected, oldest first.
        peek: Decodes a frame.
    """

    def __init__(self, describe: Callable[[Any], str] | None = None) -> None:
        self._describe = describe or _words
        self.entries: list[JournalEntry] = []
        self.peek: Callable[[bytes], Any] = lambda frame: frame

    def line(self, at_us: int, kind: str, who: int, number: int, what: Any) -> None:
        """Record a trace event.

        Args:
            at_us: Virtual time in microseconds.
            kind: One-letter event code.
            who: Index of the instance.
            number: A value that depends on the kind, such as a height.
            what: A detail, such as a report or a block hash.
        """
        text = what.hex()[:12] if isinstance(what, bytes) else str(what)
        self.entries.append(JournalEntry(at_us, _KINDS[kind], who, what=text, text=str(number)))

    def message(
        self, at_us: int, sender: int, receiver: int, sent_us: int, message: Any, kind: str = "message"
    ) -> None:
        """Record a delivered message.

        Args:
            at_us: Delivery time in virtual microseconds.
            sender: Index of the sending instance.
            receiver: Index of the receiving instance.
            sent_us: Send time in virtual microseconds.
            message: The message, or its encoded frame.
            kind: The event kind to record.
        """
        message = self.peek(message) if type(message) is bytes else message
        self.entries.append(
            JournalEntry(at_us, kind, sender, receiver, sent_us, type(message).__name__, self._describe(message))
        )

    def lost(self, at_us: int, sender: int, receiver: int, message: Any) -> None:
        """Record a dropped message.

        Args:
            at_us: Virtual time in microseconds.
            sender: Index of the sending instance.
            receiver: Index of the intended receiver.
            message: The message, or its encoded frame.
        """
        self.message(at_us, sender, receiver, at_us, message, "lost")

    def trace(self) -> list[str]:
        """Format the events other than messages for a failure report.

        Returns:
            One line for each event, with the virtual time in milliseconds and the instance.
        """
        events = (each for each in self.entries if each.to is None)
        return [f"{each.at_us // 1_000:5} n{each.who} {each.kind} {each.text} {each.what}".rstrip() for each in events]

    def write(self, path: str | Path) -> None:
        """Write all events in JSON Lines format.

        Args:
            path: The output file.
        """
        Path(path).write_bytes(msgspec.json.Encoder().encode_lines(self.entries))


def _words(message: Any) -> str:
    """Summarise a message's fields, abbreviating byte strings."""
    if isinstance(message, bytes):
        return f"{len(message)} bytes"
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
