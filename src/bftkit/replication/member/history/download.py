"""Verify the blocks of a gap, from the newest to the oldest.

The hash of the newest block is known. It covers the parent's hash and the body's length and digest, so each verified
block authenticates the next older block, and the source needs no trust.
"""

from hashlib import sha256

from bftkit.app.execution.blocks import BLOCK_OVERHEAD_BYTES, StoredBlock
from bftkit.replication.member.history.effects import HistoryGap
from bftkit.replication.replica.messages import HISTORY_PAGE_BYTES, FetchHistory, HistoryPage


class GapDownload:
    """The verified blocks at the end of one gap that are not yet stored."""

    def __init__(self, gap: HistoryGap) -> None:
        self.gap = gap
        self.blocks: list[StoredBlock] = []
        """The verified blocks, newest first."""
        self._hash, self._bytes = gap.hash, 0
        self.drop_pieces()

    def drop_pieces(self) -> None:
        """Discard the unverified start of a body that spans several pages."""
        self._pieces, self._digest = bytearray(), sha256()

    @property
    def request(self) -> FetchHistory:
        """The request for the next page."""
        return FetchHistory(self.gap.first, self.gap.last - len(self.blocks), len(self._pieces))

    @property
    def is_complete(self) -> bool:
        """Whether the blocks close the gap or fill a segment."""
        return len(self.blocks) > self.gap.last - self.gap.first or self._bytes >= self.gap.segment_bytes

    def add(self, page: HistoryPage) -> bool:
        """Take the blocks of a page up to the first invalid block, and return whether all were valid."""
        offset = 0
        for summary in page.summaries:
            if summary.hash != self._hash:
                return False
            length = min(summary.body_bytes - len(self._pieces), HISTORY_PAGE_BYTES)
            piece, offset = page.data[offset : offset + length], offset + length
            # Short pieces would let a source hold on to a large block almost indefinitely.
            if len(piece) != length:
                return False
            self._pieces += piece
            self._digest.update(piece)
            if len(self._pieces) < summary.body_bytes:
                break
            if self._digest.digest() != summary.body_digest:
                return False
            self.blocks.append((summary, bytes(self._pieces)))
            self._hash, self._bytes = summary.header.parent, self._bytes + summary.body_bytes + BLOCK_OVERHEAD_BYTES
            self.drop_pieces()
            if self.is_complete:
                break
        return True
