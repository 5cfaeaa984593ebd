"""Each chunk of a state is verified against the checkpoint, so a source can send nothing but the truth."""

from random import Random

import pytest
from msgspec.structs import replace

from bftkit.core.epoch import Limits
from bftkit.core.limits import longest_reply
from bftkit.errors import StateDamaged
from bftkit.node.backup.server import BACKUP_CHUNKS
from bftkit.node.state.in_database import ServedChunk
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.nodes import (
    EMPTY,
    MAX_CHILDREN,
    MAX_KEY_BYTES,
    PIECE_BYTES,
    SLOT,
    Node,
    NodeStore,
    row_digest,
)
from bftkit.protocol.state.stream import (
    Trees,
    chunk_of,
    load,
    rows_in_stream,
    verify_chunk,
    verify_stream,
    whole_stream,
)
from tests.protocol.state.states import (
    CountingDatabase,
    checkpoint_of,
    content_of,
    flipped,
    rows_with,
    sample,
    small_nodes,
    stored,
    view_of,
)


class Source:
    def __init__(self, content, chunk_bytes=1_000):
        self.rows = rows_with(content)
        self.trees = self.rows.flush(b"height" if content else None)
        self.checkpoint, self.head = checkpoint_of(self.trees), self.trees.head(chunk_bytes)
        self.stream = b"".join(self.rows.stream())

    def chunk(self, number, shift=0):
        start = number * self.head.chunk_bytes + shift
        return chunk_of(self.rows.nodes, self.trees, start, start + self.head.chunk_bytes)

    def accepts(self, number, chunk, proof):
        return verify_chunk(self.checkpoint, self.head, number, chunk, proof)


@pytest.mark.parametrize(
    ("count", "chunk_bytes"), [(0, 1), (0, 999), (2, 1), (40, 41), (40, 656), (600, 4_096), (600, 1 << 20)]
)
def test_every_chunk_is_verified_and_together_they_are_the_stream(count, chunk_bytes):
    source = Source(sample(count, has_pieces=count > 100), chunk_bytes)
    chunks = list(map(source.chunk, range(source.head.chunks)))
    assert all(source.accepts(number, *chunk) for number, chunk in enumerate(chunks))
    assert b"".join(data for data, _ in chunks) == source.stream
    assert len(source.stream) == source.head.size
    verify_stream([data for data, _ in chunks], source.checkpoint)


def test_any_altered_byte_of_a_chunk_or_its_proof_is_refused():
    source = Source(sample(60, 50))
    for number in (0, 1, source.head.chunks - 1):
        data, proof = source.chunk(number)
        parts = [data, *proof]
        for which, part in enumerate(parts):
            for place in range(len(part)):
                altered = [flipped(part, place, place % 8) if at == which else each for at, each in enumerate(parts)]
                assert not source.accepts(number, altered[0], altered[1:]), (number, which, place)


def test_true_bytes_at_another_place_are_refused():
    source = Source(sample(60))
    for number in range(1, source.head.chunks - 1):
        data, (before, after) = source.chunk(number)
        whole = before + data + after
        for cut in (len(before) - 1, len(before) + 1):
            end = cut + len(data)
            assert not source.accepts(number, whole[cut:end], (whole[:cut], whole[end:]))
        assert not source.accepts(number, *source.chunk(number, shift=1))
        assert not any(source.accepts(other, data, (before, after)) for other in (-1, number - 1, number + 1, 1 << 60))


def test_a_malformed_proof_is_refused():
    source = Source(sample(60))
    data, (before, after) = source.chunk(3)
    for proof in [(), (before,), (before, after, b""), (after, before), (b"", b""), (before, after + b"\x00")]:
        assert not source.accepts(3, data, proof)
    assert not source.accepts(3, data[:-1], (before, data[-1:] + after))
    assert not source.accepts(3, *Source(sample(61)).chunk(3))


def test_a_false_size_is_refused_at_the_first_chunk():
    source = Source(sample(60))
    chunk, head = source.chunk(0), source.head
    for false in ({"size": head.size + 1}, {"size": head.size - 1}, {"size": 1 << 60}, {"chunk_bytes": 0}):
        assert not verify_chunk(source.checkpoint, replace(head, **false), 0, *chunk)


def test_a_chunk_costs_its_size_and_not_that_of_the_state():
    database, rows, _ = stored(sample(5_000))
    _, proof = chunk_of(rows.nodes, rows.trees, 500_000, 510_000)
    assert database.reads < 40
    assert sum(map(len, proof)) < 20_000


def test_a_damaged_row_is_not_served():
    database, rows, _ = stored({b"a": bytes(100)})
    number = max(database.blobs)
    database.blobs[number] = flipped(database.blobs[number], len(database.blobs[number]) - 50)
    with pytest.raises(StateDamaged):
        chunk_of(rows.nodes, rows.trees, 0, 1_000)


