"""Fragmentation of large messages into PIECE frames, followed by a final frame of the message's own type.

The message is the concatenation of these payloads. Frames of different messages are never interleaved.
"""

from collections.abc import Iterator

from bftkit.errors import FrameTooLarge
from bftkit.protocol.wire.framing import HEADER_BYTES, TYPE_OFFSET, Frame, FrameType, frame_header

PIECE_PAYLOAD_BYTES = 256 * 1024
"""Fragment size, small enough that encrypting and writing one fragment barely blocks the event loop."""


def pieces_of(message: bytes | memoryview) -> Iterator[tuple[bytes, memoryview]]:
    """Split a message into frames without copying, and yield each frame's header and payload.

    The message must begin with a `message_header`.
    """
    payload = memoryview(message)[HEADER_BYTES:]
    while len(payload) > PIECE_PAYLOAD_BYTES:
        yield frame_header(FrameType.PIECE, PIECE_PAYLOAD_BYTES), payload[:PIECE_PAYLOAD_BYTES]
        payload = payload[PIECE_PAYLOAD_BYTES:]
    yield frame_header(FrameType(message[TYPE_OFFSET]), len(payload)), payload


class PieceJoiner:
    """Reassembles fragmented messages on one connection."""

    def __init__(self) -> None:
        self.received: bytearray | None = None
        """The fragments received so far, or None if no message is incomplete."""

    def join(self, frames: list[Frame], longest: int) -> list[Frame]:
        """Return the messages that these frames complete.

        Raises:
            FrameTooLarge: A fragmented message exceeds `longest` bytes.
        """
        messages = []
        for frame in frames:
            if self.received is None and frame.type is not FrameType.PIECE:
                messages.append(frame)
                continue
            received, self.received = self.received or bytearray(), None
            size = len(received) + len(frame.payload)
            if size > longest:
                raise FrameTooLarge(
                    f"reply too large: at least {size:,} bytes, but the group's limits allow {longest:,}"
                )
            received += frame.payload
            if frame.type is FrameType.PIECE:
                self.received = received
            else:
                messages.append(Frame(frame.type, memoryview(received).toreadonly()))
        return messages
