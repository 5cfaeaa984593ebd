"""The socket protocol's framing."""

import pytest
from hypothesis import given, strategies as st

from bftkit.apps.abci import Request
from bftkit.apps.abci.application import transactions_of
from bftkit.apps.abci.client import frame, take_frame
from bftkit.apps.abci.messages import Transactions
from bftkit.apps.abci.state import MAX_BLOCK_TRANSACTIONS


def test_the_length_is_signed_only_in_0_34():
    assert (frame(Request(flush={}), "0.34"), frame(Request(flush={}), "0.38")) == (b"\x04\x12\x00", b"\x02\x12\x00")


@given(st.sampled_from(["0.34", "0.38"]), st.lists(st.integers(0, 20_000), max_size=4), st.integers(1, 9_000))
def test_frames_survive_any_division(version, lengths, step):
    sent = [Request(check_tx={"tx": bytes(length)}) for length in lengths]
    stream, buffer, received = b"".join(frame(each, version) for each in sent), bytearray(), []
    for start in range(0, len(stream), step):
        buffer += stream[start : start + step]
        while (data := take_frame(buffer, version)) is not None:
            received.append(Request.FromString(data))
    assert (received, buffer) == (sent, b"")


@pytest.mark.parametrize(
    ("data", "version"), [(b"\x01", "0.34"), (b"\xff" * 5, "0.38"), (b"\x80\x80\x80\x80\x08", "0.38")]
)
def test_an_impossible_length_is_refused_before_its_bytes_arrive(data, version):
    with pytest.raises(ValueError, match="negative or exceeds"):
        take_frame(bytearray(data), version)


@pytest.mark.parametrize(("data", "version"), [(b"\xfe\xff\xff\xff\x0f", "0.34"), (b"\xff\xff\xff\xff\x07", "0.38")])
def test_the_longest_message_of_protobuf_is_awaited(data, version):
    assert take_frame(bytearray(data), version) is None


def test_a_list_of_transactions_has_one_encoding():
    assert transactions_of(Transactions(txs=[b"a", b""]).SerializeToString()) == [b"a", b""]
    for payload in (b"\x0a", b"\x0a\x81\x00a", b"\x0a\x01a\x10\x01", b"\x0a\x00" * (MAX_BLOCK_TRANSACTIONS + 1)):
        assert transactions_of(payload) is None
