"""Prove the value of one key, or its absence, against the root of a Merkle tree.

The proof of a row has, for each piece of the value, the summaries of the nodes from the root to the leaf, and the
piece. It reveals no other key or value.

A proof of absence has an empty step, and then the summary and the keys of each node on the path to the place of the
key. It reveals those keys, but no value.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from hashlib import sha256
from typing import Annotated

from msgspec import Meta

from bftkit.apps.replicated.state.nodes import (
    HEADER,
    PIECE_BYTES,
    NodeStore,
    Ref,
    decode_entries,
    encode_node,
    row_digest,
    slot_bytes,
    summary_of,
)
from bftkit.apps.replicated.state.tree import piece_key, place_of
from bftkit.core.bounds import Payload
from bftkit.core.ids import DIGEST_BYTES
from bftkit.errors import StateDamaged

Steps = Annotated[tuple[Payload, ...], Meta(max_length=1 << 19)]
"""The proof of one key. The longest value has 8,193 pieces, and the path to each has fewer than 32 nodes."""

_ABSENT = b""


def prove_value(nodes: NodeStore, tree: Ref, key: bytes) -> tuple[bytes, ...]:
    """Build the proof of a key's value or absence.

    Raises:
        StateDamaged: A tree node is corrupt.
    """
    proof, piece = list[bytes](), 0
    root = nodes.read(tree) if tree.size else None
    summary = cache(lambda node: summary_of(*encode_node(node)))  # the pieces of a row share most of their ancestors
    while True:
        path, stored = [] if root is None else [root], piece_key(key, piece)
        while path and path[-1].level:
            path.append(nodes.child(path[-1], place_of(path[-1].keys, stored)))
        if not path or stored not in path[-1].keys:
            return _ABSENT, *(step for node in path for step in (summary(node), encode_node(node)[1]))
        proof += [*map(summary, path), path[-1].values[path[-1].keys.index(stored)]]
        if len(proof[-1]) < PIECE_BYTES:
            return tuple(proof)
        piece += 1


def is_absence(proof: Sequence[bytes]) -> bool:
    """Return whether a proof claims that its key is absent, without verifying it."""
    return _ABSENT in proof[:1]


def proved_value(tree: Ref, key: bytes, proof: Sequence[bytes]) -> bytes | None:
    """Verify a proof against a trusted root, and return the key's value, or None if the key is absent.

    Raises:
        StateDamaged: The proof is invalid.
    """
    if is_absence(proof):
        _require_absence(tree, key, iter(proof[1:]))
        return None
    steps, pieces = iter(proof), list[bytes]()
    while not pieces or len(pieces[-1]) == PIECE_BYTES:
        # A certified tree has each key once, so any path from the root to the row proves the row.
        level, digests = 1, [tree.digest]
        while level:
            level, digests = _open_summary(next(steps, b""), digests)
        piece = next(steps, None)
        if piece is None or row_digest(piece_key(key, len(pieces)), piece) not in digests:
            raise StateDamaged("digest mismatch: the leaf in the proof does not contain the row")
        pieces.append(piece)
    return b"".join(pieces)


def _require_absence(root: Ref, key: bytes, steps: Iterator[bytes]) -> None:
    is_inner, digest = root.size > 0, root.digest
    while is_inner:
        summary, encoded = next(steps, b""), next(steps, b"")
        level, digests = _open_summary(summary, [digest])
        if sha256(encoded).digest() != summary[-2 * DIGEST_BYTES : -DIGEST_BYTES]:
            raise StateDamaged("digest mismatch in the keys of a Merkle tree node")
        keys = decode_entries(encoded, len(digests))
        if key in keys:
            raise StateDamaged("invalid proof of absence: the row exists")
        is_inner, digest = level > 0, digests[place_of(keys, key)]


def _open_summary(summary: bytes, expected: list[bytes]) -> tuple[int, list[bytes]]:
    """Verify that a summary has one of the expected digests, and return its level and the digests in its slots."""
    if len(summary) < HEADER.size or sha256(summary).digest() not in expected:
        raise StateDamaged("digest mismatch in a Merkle tree node of the proof")
    level, count, _, _ = HEADER.unpack_from(summary)
    # Validators that have turned Byzantine may certify any root, so the count is checked as well.
    if len(summary) != HEADER.size + count * slot_bytes(level) + 2 * DIGEST_BYTES or not count:
        raise StateDamaged("a Merkle tree node of the proof has an invalid header")
    offsets = (HEADER.size + place * slot_bytes(level) for place in range(count))
    return level, [summary[at : at + DIGEST_BYTES] for at in offsets]
