"""The tree of blocks above the stable checkpoint, and its committed branch.

* All blocks are above `low`. `decided` contains committed blocks only, but may lack some.
* After `prune`, no block above `committed` is known to be on another branch than `tip`.
* `shrink` leaves `MAX_SIDE_BLOCKS` blocks at most off the branch of the newest QC. That branch is never cut: its blocks
  may exist nowhere else, and nothing on it can be committed without them. The engine must bound its length.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.block import MAX_LINKS, ChainedBlock, ChainedHeader, block_of, first_block, links_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.log import CommitProof
from bftkit.core.outputs import Commit

MAX_SIDE_BLOCKS = 1_000
"""Maximum number of uncommitted blocks on side branches.

The oldest are evicted first and can be refetched.
"""


@dataclass(slots=True)
class BlockNode:
    """A block in the tree."""

    id: bytes
    header: ChainedHeader
    block: ChainedBlock
    proposal: Any = None
    """The message that proposed the block.

    This member's own proposal is unsigned until it is delivered locally.
    """
    missing: dict[bytes, BatchRef] = field(default_factory=dict)
    """Batches whose bodies have not arrived.

    The member does not vote while any are missing.
    """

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

    Args:
        low: Height of the stable checkpoint.
        start: The last position of the previous epoch.
    """

    __slots__ = ("_open", "anchor", "committed", "decided", "low", "nodes", "tip")

    def __init__(self, low: int, start: int = 0) -> None:
        self.low: int = low
        """Height of the stable checkpoint, up to which all blocks have been discarded."""
        self.anchor: ChainedHeader | None = first_block(start) if low == start else None
        """The header of the block at `low`, if it is known."""
        self.committed: int = low
        """Height of the last committed block."""
        self.tip: ChainedHeader | None = self.anchor
        """The header of the last committed block, or None if that header is unknown after a state transfer."""
        self.nodes: dict[bytes, BlockNode] = {}
        self._open: dict[bytes, BlockNode] = {}
        """The uncommitted subset of `nodes`."""
        self.decided: dict[int, bytes] = {}
        """Ids of the known committed blocks, by height."""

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

        The `tip` and `anchor` headers remain available after their blocks are discarded.

        Args:
            block: The block's id.

        Returns:
            The header, or None if the block is unknown.
        """
        node = self.nodes.get(block)
        if node is not None:
            return node.header
        return next((one for one in (self.tip, self.anchor) if one is not None and one.id == block), None)

    def add(self, block: ChainedBlock) -> BlockNode:
        """Add a block if it is new.

        Args:
            block: The block, whose parent may be missing.

        Returns:
            The block's node.
        """
        header = block.header()
        name = header.id
        node = self.nodes.get(name)
        if node is None:
            node = self.nodes[name] = self._open[name] = BlockNode(name, header, block)
        return node

    def parent(self, node: BlockNode) -> BlockNode | None:
        """Look up a block's parent.

        Args:
            node: A node of this tree.

        Returns:
            The parent's node, or None if the parent is not in the tree.
        """
        return self.nodes.get(node.header.parent)

    def branch(self, block: bytes) -> Iterator[BlockNode]:
        """Walk from a block towards the committed branch.

        Args:
            block: The block's id.

        Yields:
            The block and its ancestors, newest first, stopping at the first missing or committed block.
        """
        nodes, node = self.nodes, self.nodes.get(block)
        while node is not None and node.header.height > self.committed:
            yield node
            node = nodes.get(node.header.parent)

    def batches_in_branch(self, block: bytes) -> set[bytes]:
        """Collect the batches that a child of this block must not repeat.

        Args:
            block: The block's id.

        Returns:
            The digests of the batches in the block and its uncommitted ancestors.
        """
        return {ref.digest for node in self.branch(block) for ref in node.block.refs}

    def is_joined(self, node: BlockNode) -> bool:
        """Check whether a block is the next to commit.

        If the committed tip is unknown, any block at the next height qualifies, because the block's commit proof later
        confirms its parent.

        Args:
            node: A node of this tree.

        Returns:
            Whether the block extends the committed branch directly.
        """
        if node.height != self.committed + 1:
            return False
        return self.tip is None or node.header.parent == self.tip.id

    def commit(self, node: BlockNode) -> None:
        """Commit the next block of the committed branch.

        Args:
            node: A node for which `is_joined` is true.
        """
        self.committed, self.tip = node.height, node.header
        self.decided[node.height] = node.id

    def commit_branch(
        self,
        certificate: QuorumCertificate,
        length: int,
        rule: Callable[[QuorumCertificate, Sequence[ChainedHeader]], bool],
    ) -> list[tuple[BlockNode, Commit]]:
        """Commit the blocks that a certified branch decides, each with its shortest proof.

        Nothing is committed while a block of the branch is missing.

        Args:
            certificate: The certificate for the branch's newest block.
            length: Number of blocks in a chain that the commit rule examines.
            rule: Returns whether a certificate and its chain, newest block first, commit the chain's oldest block.

        Returns:
            The committed blocks, oldest first, each with the output that reports it.
        """
        branch = list(self.branch(block_of(certificate)))
        if not branch or not self.is_joined(branch[-1]):
            return []
        headers = [node.header for node in branch]
        certificates = [certificate, *(node.block.justify for node in branch)]
        commits: list[tuple[BlockNode, Commit]] = []
        top: int | None = None
        for first, node in enumerate(branch[length - 1 :]):
            if rule(certificates[first], headers[first : first + length]):
                top = first
            if top is not None:
                if first + length - top > MAX_LINKS:
                    return []  # peers could not decode the proof, so this member must fetch the log
                proof = CommitProof(certificates[top], links_of(headers[top : first + length]))
                commits.append((node, Commit(node.height, node.block.refs, proof)))
        commits.reverse()
        for node, _ in commits:
            self.commit(node)
        return commits

    def jump(self, height: int, tip: ChainedHeader | None) -> None:
        """Advance the committed height after catch-up.

        Args:
            height: The new committed height.
            tip: The block header at that height, if known.
        """
        self.committed, self.tip = height, tip
        self._open = dict(self.nodes)  # so that `prune` checks all blocks once
        if tip is not None:
            self.decided[height] = tip.id
        node = self.nodes.get(tip.id) if tip is not None else None
        while node is not None and self.decided.get(node.height, node.id) == node.id:
            self.decided[node.height] = node.id
            node = self.nodes.get(node.header.parent)

    def learn_tip(self, tip: ChainedHeader) -> None:
        """Record the previously unknown header at the committed height.

        Args:
            tip: The header, taken from a commit proof.
        """
        self.tip = tip
        if self.committed == self.low:
            self.anchor = tip
        else:
            self.decided[self.committed] = tip.id
        self.prune()

    def is_orphan(self, header: ChainedHeader) -> bool:
        """Check whether a block can be discarded.

        Args:
            header: The block's header.

        Returns:
            Whether the block is known to conflict with the committed branch.
        """
        if header.height <= self.committed:
            return header.height <= self.low or self.decided.get(header.height, b"") not in (b"", header.id)
        return header.height == self.committed + 1 and self.tip is not None and header.parent != self.tip.id

    def prune(self) -> None:
        """Discard all blocks that conflict with the committed branch."""
        gone: dict[bytes, None] = {}
        for node in sorted(self._open.values(), key=lambda one: one.header.height):
            if self.is_orphan(node.header) or node.header.parent in gone:
                gone[node.id] = None
                del self.nodes[node.id]
            if node.header.height <= self.committed or node.id in gone:
                del self._open[node.id]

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
            del self.nodes[node.id]
            del self._open[node.id]

    def discard_through(self, height: int) -> None:
        """Discard the uncommitted blocks up to `height`, because catch-up will deliver those positions.

        Args:
            height: The last height to discard.
        """
        for node in [node for node in self._open.values() if node.height <= height]:
            del self.nodes[node.id]
            del self._open[node.id]

    def forget_through(self, height: int) -> None:
        """Discard all blocks up to a stable checkpoint, keeping only the header at the checkpoint.

        Args:
            height: The last height to discard.
        """
        if height <= self.low:
            return
        known = self.nodes.get(self.decided.get(height, b""))
        if self.committed == height:
            self.anchor = self.tip
        else:
            self.anchor = known.header if known is not None else None
        self.low = height
        if self.committed < height:
            self.committed, self.tip = height, self.anchor
        self.nodes = {name: node for name, node in self.nodes.items() if node.height > height}
        self._open = {name: node for name, node in self._open.items() if node.height > height}
        self.decided = {at: name for at, name in self.decided.items() if at > height}
        self.prune()

    @property
    def uncommitted(self) -> int:
        """Return the number of blocks above the committed height."""
        return len(self._open)
