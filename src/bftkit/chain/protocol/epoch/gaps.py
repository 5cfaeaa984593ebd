"""Fetch what the tree of proposals lacks: blocks that have not arrived, and the payloads of detached ones.

The pieces of a payload are fetched only while its block is needed, and the block is judged when it is whole.
"""

from collections.abc import Iterable

from bftkit.chain.formats.block import PIECE_BYTES, Block, is_detached, piece_offset
from bftkit.chain.formats.messages import FetchPiece, FetchProposal
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.ordering import Ordering
from bftkit.chain.protocol.epoch.proposals import Proposals
from bftkit.chain.protocol.settings import TICKS_PER_TIMEOUT
from bftkit.chain.protocol.spreading.arrivals import Arrivals
from bftkit.chain.protocol.sync.fetching import Fetcher, Want


class Gaps:
    """The missing blocks and payloads of one epoch."""

    def __init__(self, context: Context, ordering: Ordering, proposals: Proposals, fetcher: Fetcher) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._pace = context.pace
        self._outputs = context.outputs
        self._ordering = ordering
        self._proposals = proposals
        self._fetcher = fetcher
        self._missing: set[bytes] = set()
        """The needed blocks that were missing at the last tick, and their parents."""
        self._decided_missing_since: int | None = None
        """Since when a block that is ordered or certified has been among them."""
        self._inherited_overdue_at: dict[bytes, int] = {}
        """When the missing block on which the engine builds is asked for, whatever is arriving."""
        self._begun: dict[bytes, None] = {}
        """The detached blocks that have been needed. Only these cost more than their own bytes."""

    def tick(self) -> None:
        """Note the blocks that are missing. They are not asked for earlier, because they are usually on their way."""
        self._missing = self._missing_roots(self._proposals.targets())
        if not (self._missing and self._missing_roots(self._proposals.decided())):
            self._decided_missing_since = None
        elif self._decided_missing_since is None:
            self._decided_missing_since = self._clock.now
        inherited = self._missing_roots([self._ordering.inherited.hash]) if self._missing else ()
        overdue_at = self._clock.now + self._pace.timeout_ms
        self._inherited_overdue_at = {root: self._inherited_overdue_at.get(root, overdue_at) for root in inherited}

    def _is_overdue(self) -> bool:
        """Return whether a block has been missing for so long that an arriving proposal is no excuse.

        Otherwise a leader could fail all its successors with slices that never end. A block that is not decided may
        have reached only the fastest validators, so it gets more time.
        """
        now, since = self._clock.now, self._decided_missing_since
        if since is not None and now >= since + self._pace.timeout_ms // TICKS_PER_TIMEOUT:
            return True
        return any(now >= overdue_at for overdue_at in self._inherited_overdue_at.values())

    def _missing_roots(self, targets: Iterable[bytes]) -> set[bytes]:
        state = self._proposals.state
        missing = set()
        for target in targets:
            branch, root = self._proposals.ancestry(target)
            is_joined = branch[0].block.height == state.height + 1 if branch else root == state.certificate.block_hash
            if not is_joined:
                missing.add(root)
        return missing

    def on_added(self, block: Block) -> None:
        """Ask at once for the parent of a block that was missing, or a branch would cost a tick for each block."""
        if block.hash in self._missing and block.height > self._proposals.state.height + 1:
            self._missing.add(block.header.parent_hash)

    def begun(self) -> list[Block]:
        """List the detached blocks that are needed, or have been."""
        candidates = map(self._proposals.candidates.get, self._begun)
        blocks = [each.block for each in candidates if each and is_detached(each.block)]
        self._begun = {block.hash: None for block in blocks}
        return blocks

    def missing_bytes(self) -> int:
        """Return about how much of those blocks has not arrived."""
        return PIECE_BYTES * sum(len(self._fetcher.missing(block)) for block in self.begun())

    def _detached(self, targets: Iterable[bytes]) -> list[Block]:
        """List the detached blocks within the depth that some targets need, lowest first."""
        highest = self._proposals.state.height + self._settings.genesis.depth
        needed = self._proposals.needed(targets).values()
        detached = [block for block in needed if is_detached(block) and block.height <= highest]
        return sorted(detached, key=lambda block: block.height)

    def wants(self, arrivals: Arrivals) -> list[Want]:
        """List the missing blocks and pieces. While a certified or ordered block is incomplete, the others wait.

        No clock judges the leader then, so it could keep the node busy with blocks that do not exist. Nor is the leader
        asked first, because it could make the request count as lost again and again, and so keep it.

        No block is asked for while a proposal of a recent leader is arriving, which is probably that block. Once the
        block is decided, that excuse lasts for a quarter of the timeout, and once the engine builds on it, for a whole.
        """
        proposals = self._proposals
        if not (proposals.may_have_detached or self._missing):
            return []
        leader = self._ordering.leader
        is_arriving = any(map(arrivals.is_sending_blocks, self._ordering.recent_leaders()))
        missing = self._missing if not is_arriving or self._is_overdue() else set()
        if not (proposals.may_have_detached or missing):
            return []
        return self._wants(proposals.decided(), missing, None) or self._wants(proposals.targets(), missing, leader)

    def _wants(self, targets: list[bytes], missing: set[bytes], asked_first: bytes | None) -> list[Want]:
        proposals = self._proposals
        state = proposals.state
        everyone = self._fetcher.draw(state.validators.keys, state.validators)
        wants: list[Want] = []
        for root in dict.fromkeys(root for _, root in map(proposals.ancestry, targets)):
            if root in missing and root != state.certificate.block_hash:
                wants.append(Want(FetchProposal(root), sorted(everyone, key=lambda key: key != asked_first)))
        for block in self._detached(targets):
            # Until a block is ordered, the other validators are probably still fetching it themselves.
            is_new = block.height > self._ordering.ordered.height and proposals.certified is None
            is_proposer_best = is_new and block.proposer == asked_first and not self._fetcher.is_failing(block.proposer)
            sources = [block.proposer] if is_proposer_best else everyone
            wants += [Want(request, sources) for request in self._fetcher.missing(block)]
        return wants

    def attach(self) -> bool:
        """Complete a needed block whose pieces are all here, and return whether there was one."""
        proposals = self._proposals
        if not proposals.may_have_detached:
            return False
        for detached in self._detached(proposals.targets()):
            if detached.hash not in self._begun:
                self._begun[detached.hash] = None
                self._fetcher.borrow([detached], proposals.whole())
            block = self._fetcher.attach(detached)
            if block is None:
                continue
            if self._fetcher.has_right_lengths(block):
                proposals.complete(block)
            else:
                proposals.discard(block)
                self._outputs.reject(block.proposer, "the pieces of its proposal have the wrong lengths")
            return True
        return False

    def piece(self, request: FetchPiece) -> bytes | None:
        """Return a piece that a validator asks for, if it has been fetched or belongs to a whole block."""
        if data := self._fetcher.pieces.get(request.digest):
            return data
        for candidate in self._proposals.candidates.values():
            block = candidate.block
            if block.payload and block.height == request.height:
                offset = piece_offset(block.header, request.digest)
                if offset is not None:
                    return block.payload[offset : offset + PIECE_BYTES]
        return None
