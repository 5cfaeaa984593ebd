"""The tree of chained blocks above the stable checkpoint, and its committed branch.

* `tip` only moves up. A commit or a jump discards the uncommitted blocks that conflict with it.
* Blocks up to the tip stay until `forget_through`. Peers may fetch them, and a crash may take them from the host's log.
* `shrink` leaves `MAX_SIDE_BLOCKS` blocks at most off the branch of the newest QC. That branch is never cut: its blocks
  may exist nowhere else, and nothing on it can be committed without them. The engine must bound its length.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.chained_block import GENESIS, MAX_LINKS, ChainedBlock, ChainedHeader, block_of, headers_of, links_of
from bftkit.core.log import Commit, CommitProof

MAX_SIDE_BLOCKS = 1_000
"""Maximum number of uncommitted blocks on side branches.

The oldest are evicted first and can be refetched.
"""


@dataclass(frozen=True, slots=True)
class BlockNode:
    """A block in the tree.

    Attributes:
        id: The block's id, which is the digest of its header.
        header: The block's header.
        block: The block itself.
    """

    id: bytes
    header: ChainedHeader
    block: ChainedBlock

    @property
    def round(self) -> int:
        """Return the block's round."""
        return self.header.round

    @property
    def height(self) -> int:
        """Return the block's height."""
        return self.header.height


