"""Trace notes: what is taken from an untrusted sender, and what is ignored."""

import msgspec
import pytest
from hypothesis import given, strategies as st
from opentelemetry.trace import TraceState

from bftkit.protocol.wire.trace_note import (
    TraceContext,
    TraceNote,
    decode_note,
    encode_note,
    is_valid_state,
    note_frame,
)

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
LONGEST_STATE = f"a={'x' * 254},b={'y' * 253}"


def note(parent: str = PARENT, state: str = "") -> TraceNote:
    return TraceNote(bytes(32), TraceContext(parent, state), bytes(32))


@pytest.mark.parametrize("state", ["", "rojo=00f0,t@congo=a b", LONGEST_STATE])
def test_a_valid_note_arrives_and_fits_into_a_frame(state):
    payload = encode_note(note(state=state))
    assert note_frame(payload).endswith(payload)
    assert decode_note(payload) == note(state=state)


@pytest.mark.parametrize(
    "parent",
    ["", PARENT[:-1] + "0", PARENT + "\n", PARENT.upper(), "ff" + PARENT[2:], f"00-{'0' * 32}-{'1' * 16}-01"],
)
def test_a_note_without_a_valid_sampled_parent_is_ignored(parent):
    assert decode_note(encode_note(note(parent))) is None


@pytest.mark.parametrize(
    "state", ["a", "A=1", "a=1,a=2", "a=1 ", "a=\n", "a=ä", LONGEST_STATE + "y", ",".join(f"k{n}=1" for n in range(33))]
)
def test_an_invalid_state_is_removed(state):
    assert decode_note(encode_note(note(state=state))) == note()


@pytest.mark.parametrize(
    "payload",
    [b"", b"\x91" * 1_000, encode_note(note()).replace(b"00-", b"\xff\xff-"), msgspec.msgpack.encode([b"", [PARENT]])],
)
def test_other_bytes_are_ignored(payload):
    assert decode_note(payload) is None


@given(st.text("az09@_-*/ ", min_size=1, max_size=4), st.text("a~!,= \t", min_size=1, max_size=3))
def test_the_api_takes_every_state_that_travels(key, value):
    """Otherwise it would log a warning for each note."""
    assert not is_valid_state(f"{key}={value}") or len(TraceState.from_header([f"{key}={value}"])) == 1
