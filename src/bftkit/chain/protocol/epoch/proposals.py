"""The blocks of an epoch that are not final. They form a tree on the last final block.

A validator *needs* a block if its engine asks about it, extends it or has ordered it, if it has a certificate, or if it
is this leader's draft. It also needs the ancestors of these. Of the other blocks it keeps only a few, so that a
Byzantine validator cannot fill its memory. `rivals.py` limits the accepted ones. A long block arrives *detached*,
without its payload (`gaps.py`).
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from msgspec import Struct
from msgspec.structs import replace

from bftkit.chain.formats.block import PIECE_BYTES, Block, is_consistent, is_detached, proposal_bytes
from bftkit.chain.formats.messages import CODEC, Proposal
from bftkit.chain.formats.records import LiveRecords
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.ordering import Ordering
from bftkit.chain.protocol.epoch.references import BlockId, hash_of_reference
from bftkit.chain.protocol.events import Send
from bftkit.core.ids import DIGEST_BYTES
from bftkit.core.log import BlockRef
from bftkit.errors import EngineError

MAX_VOID_POSITIONS = 64
"""Number of positions without a block after which the leader owes one. Else it could keep an idle engine busy."""


@dataclass(slots=True)
class Candidate:
    """A proposal, with what this validator knows about it."""

    block: Block
    signature: bytes
    sender: bytes
    arrived_at: int
    view: int | None
    """The view of its arrival, and then of its acceptance. It is None after a restart."""
    is_accepted: bool = False
    was_refused: bool = False
    """Whether a problem of the block has been reported."""
    judged_at: int | None = None
    """When it was last refused, or accepted."""
    vouchers: dict[bytes, None] = field(default_factory=dict)
    encoded: bytes = b""
    """The proposal as a message, once it has been sent. All replies share these bytes."""

    @property
    def proposal(self) -> Proposal:
        """The block with its proposer's signature."""
        return Proposal(self.block, self.signature)

    def accept(self, view: int, now: int) -> None:
        """Note an acceptance, which holds as long as the block is kept."""
        self.is_accepted = True
        self.view = view
        self.judged_at = now

    def refuse(self, now: int, *, is_reported: bool) -> None:
        """Note a refusal."""
        self.judged_at = now
        if is_reported:
            self.was_refused = True


class _Origin(Struct, frozen=True):
    """Who has sent a block, in which view, and on which parent."""

    sender: bytes | None
    view: int | None
    parent_hash: bytes


