"""An h11 connection that bounds the time for which a peer's input can occupy the event loop.

The time that h11 needs to reject a header or a chunk's size line is quadratic in a run of whitespace, and can reach
seconds. Input is therefore passed on in small slices. What h11 retains between two slices is never part of a body, so
it can be checked before h11 parses it.
"""

import h11

MAX_HEAD_BYTES = 16_384
"""Maximum size of an incomplete request line with its headers."""
MAX_HEAD_LINES = 256
SLICE_BYTES = 1_024
EVENTS_PER_TURN = 64

_LONG_BLANK = b" " * 256
_TO_SPACES = bytes.maketrans(b"\t\r\n", b"   ")  # h11 joins folded lines with spaces


def _is_slow_to_parse(framing: bytes) -> bool:
    return framing.count(b"\n") > MAX_HEAD_LINES or _LONG_BLANK in framing.translate(_TO_SPACES)


class RequestParser(h11.Connection):
    """The server's side of an HTTP connection, whose input is appended to `unparsed`."""

    def __init__(self) -> None:
        super().__init__(h11.SERVER, MAX_HEAD_BYTES)
        self.unparsed: bytearray = bytearray()
        self._events_in_turn = 0

    @property
    def buffered_bytes(self) -> int:
        """The amount of input that has not become an event yet."""
        return len(self.unparsed) + len(self.trailing_data[0])

    def buffered(self) -> bytes:
        """Return the input that has not become an event yet."""
        return self.trailing_data[0] + self.unparsed

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        """Return the next event.

        If the result is `NEED_DATA` although `unparsed` is not empty, the caller must let other tasks run and retry.

        Raises:
            h11.RemoteProtocolError: The input is malformed, or would take too long to parse.
        """
        while (event := super().next_event()) is h11.NEED_DATA:
            if not self.unparsed or self._events_in_turn >= EVENTS_PER_TURN:
                self._events_in_turn = 0
                return event
            if (framing := self.trailing_data[0]) and _is_slow_to_parse(framing):
                raise h11.RemoteProtocolError("too many header lines or too much whitespace", error_status_hint=431)
            self.receive_data(bytes(self.unparsed[:SLICE_BYTES]))
            del self.unparsed[:SLICE_BYTES]
        self._events_in_turn += 1
        return event