@pytest.mark.parametrize("count", [0, 1, 600])
def test_a_loaded_stream_is_the_same_state(count, monkeypatch):
    monkeypatch.setattr("bftkit.protocol.state.stream.LOADED_BYTES", 10_000)
    content = sample(count, has_pieces=count > 100)
    source, database = Source(content), CountingDatabase()
    _, trees = load(database, (memoryview(source.stream)[at : at + 777] for at in range(0, len(source.stream), 777)))
    database.close()
    rows = view_of(database, trees)
    assert trees.are_of(source.checkpoint)
    assert (content_of(rows), b"".join(rows.stream())) == (content, source.stream)


def test_a_wrong_stream_is_neither_verified_nor_loaded_as_the_certified_state():
    source, random = Source(sample(60, 50)), Random(0)
    stream = source.stream
    places = [*range(100), *random.sample(range(len(stream)), 200)]
    for wrong in (b"", stream[:-1], stream + b"\x00", *(flipped(stream, at, at % 8) for at in places)):
        with pytest.raises(StateDamaged):
            verify_stream([wrong], source.checkpoint)
        try:
            _, trees = load(MemoryDatabase(), [wrong])
        except StateDamaged:
            continue
        assert not trees.are_of(source.checkpoint)


def test_the_rows_of_a_stream_come_in_key_order_with_all_their_pieces():
    content = sample(100) | {key: key * PIECE_BYTES for key in (b"a", b"ab", b"z")}
    source = Source(content)
    assert list(rows_in_stream(lambda: [source.stream])) == sorted(content.items())


def test_a_chunk_below_full_nodes_with_the_longest_keys_fits_in_a_reply():
    nodes, key = NodeStore(MemoryDatabase()), bytes(MAX_KEY_BYTES)
    ref = nodes.add(Node(0, [key], bytearray(32), [b""]))
    for level in range(1, 7):  # all children are the same node, which keeps a huge state small
        slots = bytearray(SLOT.pack(ref.digest, ref.size) * MAX_CHILDREN)
        ref = nodes.add(Node(level, [key] * MAX_CHILDREN, slots, [ref.number] * MAX_CHILDREN))
    trees = Trees(application=ref)
    head = trees.head(1 << 18)
    reply = BACKUP_CHUNKS.encode(ServedChunk(*chunk_of(nodes, trees, 99 << 18, 100 << 18)))
    small = dict.fromkeys(["max_row_bytes", "max_result_bytes", "max_answer_bytes", "session_reply_bytes"], 1 << 16)
    assert len(reply) < longest_reply(Limits(max_key_bytes=MAX_KEY_BYTES, **small))
    assert verify_chunk(checkpoint_of(trees), head, 99, *BACKUP_CHUNKS.decode(reply))


def forged(shape, nodes):
    """Store a tree with valid node digests. A leaf is a dictionary, and an inner node is a list of (key, subtree)."""
    if isinstance(shape, dict):
        slots = b"".join(row_digest(key, value.removesuffix(b" shown")) for key, value in shape.items())
        return nodes.add(Node(0, list(shape), bytearray(slots), list(shape.values()))) if shape else EMPTY
    refs = [forged(child, nodes) for _, child in shape]
    slots = bytearray(b"".join(SLOT.pack(*ref[:2]) for ref in refs))
    level = nodes.read(refs[0]).level + 1
    return nodes.add(Node(level, [key for key, _ in shape], slots, [ref.number for ref in refs]))


A, B, C = ((key, {key: b"1"}) for key in (b"a", b"b", b"c"))
FORGED = {
    "proof of another value": {b"a": b"1 shown"},
    "unsorted leaf": {b"b": b"1", b"a": b"1"},
    "two values for a key": [(b"a", {b"a": b"1", b"b": b"2"}), B],
    "row that no search finds": [A, (b"c", {b"b": b"1", b"c": b"1"})],
    "empty child": [A, (b"b", {})],
    "only child": [A],
    "unbalanced": [A, (b"b", [B, C])],
    "long piece": {b"a": bytes(PIECE_BYTES + 1)},
}


@pytest.mark.parametrize("case", FORGED)
def test_a_malformed_tree_is_refused_despite_matching_roots(case):
    def verify(shape):
        trees = Trees(application=forged(shape, nodes := NodeStore(MemoryDatabase())))
        verify_stream(whole_stream(nodes, trees), checkpoint_of(trees))

    verify([A, B, C])
    with pytest.raises(StateDamaged, match="malformed"):
        verify(FORGED[case])


@pytest.mark.full
def test_every_tree_that_commands_build_is_well_formed():
    random, rows = Random(1), rows_with({})
    with small_nodes():
        for _ in range(150):
            keys = [b"%03d" % random.randrange(400) for _ in range(random.choice([1, 5, 90]))]
            cleared = [keys[0][: random.randint(1, 2)]] if random.random() < 0.4 else []
            rows.put({key: random.choice([None, b"", bytes(40), bytes(300)]) for key in keys}, cleared)
            checkpoint = checkpoint_of(rows.flush())
            verify_stream(rows.stream(), checkpoint)
