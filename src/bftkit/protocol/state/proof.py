"""Prove the value of one key, or its absence, against the state root of a checkpoint.

A proof begins with the state stream's header. The proof of a row continues, for each piece of the value, with the
summaries of the nodes from the root to the leaf, and the piece. It reveals no other key or value.

A proof of absence continues with an empty step, and then the summary and the keys of each node on the path to the place
of the key. It reveals those keys, but no value.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from hashlib import sha256
from typing import Annotated

from msgspec import Meta

from bftkit.core.bounds import Payload
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import DIGEST_BYTES
from bftkit.errors import StateDamaged
from bftkit.protocol.state.nodes import (
    HEADER,
    PIECE_BYTES,
    Node,
    NodeStore,
    Ref,
    decode_entries,
    encode_node,
    node_length,
    row_digest,
    slot_bytes,
    summary_of,
)
from bftkit.protocol.state.stream import Trees
from bftkit.protocol.state.tree import piece_key, place_of

ProofSteps = Annotated[tuple[Payload, ...], Meta(max_length=1 << 19)]
"""The nodes in a proof.

The longest row has 4,097 pieces, and the path to each has fewer than 32 nodes.
"""

_ABSENT = b""


def prove_value(nodes: NodeStore, trees: Trees, key: bytes) -> list[bytes]:
    """Build a Merkle proof for an application key.

    Raises:
        StateDamaged: A tree node is corrupt.
    """
    proof, piece = [trees.top], 0
    root = nodes.read(trees.application) if trees.application.size else None
    summary = cache(lambda node: summary_of(*encode_node(node)))  # the pieces of a row share most of their ancestors
    while True:
        path = _path_to(nodes, root, stored := piece_key(key, piece))
        if not path or stored not in path[-1].keys:
            return [trees.top, _ABSENT, *(step for node in path for step in (summary(node), encode_node(node)[1]))]
        proof += [*map(summary, path), path[-1].values[path[-1].keys.index(stored)]]
        if len(proof[-1]) < PIECE_BYTES:
            return proof
        piece += 1


def _path_to(nodes: NodeStore, root: Node | None, key: bytes) -> list[Node]:
    path = [] if root is None else [root]
    while path and path[-1].level:
        path.append(nodes.child(path[-1], place_of(path[-1].keys, key)))
    return path


def proved_value(checkpoint: Checkpoint, key: bytes, proof: Sequence[bytes]) -> bytes | None:
    """Verify a proof and return the key's value at a checkpoint, or None if the key is absent.

    Raises:
        StateDamaged: The proof is invalid.
    """
    steps = iter(proof)
    trees = Trees.from_top(next(steps, b""))
    if not trees.are_of(checkpoint):
        raise StateDamaged("root mismatch: the proof does not match the certified state")
    if _ABSENT in proof[1:2]:
        _require_absence(trees.application, key, iter(proof[2:]))
        return None
    pieces: list[bytes] = []
    while not pieces or len(pieces[-1]) == PIECE_BYTES:
        # A certified tree has each key once, so any path from the root to the row proves the row.
        level, digests = 1, [trees.application.digest]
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
    if sha256(summary).digest() not in expected:
        raise StateDamaged("digest mismatch in a Merkle tree node of the proof")
    node_length(summary)  # validates the header
    level, count, _, _ = HEADER.unpack_from(summary)
    offsets = (HEADER.size + place * slot_bytes(level) for place in range(count))
    return level, [summary[at : at + DIGEST_BYTES] for at in offsets]