class Proposals:
    """The candidates of one epoch."""

    def __init__(self, context: Context, state: ChainState, ordering: Ordering, saved: LiveRecords) -> None:
        self._settings = context.settings
        self._clock = context.clock
        self._outputs = context.outputs
        self._ordering = ordering
        self.state: ChainState = state
        """The state after the last final block, which is the root of the tree."""
        self.candidates: dict[bytes, Candidate] = {
            key: Candidate(each.block, each.signature, self._settings.key, self._clock.now, None, is_accepted=True)
            for key, each in saved.proposals.items()
            if each.block.height > state.height and each.block.header.epoch == state.epoch
        }
        self.draft: bytes | None = None
        """This leader's new block, until its own application has judged it."""
        self.certified: bytes | None = None
        """The next block, if its certificate is known."""
        self.may_have_detached: bool = False
        """Whether a detached block has arrived, and may still be here."""
        self._proposed: _Origin | None = None
        """The last place at which a leader has begun a block."""

    def advance(self, state: ChainState) -> None:
        """Drop the blocks up to a new final one."""
        self.state = state
        self.certified = None
        self.candidates = {key: each for key, each in self.candidates.items() if each.block.height > state.height}
        if self.may_have_detached:
            self.may_have_detached = any(is_detached(each.block) for each in self.candidates.values())

    def on_certified(self, block_hash: bytes) -> Block | None:
        """Note which block follows the last final one, and return it if it is here and whole."""
        self.certified = block_hash
        candidate = self.candidates.get(block_hash)
        return None if candidate is None or is_detached(candidate.block) else candidate.block

    # --- The tree --------------------------------------------------------------------------------------------------

    def ancestry(self, block_hash: bytes) -> tuple[list[Candidate], bytes]:
        """Return a block with its known ancestors, oldest first, and the hash of the block before them."""
        branch: list[Candidate] = []
        while candidate := self.candidates.get(block_hash):
            branch.append(candidate)
            block_hash = candidate.block.header.parent_hash
        return branch[::-1], block_hash

    def branch(self, block_hash: bytes) -> list[Candidate] | None:
        """Return the blocks from the last final one to this one, or None if one is missing or they do not join."""
        branch, root = self.ancestry(block_hash)
        return branch if root == self.state.certificate.block_hash else None

    def is_void(self, block: BlockRef) -> bool:
        """Return whether a block is known not to descend from the last ordered one, so that it can never count."""
        ordered = self._ordering.ordered
        parent = BlockId(block.height - 1, block.parent_hash)
        while parent.height > ordered.height:
            candidate = self.candidates.get(parent.hash)
            if candidate is None:
                return False
            if candidate.block.height != parent.height:
                return True
            parent = BlockId(parent.height - 1, candidate.block.header.parent_hash)
        return parent != ordered

    def decided(self) -> list[bytes]:
        """List the certified block, if it is known, and the last ordered one."""
        ordered = self._ordering.ordered.hash
        return [ordered] if self.certified is None else [self.certified, ordered]

    def targets(self) -> list[bytes]:
        """List the blocks that this validator needs, without their ancestors, most urgent first."""
        targets = self.decided()
        if self.draft is not None:
            targets.append(self.draft)
        if (inherited := self._ordering.inherited) != self._ordering.ordered:
            targets.append(inherited.hash)
        highest = self.state.height + 2 * self._settings.genesis.depth
        return targets + [hash_of_reference(each) for each in self._ordering.requests() if each.height <= highest]

    def needed(self, targets: Iterable[bytes]) -> dict[bytes, Block]:
        """Return some targets and their ancestors by their hashes, as far as they are here."""
        blocks: dict[bytes, Block] = {}
        for target in targets:
            branch, _ = self.ancestry(target)
            blocks |= {each.block.hash: each.block for each in branch}
        return blocks

    def needed_hashes(self) -> set[bytes]:
        """Return the hashes of the needed blocks, also of those that are missing."""
        targets = self.targets()
        return {*self.needed(targets), *(self.ancestry(target)[1] for target in targets)}

    def whole(self) -> list[Block]:
        """List the blocks that have their payloads."""
        return [each.block for each in self.candidates.values() if not is_detached(each.block)]

    def next_ordered(self) -> Block | None:
        """Return the block after the last final one, if it is ordered and accepted."""
        branch, root = self.ancestry(self._ordering.ordered.hash)
        if not branch or branch[0].block.height > self.state.height + 1:
            return None
        if root != self.state.certificate.block_hash:
            raise EngineError(f"the engine's log contradicts the final block {self.state.height}")
        return branch[0].block if branch[0].is_accepted else None

    def offered_bytes(self) -> int:
        """Return the length of the payloads that this leader has offered, and that are not ordered yet."""
        ordering = self._ordering
        branch, _ = self.ancestry(ordering.parent_hash)
        return sum(len(each.block.payload) for each in branch if each.block.height > ordering.inherited.height)

    def has_open_block(self) -> bool:
        """Return whether the engine needs a block, or may have voted for one, that is not ordered."""
        accepted = [each.block.height for each in self.candidates.values() if each.is_accepted]
        requested = [each.height for each in self._ordering.requests()]
        return max([0, *accepted, *requested]) > self._ordering.ordered.height

    def is_proposed(self) -> bool:
        """Return whether the leader has begun another block since the last ordered one, in this view.

        The leader cannot take that back, or it could restart the watchdog. So a true answer is remembered.
        """
        ordering = self._ordering
        place = _Origin(ordering.leader, ordering.view, ordering.ordered.hash)
        if self._proposed != place and self._has_begun(place):
            self._proposed = place
        return self._proposed == place

    def _has_begun(self, place: _Origin) -> bool:
        if self._ordering.requests() or self._ordering.void_positions > MAX_VOID_POSITIONS:
            return True
        return any(
            place == _Origin(each.sender, each.view, each.block.header.parent_hash)
            for each in self.candidates.values()
            if each.is_accepted or each.sender != self._settings.key
        )

    # --- Adding and sending ----------------------------------------------------------------------------------------

    def add(self, peer: bytes, proposal: Proposal) -> bool:
        """Store a signed proposal of this epoch, and return whether it is a new block.

        The block must be at most twice the depth above the last final one.
        """
        block = proposal.block
        known = self.candidates.get(block.hash)
        if known is not None and peer == block.proposer:
            known.sender = peer  # or a validator that has relayed the block first could displace it with another
        is_news = known is None or (is_detached(known.block) and not is_detached(block))
        if not is_news or block.height <= self.state.height:
            return False
        if problem := self._problem(proposal, is_known=known is not None):
            self._outputs.reject(peer, problem)
            return False
        if known is not None:
            known.block = block
            known.signature = proposal.signature
            return False
        if is_detached(block):
            self.may_have_detached = True
        self._insert(proposal, peer)
        return True

    def _problem(self, proposal: Proposal, *, is_known: bool) -> str | None:
        block = proposal.block
        data = proposal_bytes(self._settings.genesis.hash, block.height, block.hash)
        # Verify it even if it comes from its proposer, or a validator that relays it would be blamed.
        is_validator = block.proposer in self.state.validators
        if not (is_validator and self._settings.verify(block.proposer, data, proposal.signature)):
            return "a proposal is not signed by a validator"
        if not is_consistent(block):
            return "a proposal does not match its header"
        full_pieces = len(block.header.piece_hashes) // DIGEST_BYTES - 1
        if not is_known and full_pieces * PIECE_BYTES >= self.state.parameters.max_payload_bytes:
            return "the payload of a proposal is too long"
        return None

    def add_draft(self, proposal: Proposal) -> None:
        """Store this leader's new block."""
        self.draft = proposal.block.hash
        self._insert(proposal, self._settings.key)

    def end_draft(self) -> None:
        """Note that the draft is published, or given up."""
        self.draft = None

    def _insert(self, proposal: Proposal, sender: bytes) -> None:
        candidate = Candidate(proposal.block, proposal.signature, sender, self._clock.now, self._ordering.view)
        self.candidates[proposal.block.hash] = candidate
        if len(self.candidates) > 1:
            self._evict()

    def _evict(self) -> None:
        """Of the blocks that nothing needs, keep the leader's last for each height, and each other sender's last."""
        needed = self.needed(self.targets())
        newest: dict[tuple[bytes, int], bytes] = {}
        for key, each in reversed(list(self.candidates.items())):
            if each.is_accepted or key in needed:
                continue
            slot = (each.sender, each.block.height if each.sender == self._ordering.leader else 0)
            if newest.setdefault(slot, key) != key:
                del self.candidates[key]

    def complete(self, block: Block) -> None:
        """Replace a detached block with the whole one."""
        self.candidates[block.hash].block = block

    def discard(self, block: Block) -> None:
        """Drop a block that has turned out to be malformed, or that can no longer be ordered."""
        del self.candidates[block.hash]

    def send(self, peers: Iterable[bytes], candidate: Candidate) -> None:
        """Send a proposal to validators, without its payload if that is long.

        A leader may sign several blocks for one height, so a draft need not wait for its record. A short one does, and
        leaves together with the engine's message.
        """
        others = tuple([peer for peer in peers if peer != self._settings.key])
        if not others:
            return
        block = candidate.block
        if not candidate.encoded:
            sent = replace(block, payload=b"") if len(block.payload) > self._settings.inline_bytes else block
            candidate.encoded = CODEC.encode(Proposal(sent, candidate.signature))
        is_early = block.hash == self.draft and len(candidate.encoded) > PIECE_BYTES
        self._outputs.append(Send(others, candidate.encoded, is_early))
