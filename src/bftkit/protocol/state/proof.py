"""Prove the value of one key, or its absence, against the state root of a checkpoint.

A proof consists of the state stream's header followed by the nodes from the root to the leaf, for each piece of the
value. It reveals only the hashes of the other rows in that leaf.
"""

from collections.abc import Sequence
from typing import Annotated

from msgspec import Meta

from bftkit.core.bounds import Payload
from bftkit.core.checkpoint import Checkpoint
from bftkit.errors import StateDamaged
from bftkit.protocol.state.nodes import (
    HASHED_BYTES,
    PIECE_BYTES,
    SLOT,
    SLOTS_BYTES,
    NodeStore,
    check_inner,
    child_of,
    digit_of,
    encode_leaf,
    open_leaf,
    open_record,
    path_of,
)
from bftkit.protocol.state.stream import Trees
from bftkit.protocol.state.tree import record_in

ProofSteps = Annotated[tuple[Payload, ...], Meta(max_length=1 << 19)]
"""The nodes in a proof.

The longest row has 4,097 pieces, and the path to each has at most 65 nodes.
"""


def prove_value(nodes: NodeStore, trees: Trees, key: bytes) -> list[bytes]:
    """Build a Merkle proof for an application key.

    Raises:
        StateDamaged: A tree node is corrupt.
    """
    proof, piece = [trees.top], 0
    while True:
        path, ref, depth = path_of(key, piece), trees.application, 0
        while not ref[2]:
            node = nodes.inner(ref)
            proof.append(node[:SLOTS_BYTES])
            ref, depth = child_of(node, digit_of(path, depth)), depth + 1
        records = nodes.leaf(ref)
        record = record_in(records, path)
        if records:
            proof.append(encode_leaf([each if each is record else each[:HASHED_BYTES] for each in records]))
        if record is None or len(open_record(record)[2]) < PIECE_BYTES:
            return proof
        piece += 1


def proved_value(checkpoint: Checkpoint, key: bytes, proof: Sequence[bytes]) -> bytes | None:
    """Verify a proof and return the key's value at a checkpoint, or None if the key is absent.

    Raises:
        StateDamaged: The proof is invalid.
    """
    steps = iter(proof)
    trees = Trees.from_top(next(steps, b""))
    if not trees.are_of(checkpoint):
        raise StateDamaged("root mismatch: the proof does not match the certified state")
    pieces: list[bytes] = []
    while True:
        path, ref, depth = path_of(key, len(pieces)), trees.application, 0
        while not ref[2]:
            node = check_inner(ref, next(steps, b""))
            ref, depth = (*SLOT.unpack_from(node, digit_of(path, depth) * SLOT.size), 0), depth + 1
        record = record_in(open_leaf(ref, next(steps, b"")), path) if ref[1] else None
        if record is None:
            return None
        pieces.append(open_record(record)[2])
        if len(pieces[-1]) < PIECE_BYTES:
            return b"".join(pieces)
