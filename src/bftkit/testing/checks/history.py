"""Check that the backfill stores only true blocks, and leaves no gap that a correct member could fill."""

from collections.abc import Mapping, Sequence

from bftkit.app.execution.blocks import BlockSummary, StoredBlock
from bftkit.host.storage.interface import Storage
from bftkit.node.history.store import BlockStore
from bftkit.testing.checks.safety import Violation

SEGMENT_BYTES = 8_192
"""Size of a simulated history segment, which is small so that runs use many files."""


class CheckedStore(BlockStore):
    """A block store without a retention limit that compares fetched blocks with executed blocks."""

    def __init__(self, storage: Storage, executed: dict[int, StoredBlock]) -> None:
        """Open a store. All correct nodes of a run share `executed`, which holds the block at each height."""
        super().__init__(storage, None, SEGMENT_BYTES)
        self._executed = executed

    def append(self, summary: BlockSummary, body: bytes) -> None:
        """Record and store an executed block."""
        self._executed[summary.header.height] = summary, body
        super().append(summary, body)

    def fill(self, blocks: Sequence[StoredBlock], revision: int) -> None:
        """Store fetched blocks, or raise Violation if a block was never executed."""
        for block in blocks:
            if self._executed.get(block[0].header.height) != block:
                raise Violation(f"forged history: a correct node stores a false block at {block[0].header.height}")
        super().fill(blocks, revision)


def heights_in(store: BlockStore) -> list[int]:
    """Return the heights of all blocks that a store can serve."""
    heights = [0]
    while blocks := store.read(heights[-1] + 1, SEGMENT_BYTES):
        heights += [summary.header.height for summary, _ in blocks]
    return heights[1:]


def fillable_gap(stores: Mapping[str, BlockStore], height: int) -> str | None:
    """Describe a block up to `height` that one node lacks, although it could verify the copy of another node."""
    held = {name: set(heights_in(store)) for name, store in stores.items()}
    for block in sorted(set[int]().union(*held.values())):
        for name, own in held.items():
            if block <= height and block not in own and (block == height or block + 1 in own):
                return f"{name} lacks block {block}, which another correct member has"
    return None