class BlockTree:
    """The blocks above the stable checkpoint, indexed by id.

    A tree starts at `GENESIS`, also after a restart. The host's `CaughtUp` then moves it to the end of the log.

    Attributes:
        tip: The header of the last committed block.
        nodes: The blocks in the tree, by id.
    """

    __slots__ = ("_open", "nodes", "tip")

    def __init__(self) -> None:
        self.tip: ChainedHeader = GENESIS
        self.nodes: dict[bytes, BlockNode] = {}
        self._open: dict[bytes, BlockNode] = {}
        """The subset of `nodes` above the tip."""

    @property
    def committed(self) -> int:
        """Return the height of the last committed block."""
        return self.tip.height

    @property
    def uncommitted(self) -> int:
        """Return the number of blocks above the committed height."""
        return len(self._open)

    def get(self, block: bytes) -> BlockNode | None:
        """Look up a block.

        Args:
            block: The block's id.

        Returns:
            The block's node, or None if the block is not in the tree.
        """
        return self.nodes.get(block)

    def header(self, block: bytes) -> ChainedHeader | None:
        """Look up a block's header.

        The tip's header is available without its block.

        Args:
            block: The block's id.

        Returns:
            The header, or None if the block is unknown.
        """
        node = self.nodes.get(block)
        if node is not None:
            return node.header
        return self.tip if self.tip.id == block else None

    def add(self, block: ChainedBlock) -> BlockNode:
        """Add a block if it is new.

        Args:
            block: The block, whose parent may be missing.

        Returns:
            The block's node.
        """
        header = block.header()
        node = self.nodes.setdefault(header.id, BlockNode(header.id, header, block))
        if node.height > self.committed:
            self._open[node.id] = node
        return node

    def branch(self, block: bytes) -> Iterator[BlockNode]:
        """Walk from a block towards the committed branch.

        Args:
            block: The block's id.

        Yields:
            The block and its ancestors, newest first, stopping at the first missing or committed block.
        """
        while (node := self._open.get(block)) is not None:
            yield node
            block = node.header.parent

    def is_joined(self, node: BlockNode) -> bool:
        """Check whether a block is the next to commit.

        Args:
            node: A node of this tree.

        Returns:
            Whether the block extends the committed branch directly.
        """
        return node.height == self.committed + 1 and node.header.parent == self.tip.id

    def is_orphan(self, header: ChainedHeader) -> bool:
        """Check whether it is too late to commit a block.

        Args:
            header: The block's header.

        Returns:
            Whether the block's height is committed, or its parent is a rival of the tip.
        """
        return header.height <= self.committed or (header.height == self.committed + 1 and header.parent != self.tip.id)

    def commit_branch(
        self,
        certificate: QuorumCertificate,
        length: int,
        rule: Callable[[QuorumCertificate, Sequence[ChainedHeader]], bool],
    ) -> list[Commit]:
        """Commit the blocks that a certified branch decides, each with its shortest proof.

        Nothing is committed while a block of the branch is missing.

        Args:
            certificate: The certificate for the branch's newest block.
            length: Number of blocks in a chain that the commit rule examines.
            rule: Returns whether a certificate and its chain, newest block first, commit the chain's oldest block.

        Returns:
            The outputs that report the committed blocks, oldest first.
        """
        branch = list(self.branch(block_of(certificate)))
        if not branch or not self.is_joined(branch[-1]):
            return []
        headers = [node.header for node in branch]
        certificates = [certificate, *(node.block.justify for node in branch)]
        commits: list[Commit] = []
        top: int | None = None
        for first, node in enumerate(branch[length - 1 :]):
            if rule(certificates[first], headers[first : first + length]):
                top = first
            if top is not None:
                if first + length - top > MAX_LINKS:
                    return []  # peers could not decode the proof, so this member must fetch the log
                proof = CommitProof(certificates[top], links_of(headers[top : first + length]))
                commits.append(Commit(node.height, node.block.payload, proof))
        if commits:
            self._advance(headers[-len(commits)], branch[-len(commits) :])
        return commits[::-1]

    def jump(self, proof: CommitProof) -> None:
        """Make the block that a proof commits the tip, unless its height is already committed.

        Args:
            proof: The proof in a `CaughtUp` input.
        """
        chain = headers_of(proof.links)
        if chain and chain[-1].height > self.committed:
            # The proof does not show which of the skipped blocks are the committed ones, so all of them stay.
            self._advance(chain[-1], [node for node in self._open.values() if node.height <= chain[-1].height])

    def _advance(self, tip: ChainedHeader, kept: Sequence[BlockNode]) -> None:
        """Move the tip, and discard the blocks that conflict with it, except those in `kept`."""
        self.tip = tip
        for node in kept:
            del self._open[node.id]
        gone: set[bytes] = set()
        for node in sorted(self._open.values(), key=lambda node: node.height):
            if self.is_orphan(node.header) or node.header.parent in gone:
                gone.add(node.id)
                del self.nodes[node.id], self._open[node.id]

    def shrink(self, certified: bytes, proposed: bytes = b"") -> None:
        """Evict the oldest side-branch blocks in excess of `MAX_SIDE_BLOCKS`.

        The `proposed` block and the entire branch of the `certified` block are kept. If the certified block has not
        arrived, the branch of the newest block that has a child is kept instead.

        Args:
            certified: Id of the newest certified block.
            proposed: Id of the current proposal.
        """
        if len(self._open) <= MAX_SIDE_BLOCKS:
            return
        if certified not in self._open:
            parents = (self._open.get(node.header.parent) for node in self._open.values())
            newest = max((node for node in parents if node is not None), key=lambda node: node.round, default=None)
            certified = newest.id if newest is not None else b""
        kept = {node.id for node in self.branch(certified)} | {proposed}
        aside = sorted((node for node in self._open.values() if node.id not in kept), key=lambda node: node.round)
        for node in aside[: max(0, len(aside) - MAX_SIDE_BLOCKS)]:
            del self.nodes[node.id], self._open[node.id]

    def discard_through(self, height: int) -> None:
        """Discard the uncommitted blocks up to `height`, because catch-up will deliver those positions.

        Args:
            height: The last height to discard.
        """
        for node in [node for node in self._open.values() if node.height <= height]:
            del self.nodes[node.id], self._open[node.id]

    def forget_through(self, height: int) -> None:
        """Discard all blocks up to a stable checkpoint.

        Args:
            height: The checkpoint's position.
        """
        self.discard_through(height)
        self.nodes = {name: node for name, node in self.nodes.items() if node.height > height}
