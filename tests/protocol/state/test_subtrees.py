"""Chunks of tree nodes: what a source can send, and what a requester can cause."""

from itertools import accumulate
from random import Random

import pytest
from msgspec.structs import replace

from bftkit.errors import StateDamaged
from bftkit.protocol.state.subtrees import MAX_CHUNK_NODES, open_chunk, open_top, roots_of, serve_chunk
from tests.protocol.state.states import checkpoint_of, flipped, rows_with, sample, small_nodes, stored


def test_exactly_the_offsets_of_nodes_are_served():
    with small_nodes():
        rows = rows_with(sample(30, 20))
    rows.flush(b"progress")
    top, *parts = rows.stream()
    nodes = dict(zip(accumulate(map(len, parts), initial=len(top)), parts, strict=False))
    for offset in (*range(rows.trees.size + 2), 1 << 52):
        assert serve_chunk(rows.nodes, rows.trees, [offset], 1) == nodes.get(offset)
    offsets = sorted(Random(1).sample(list(nodes), k=len(nodes) // 2))
    assert serve_chunk(rows.nodes, rows.trees, offsets, 1 << 18) == b"".join(map(nodes.__getitem__, offsets))


def leaves_of(rows):
    found = [roots_of(rows.trees)[-1]]
    while found[0].level:
        found = [child for each in found for child in each.children(rows.nodes.read(each.ref))]
    return found


def test_a_request_costs_at_most_one_chunk():
    rows = rows_with(sample(10, 30_000))
    offsets = [leaf.offset for leaf in leaves_of(rows)]
    assert 100_000 < len(serve_chunk(rows.nodes, rows.trees, offsets, 100_000) or b"") < 130_000


def test_a_node_is_served_only_once_per_request():
    rows = rows_with(sample(1))
    assert serve_chunk(rows.nodes, rows.trees, [roots_of(rows.trees)[-1].offset] * 2, 1 << 18) is None


@pytest.mark.parametrize("step", [1, 32])
def test_leaves_below_long_keys_cause_few_reads(step):
    database, rows, _ = stored({b"%04d" % number + bytes(4_000): b"" for number in range(2_048)})
    asked, database.reads = leaves_of(rows)[::step][:MAX_CHUNK_NODES], 0
    chunk = serve_chunk(rows.nodes, rows.trees, [leaf.offset for leaf in asked], 1 << 18) or b""
    served = len(open_chunk(chunk, asked, 1 << 18))
    assert database.reads - served < 12
    assert (served == len(asked)) == (step == 1)


def test_only_the_complete_and_true_answer_is_accepted():
    rows = rows_with(sample(100))
    root = roots_of(rows.trees)[-1]
    asked = list(root.children(rows.nodes.read(root.ref)))
    _, _, first, second, third, *_ = rows.stream()
    true, limit = first + second, len(first) + 1
    assert open_chunk(true, asked, limit) == [first, second]
    for false in (b"", first, second + first, true + third, true[:-1], flipped(true, 1), flipped(true, len(true) - 1)):
        with pytest.raises(StateDamaged):
            open_chunk(false, asked, limit)


def test_the_roots_and_the_size_must_be_the_certified_ones():
    trees = rows_with(sample(3)).trees
    checkpoint, head = checkpoint_of(trees), trees.head(100)
    assert open_top(trees.top, checkpoint, head).roots == trees.roots
    for top, size in ((flipped(trees.top, 90), head.size), (trees.top[1:], head.size), (trees.top, head.size + 1)):
        with pytest.raises(StateDamaged):
            open_top(top, checkpoint, replace(head, size=size))
