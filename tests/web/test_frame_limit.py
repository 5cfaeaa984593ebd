"""The filter in front of uvicorn's WebSocket protocol passes a reader's pings, and ends a flood."""

from itertools import accumulate, combinations_with_replacement, cycle
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from hypothesis import HealthCheck, given, settings, strategies as st
from websockets.exceptions import PayloadTooBig
from websockets.frames import Opcode
from websockets.protocol import OPEN, SERVER, Protocol

from bftkit.web import frame_limit
from bftkit.web.frame_limit import FRAME_BURST, FRAME_RATE, MAX_PAYLOAD_BYTES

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


def frame_of(first: int, payload: bytes, mask: bytes) -> bytes:
    """Encode a client's frame as in RFC 6455 §5.2."""
    length = bytes([0x80 | len(payload)]) if len(payload) < 126 else b"\xfe" + len(payload).to_bytes(2)
    return bytes([first]) + length + mask + bytes(byte ^ key for byte, key in zip(payload, cycle(mask)))


MASKS = st.sampled_from([MASK, b"\x80\xff\x01\xc3"])
TEXTS = st.sampled_from([b"", b"a", "très".encode(), b"a" * MAX_PAYLOAD_BYTES])
NOT_TEXTS = st.sampled_from([b"\xff", b"tr\xc3", b"\xed\xa0\x80"])
CORRECT_FRAMES = st.one_of(
    st.builds(frame_of, st.just(0x81), TEXTS, MASKS),
    st.builds(frame_of, st.sampled_from([0x89, 0x8A, 0x82]), TEXTS | NOT_TEXTS, MASKS),
)
OTHER_FRAMES = st.one_of(
    st.builds(frame_of, st.just(0x81), NOT_TEXTS, MASKS),
    st.builds(frame_of, st.sampled_from([0x81, 0x82]), st.just(b"a" * (MAX_PAYLOAD_BYTES + 1)), MASKS),
    st.builds(frame_of, st.sampled_from([0x00, 0x01, 0x02, 0x80, 0x88, 0xC1]), TEXTS, MASKS),
    st.binary(max_size=8),
)


@st.composite
def streams(draw):
    """Return the reads of a stream with their times, and whether all of its frames are correct."""
    frames = draw(st.lists(CORRECT_FRAMES, max_size=3)) * draw(st.sampled_from([1, 2, 11, 16, 33]))
    other = draw(st.lists(OTHER_FRAMES, max_size=1))
    place = draw(st.integers(0, len(frames)))
    data = b"".join(frames[:place] + other + frames[place:])
    sizes = draw(st.lists(st.integers(1, 8) | st.integers(1, 300) | st.just(9_999), min_size=1, max_size=3))
    pauses = draw(st.lists(st.sampled_from([0, 0.125, 0.5, 60]), min_size=1, max_size=2))
    reads, now, start = [], 100.0, 0
    for size, pause in zip(cycle(sizes), cycle(pauses)):
        if start >= len(data) or len(reads) == 3 * FRAME_BURST:
            break
        reads.append((now + pause, data[start : start + size]))
        now, start = now + pause, start + size
    return reads, not other


def exceeds_the_rate(costs: list[tuple[float, int]]) -> bool:
    """Return whether the reads within any period, each given as its time and its frames, exceed the limit."""
    totals = [0, *accumulate(max(count, 1) for _, count in costs)]
    return any(
        totals[last + 1] - totals[first] > FRAME_BURST + FRAME_RATE * (costs[last][0] - costs[first][0])
        for first, last in combinations_with_replacement(range(len(costs)), 2)
    )


@pytest.mark.full
@given(streams())
@settings(max_examples=3 * settings().max_examples, suppress_health_check=[HealthCheck.too_slow])
def test_the_parser_gets_a_stream_exactly_as_long_as_it_keeps_to_the_limits(stream):
    (reads, is_correct), passed, aborts, costs = stream, [], [], []
    parser = Protocol(SERVER, state=OPEN, max_size=MAX_PAYLOAD_BYTES)  # the one that uvicorn uses
    protocol = frame_limit.with_frame_limit(lambda: Mock(data_received=passed.append))()
    protocol.connection_made(SimpleNamespace(abort=lambda: aborts.append(True)))
    protocol.data_received(b"GET / HTTP/1.1")
    clock = SimpleNamespace(monotonic=iter(now for now, _ in reads).__next__)
    with patch.object(frame_limit, "time", clock):
        for now, data in reads:
            protocol.data_received(data)
            parser.receive_data(data)
            frames = parser.events_received()
            if aborts:
                assert not is_correct or exceeds_the_rate([*costs, (now, len(frames))]), "a correct reader was closed"
                break
            costs.append((now, len(frames)))
            assert not isinstance(parser.parser_exc, PayloadTooBig)
            for frame in frames:
                assert frame.fin
                assert frame.opcode != Opcode.TEXT or frame.data.decode(errors="replace").encode() == frame.data
            if parser.state is not OPEN:
                break
    assert passed[1:] == [data for _, data in reads[: len(costs)]]
    assert not exceeds_the_rate(costs)
