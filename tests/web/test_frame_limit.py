"""The filter in front of uvicorn's WebSocket protocol passes a reader's pings, and ends a flood."""

from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest

from bftkit.web import frame_limit
from bftkit.web.frame_limit import FRAME_BURST

MASK = bytes(4)
PING = b"\x89\x80" + MASK


def is_passed(*chunks: bytes) -> bool:
    inner, transport = Mock(), Mock()
    protocol = frame_limit.with_frame_limit(lambda: inner)()
    protocol.connection_made(transport)
    with patch.object(frame_limit, "time", SimpleNamespace(monotonic=lambda: 100.0)):
        for chunk in (b"GET / HTTP/1.1", *chunks):
            protocol.data_received(chunk)
    assert transport.abort.called == (inner.data_received.call_count <= len(chunks))
    return not transport.abort.called


def test_a_burst_of_pings_passes_and_a_longer_one_does_not():
    assert is_passed(PING * FRAME_BURST)
    assert not is_passed(PING * (FRAME_BURST + 1))


def test_each_piece_of_a_split_frame_counts():
    pieces = [bytes([each]) for each in PING * FRAME_BURST]
    assert is_passed(*pieces[:FRAME_BURST])
    assert not is_passed(*pieces[: FRAME_BURST + 1])


@pytest.mark.parametrize("frame", [b"\x01\x80" + MASK, b"\x81\xfe"], ids=["fragment", "long"])
def test_a_fragment_or_a_long_frame_ends_the_connection(frame):
    assert not is_passed(frame)
