"""The order in which a peer gets urgent messages, bulk data and replies."""

import socket
import ssl
import sys

import pytest

from bftkit.chain.formats.messages import CODEC, FetchPiece, Piece, Transactions, has_type
from bftkit.chain.formats.shards import Dispersal, Shard, prefix_of
from bftkit.chain.formats.slices import MAX_SLICE_BYTES, SLICES, UNIT_BYTES
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.send_queue import SHARDS_PER_SLICE, SLICE_MS, SendQueue
from bftkit.chain.network.sockets import KERNEL_UNSENT_BYTES
from bftkit.chain.network.tls_stream import TlsStream


def bulk(number: int, length: int = 1 << 20) -> bytes:
    return CODEC.encode(Transactions(number, (bytes(length),)))


def queue_of(*messages: bytes) -> SendQueue:
    queue = SendQueue()
    assert all(map(queue.add, messages))
    return queue


def drain(queue: SendQueue, bytes_per_ms: float = 1e9) -> list[bytes]:
    """Return the contents of all slices."""
    parts = []
    while queue.has_messages:
        parts.append(SLICES.decode(queue.take()).data)
        queue.on_sent(len(parts[-1]) / bytes_per_ms)
    return parts


def test_a_peer_sees_a_block_begin_before_the_engine_names_it():
    queue = queue_of(bulk(1), b"pre-prepare")
    assert [SLICES.decode(queue.take()).offset, queue.take()] == [0, b"pre-prepare"]


def test_a_vote_overtakes_bulk_data_that_has_begun_to_leave():
    queue = queue_of(bulk(1))
    first = SLICES.decode(queue.take()).data
    queue.add(b"vote")
    queue.add(b"status")
    assert [queue.take(), queue.take()] == [b"vote", b"status"]
    assert first + b"".join(drain(queue)) == bulk(1)


@pytest.mark.parametrize("bytes_per_ms", [10, 1_000, 100_000])
def test_a_slice_keeps_a_link_of_any_speed_busy_only_briefly(bytes_per_ms):
    longest = max(map(len, drain(queue_of(bulk(1)), bytes_per_ms)))
    fitting = min(max(UNIT_BYTES, SLICE_MS * bytes_per_ms), MAX_SLICE_BYTES)
    assert fitting / 2 <= longest <= fitting


def test_bulk_data_that_is_still_waiting_is_not_sent_twice():
    assert b"".join(drain(queue_of(bulk(1), bulk(2), bulk(1)))) == bulk(1) + bulk(2)


def test_recalled_data_leaves_the_link_to_the_next_message():
    queue = queue_of(bulk(1), bulk(2), bulk(3))
    queue.take()
    queue.recall(bulk(1))
    queue.recall(bulk(3))
    assert b"".join(drain(queue)) == bulk(2)


def shard(number: int, block: int = 0) -> bytes:
    dispersal = Dispersal(bytes(32), 0, 0, block, 1, bytes(32), 1, 3, bytes(32))
    return CODEC.encode(Shard(dispersal, bytes([7]) * 64, number, bytes(100), b""))


def test_votes_overtake_shards_and_shards_overtake_most_slices():
    queue = queue_of(bulk(1), *map(shard, range(2 * SHARDS_PER_SLICE)), b"vote")
    taken = [queue.take() for _ in range(2 * SHARDS_PER_SLICE + 4)]
    assert taken[1] == b"vote"
    assert [has_type(each, Shard) for each in taken[2:]] == [*[True] * SHARDS_PER_SLICE, False] * 2


def test_only_the_recalled_shards_are_dropped():
    queue = queue_of(b"vote", shard(0), shard(0, block=1), shard(1))
    queue.recall(prefix_of(shard(0), bytes([7]) * 64))
    assert [queue.take(), queue.take(), queue.has_messages] == [b"vote", shard(0, block=1), False]


def test_a_batch_of_transactions_that_has_not_begun_waits_for_a_block():
    first, second = (CODEC.encode(Piece(FetchPiece(height, bytes(32)), bytes(100_000))) for height in (1, 2))
    assert b"".join(drain(queue_of(first, bulk(1), second))) == first + second + bulk(1)


def test_a_long_reply_waits_for_one_message_only():
    queue, reply = queue_of(bulk(1), bulk(2)), CODEC.encode(Piece(FetchPiece(1, bytes(32)), bytes(100_000)))
    queue.add_reply(reply)
    assert queue.has_reply
    assert b"".join(drain(queue)) == bulk(1) + reply + bulk(2)
    assert not queue.has_reply


@pytest.mark.skipif(sys.platform != "linux", reason="the option has another number elsewhere, or none")
def test_the_kernel_keeps_little_that_a_vote_would_have_to_wait_for():
    not_sent_low_water_mark = 25
    with socket.socket() as client:
        TlsStream(client, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Budget(1.0))
        assert client.getsockopt(socket.IPPROTO_TCP, not_sent_low_water_mark) == KERNEL_UNSENT_BYTES
