"""Chunks that show by themselves that they belong to a whole."""

from __future__ import annotations

from hashlib import sha256

import msgspec
from hypothesis import given, strategies as st

from bftkit.core.merkle import MerkleTree, merkle_root_of

CHUNK = 4


def tree_of(data: bytes, chunk_bytes: int = CHUNK) -> tuple[MerkleTree, list[bytes]]:
    chunks = [data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)]
    return MerkleTree(len(data), chunk_bytes, [sha256(chunk).digest() for chunk in chunks]), chunks


@given(st.binary(min_size=1, max_size=150), st.data())
def test_each_chunk_is_recognised_and_nothing_else(data, draw):
    tree, chunks = tree_of(data)
    assert tree.head.chunks == len(chunks)
    number = draw.draw(st.integers(0, len(chunks) - 1))
    path = tree.path(number)
    assert tree.head.verify_chunk(number, chunks[number], path)
    other = bytes([chunks[number][0] ^ 1]) + chunks[number][1:]
    assert not tree.head.verify_chunk(number, other, path)
    assert not tree.head.verify_chunk(number, chunks[number] + b"x", path)
    assert not tree.head.verify_chunk(number, chunks[number][:-1], path)
    assert not tree.head.verify_chunk(number, chunks[number], (*path, bytes(32)))
    assert not path or not tree.head.verify_chunk(number, chunks[number], path[1:])
    for place, chunk in [(-1, b""), (len(chunks), b""), *enumerate(chunks)]:
        if chunk != chunks[number]:
            assert not tree.head.verify_chunk(place, chunks[number], path)


@given(st.binary(min_size=1, max_size=150), st.integers(-3, 3).filter(bool))
def test_a_root_is_of_one_length_alone(data, difference):
    tree, chunks = tree_of(data)
    size = len(data) + difference
    if size > 0:
        longer = msgspec.structs.replace(tree.head, size=size)
        assert not longer.verify_chunk(0, chunks[0], tree.path(0))
    assert tree_of(data, CHUNK + 1)[0].head.root != tree.head.root


def test_a_path_is_as_long_as_the_tree_is_high():
    tree, _ = tree_of(bytes(CHUNK * 1_000))
    assert {len(tree.path(number)) for number in range(1_000)} <= set(range(5, 11))
    assert tree_of(b"x")[0].path(0) == ()


def test_nothing_has_a_root_and_no_chunks():
    tree, _ = tree_of(b"")
    assert tree.head.chunks == 0
    assert not tree.head.verify_chunk(0, b"", ())


@given(st.lists(st.binary(max_size=30)), st.integers(1, 12))
def test_the_root_of_a_stream_does_not_depend_on_its_parts(parts, chunk_bytes):
    data = b"".join(parts)
    digests = [sha256(data[at : at + chunk_bytes]).digest() for at in range(0, len(data), chunk_bytes)]
    assert merkle_root_of(parts, chunk_bytes) == MerkleTree(len(data), chunk_bytes, digests).head
