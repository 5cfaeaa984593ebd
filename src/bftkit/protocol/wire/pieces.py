"""Messages to clients that are longer than a frame: PIECE frames, followed by one frame of the message's own type.

The payloads of these frames together are the message. No frame of another message comes between them.
"""

from collections.abc import Iterator

from bftkit.errors import FrameTooLarge
from bftkit.protocol.wire.framing import HEADER_BYTES, TYPE_PLACE, Frame, FrameType, frame_header

PIECE_PAYLOAD_BYTES = 256 * 1024
"""Length at which a sender cuts a message: encrypting and writing so much holds up an event loop for a moment only."""


def pieces_of(message: bytes | memoryview) -> Iterator[tuple[bytes, memoryview]]:
    """Yield header and payload of each frame for a message that begins with a `message_header`; nothing is copied."""
    payload = memoryview(message)[HEADER_BYTES:]
    while len(payload) > PIECE_PAYLOAD_BYTES:
        yield frame_header(FrameType.PIECE, PIECE_PAYLOAD_BYTES), payload[:PIECE_PAYLOAD_BYTES]
        payload = payload[PIECE_PAYLOAD_BYTES:]
    yield frame_header(FrameType(message[TYPE_PLACE]), len(payload)), payload


class PieceJoiner:
    """Joins the pieces that arrive on one connection."""

    def __init__(self) -> None:
        self.received: bytearray | None = None
        """The beginning of a message whose last frame has not come yet."""

    def join(self, frames: list[Frame], longest: int) -> list[Frame]:
        """Return the messages that these frames complete; raise FrameTooLarge if one has more than `longest` bytes."""
        messages = []
        for frame in frames:
            if self.received is None and frame.type is not FrameType.PIECE:
                messages.append(frame)
                continue
            received, self.received = self.received or bytearray(), None
            size = len(received) + len(frame.payload)
            if size > longest:
                raise FrameTooLarge(f"a reply has {size:,} bytes or more, and the group's limits allow {longest:,}")
            received += frame.payload
            if frame.type is FrameType.PIECE:
                self.received = received
            else:
                messages.append(Frame(frame.type, memoryview(received).toreadonly()))
        return messages
