"""Merkle trees over chunks of data, so that a replica can verify each chunk of a snapshot by itself.

The tree is built as in RFC 6962 §2.1: nodes are hashed in pairs, level by level, and an unpaired last node moves up
unchanged. With the root and a few sibling digests a replica verifies a single chunk, so it can fetch each chunk from
another peer.
"""

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, Number, Payload, Positive
from bftkit.core.ids import digest_of

MAX_PATH = 64
"""Maximum number of digests between a chunk and the root."""

ChunkPath = Annotated[tuple[Payload, ...], Meta(max_length=MAX_PATH)]
"""The proof that a chunk belongs to a snapshot.

The proof consists of the sibling digests up to the root.
"""


class MerkleRoot(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Identifies chunked data by its size, its chunk size and its Merkle root."""

    size: Number
    """Length of the data in bytes."""
    chunk_bytes: Positive
    """Size in bytes of every chunk except the last, which may be shorter."""
    root: Digest
    """Digest over all chunks, the size and the chunk length."""

    @property
    def chunks(self) -> int:
        """Return the number of chunks."""
        return -(-self.size // self.chunk_bytes)

    def verify_chunk(self, number: int, chunk: bytes | memoryview, path: Sequence[bytes]) -> bool:
        """Verify chunk `number` (zero-based) against this root, using a path from `MerkleTree.path`."""
        width = self.chunks
        if not 0 <= number < width or len(chunk) != min(self.chunk_bytes, self.size - number * self.chunk_bytes):
            return False
        # RFC 6962 puts 0x00 before a leaf, to tell it from an inner node. Here the root covers the size of the data. It
        # fixes the height of the tree, so no inner node can take the place of a chunk.
        node, place, siblings = sha256(chunk).digest(), number, list(reversed(path))
        while width > 1:
            # `place ^ 1` is the other node of the pair. An unpaired last node has none and moves up unchanged.
            if place ^ 1 < width:
                if not siblings:
                    return False
                sibling = siblings.pop()
                node = parent_node(sibling, node) if place & 1 else parent_node(node, sibling)
            place, width = place >> 1, (width + 1) >> 1
        # Digests left over mean that the path was made for another tree.
        return not siblings and data_root(node, self.size, self.chunk_bytes) == self.root


class MerkleTree:
    """A complete Merkle tree over chunked data, used to generate a proof for each chunk."""

    __slots__ = ("_levels", "head")

    def __init__(self, size: int, chunk_bytes: int, digests: Sequence[bytes]) -> None:
        """Build the tree from the SHA-256 of each chunk."""
        levels = [tuple(digests)]
        while len(levels[-1]) > 1:
            below = levels[-1]
            pairs = zip(below[::2], below[1::2], strict=False)
            # The slice at the end holds the unpaired last node. It is empty if the number of nodes is even.
            levels.append(tuple(parent_node(left, right) for left, right in pairs) + below[len(below) & ~1 :])
        self._levels = levels
        self.head: MerkleRoot = MerkleRoot(
            size, chunk_bytes, data_root(levels[-1][0] if digests else b"", size, chunk_bytes)
        )
        """The tree's root, which peers use to request the data."""

    def path(self, number: int) -> tuple[bytes, ...]:
        """Return the sibling digests between a chunk and the root, for `MerkleRoot.verify_chunk`."""
        siblings = []
        for level in self._levels[:-1]:
            if number ^ 1 < len(level):
                siblings.append(level[number ^ 1])
            number >>= 1
        return tuple(siblings)


def merkle_root_of(parts: Iterable[bytes], chunk_bytes: int) -> MerkleRoot:
    """Return the Merkle root of the concatenated parts, split into chunks of `chunk_bytes`."""
    digests, chunk, size = list[bytes](), sha256(), 0
    for part in (memoryview(part) for part in parts):
        offset = 0
        while piece := part[offset : offset + chunk_bytes - size % chunk_bytes]:
            chunk.update(piece)
            offset, size = offset + len(piece), size + len(piece)
            if not size % chunk_bytes:
                digests.append(chunk.digest())
                chunk = sha256()
    return MerkleTree(size, chunk_bytes, [*digests, chunk.digest()] if size % chunk_bytes else digests).head


def parent_node(left: bytes, right: bytes) -> bytes:
    """Hash two sibling digests into their parent's digest."""
    # The prefix is the one of RFC 6962 §2.1 for inner nodes.
    return sha256(b"\x01" + left + right).digest()


def data_root(top: bytes, size: int, chunk_bytes: int) -> bytes:
    """Hash a tree's top node together with the data size and the chunk size."""
    return digest_of("chunks", (size, chunk_bytes, top))
