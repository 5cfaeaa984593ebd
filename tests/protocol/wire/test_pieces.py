"""Messages of any length reach a client in frames, and the client bounds what it collects."""

import pytest

from bftkit.errors import FrameTooLarge
from bftkit.protocol.wire.framing import REPLY_FRAMES, Frame, FrameDecoder, FrameType, message_header
from bftkit.protocol.wire.pieces import PIECE_PAYLOAD_BYTES, PieceJoiner, pieces_of


@pytest.mark.parametrize("size", [0, 1, PIECE_PAYLOAD_BYTES, PIECE_PAYLOAD_BYTES + 1, 5 * PIECE_PAYLOAD_BYTES])
def test_messages_are_joined_as_they_were_cut(size):
    payload = (bytes(range(251)) * (size // 251 + 1))[:size]
    sent = [(FrameType.ADMIN_REPLY, payload), (FrameType.REPLY, payload), (FrameType.REPLY, b"")]
    decoder, joiner, received = FrameDecoder(REPLY_FRAMES), PieceJoiner(), []
    for kind, data in sent:
        for piece in pieces_of(message_header(kind, len(data)) + data):
            received += joiner.join(decoder.feed(b"".join(piece)), size)
    assert [(frame.type, bytes(frame.payload)) for frame in received] == sent


def test_pieces_without_an_end_do_not_fill_the_memory():
    joiner = PieceJoiner()
    assert joiner.join([Frame(FrameType.PIECE, bytes(10))] * 3, 30) == []
    with pytest.raises(FrameTooLarge, match="at least 31 bytes, but the group's limits allow 30"):
        joiner.join([Frame(FrameType.PIECE, b"x")], 30)
