"""Bring a node that is behind to the tip of the chain.

It fetches a run of certified blocks, and then the payloads that did not fit into the reply. While the application
executes one run, the next one is fetched, and waits in memory. If its peers have pruned the next block, the node looks
for a snapshot too, and gives up its state only when that snapshot is complete.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256

from msgspec.structs import replace

from bftkit.chain.formats.block import (
    MAX_PAYLOAD_BYTES,
    Block,
    FinalBlock,
    certificate_problem,
    is_consistent,
    is_detached,
)
from bftkit.chain.formats.messages import (
    MAX_REQUESTS,
    Blocks,
    Copy,
    FetchBlocks,
    FetchCopy,
    FetchPiece,
    Missing,
    Piece,
)
from bftkit.chain.formats.state import ChainState
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.events import DropChunks, Export, Gather, Restore
from bftkit.chain.protocol.peers import Peers
from bftkit.chain.protocol.settings import TICKS_PER_TIMEOUT, Settings
from bftkit.chain.protocol.sync.fetching import Fetcher, Want
from bftkit.chain.protocol.sync.state_sync import Download, Saved, lacks_state
from bftkit.core.ids import DIGEST_BYTES
from bftkit.errors import ApplicationError

STRANDED_TIMEOUTS = 5
"""How long a node waits for pruned blocks in total before it looks for a snapshot, in leader timeouts."""


def finality_problem(final: FinalBlock, state: ChainState, settings: Settings) -> str | None:
    """Return why a fetched block is not the certified one that follows a state, or None."""
    block = final.block
    certificate = final.certificate
    if block.height != state.height + 1 or block.header.parent_hash != state.certificate.block_hash:
        return "it does not continue this chain, so the peer may have another genesis"
    if certificate.height != block.height or certificate.block_hash != block.hash:
        return "its certificate is for another block"
    if not is_consistent(block):
        return "it does not match its header"
    return certificate_problem(certificate, settings.genesis.hash, state.validators, settings.verify)


def is_requested_piece(piece: Piece) -> bool:
    """Return whether a piece has the hash by which it was requested."""
    return sha256(piece.data).digest() == piece.request.digest


class CatchUp:
    """The verified blocks after the last stored one, and the snapshot that may take their place.

    The arguments are those of `Download`.

    Raises:
        ApplicationError: The node needs a snapshot, but its application cannot restore one.
    """

    def __init__(
        self, context: Context, peers: Peers, fetcher: Fetcher, state: ChainState, signed: int, saved: Saved
    ) -> None:
        self._context = context
        self._settings = context.settings
        self._outputs = context.outputs
        self._peers = peers
        self._fetcher = fetcher
        self.waiting: deque[FinalBlock] = deque()
        """The blocks of one reply that wait for their payloads, or for the application."""
        self._last_detached = 0
        """The height of the last of them that lacks its payload. Most runs have none, and need not be searched."""
        self.download: Download | None = None
        """The search for a snapshot. Once it `is_needed`, only `on_restored` may end it."""
        self._has_chunks = saved.has_chunks
        self._ticked_height = state.height
        self._overdue_height = -1
        """A height at which this node has been for a whole tick, although a peer claims to be ahead."""
        self._stranded_ticks = 0
        if lacks_state(context.settings.state_sync, state, saved):
            if not context.settings.can_restore:
                raise ApplicationError("this node needs state sync, but the application lacks the method `restore`")
            self.download = Download(context, peers, fetcher, state, signed, saved)

    def detached(self) -> Iterator[Block]:
        """Yield the next detached blocks. Later ones wait, so that the pieces in memory are few."""
        room = 2 * MAX_REQUESTS
        for final in self.waiting:
            if room <= 0 or final.block.height > self._last_detached:
                return
            if is_detached(final.block):
                room -= len(final.block.header.piece_hashes) // DIGEST_BYTES
                yield final.block

    def wants(self, state: ChainState, committed: int, *, is_voting: bool) -> list[Want]:
        """List what to fetch, given the state after the last stored block and the application's height."""
        if self._peers.highest <= state.height and not self.waiting and self.download is None:
            return []
        fetcher = self._fetcher
        first = state.height + 1
        wants: list[Want] = []
        if self.waiting:
            if requests := [request for block in self.detached() for request in fetcher.missing(block)]:
                sources = fetcher.draw(self._piece_holders(first, is_voting=is_voting), state.validators)
                wants += [Want(request, sources) for request in requests]
        else:
            lead = self._lead(state.height, committed, is_voting=is_voting)
            if self._peers.highest >= state.height + lead:
                wants.append(Want(FetchBlocks(first), fetcher.draw(self._peers.holders(first, lead), state.validators)))
        if self.download is not None:
            wants += self.download.wants()
        return wants

    def _piece_holders(self, height: int, *, is_voting: bool) -> list[bytes]:
        """List the peers that may have the pieces of a final block.

        A hostile peer may be alone with the certificate. Level validators serve the pieces of their proposals.
        """
        return self._peers.holders(height, lead=0 if is_voting else 1)

    def _lead(self, height: int, committed: int, *, is_voting: bool) -> int:
        """Return how far ahead a peer must be before it is asked for blocks.

        A validator that is within the depth has probably only not received the last votes yet, or has them and
        waits for its application.
        """
        if is_voting and (height != self._overdue_height or committed + 1 < height):
            return self._settings.genesis.depth + 1
        return 1

    def on_reply(
        self, peer: bytes, reply: Blocks | Piece | Copy | Missing, state: ChainState, epoch: Epoch | None
    ) -> None:
        """Verify and keep what a peer has sent, if it was requested."""
        fetcher = self._fetcher
        if isinstance(reply, Blocks):
            request = FetchBlocks(reply.blocks[0].block.height)
            if fetcher.is_asked(peer, request):
                is_valid = bool(self.waiting) or self._keep_blocks(peer, reply.blocks, state)
                fetcher.on_reply(peer, request, has_supplied=is_valid)
                fetcher.borrow(self.detached(), epoch.proposals.whole() if epoch else ())
        elif isinstance(reply, Copy):  # its repair has ended
            if fetcher.is_asked(peer, late := FetchCopy(reply.final.block.height)):
                fetcher.on_reply(peer, late, has_supplied=False)
        elif not fetcher.is_asked(peer, reply.request):
            return
        elif isinstance(reply, Piece) and is_requested_piece(reply):
            self._on_piece(peer, reply, epoch)
        else:
            self._on_failure(peer, reply)

    def borrow(self, unchecked: Iterable[Block]) -> None:
        """Take the payloads of waiting blocks from proposals that have come too early."""
        detached = {block.hash: block for block in self.detached()}
        if detached:
            whole = [each for each in unchecked if each.hash in detached and each.payload and each.matches_header()]
            self._fetcher.borrow(detached.values(), whole)

    def _on_piece(self, peer: bytes, piece: Piece, epoch: Epoch | None) -> None:
        self._fetcher.on_piece(peer, piece)
        self.keep_pieces(epoch)
        if self.download is not None:
            self.download.on_piece(piece.request.digest, piece.data)

    def _on_failure(self, peer: bytes, reply: Piece | Missing) -> None:
        self._fetcher.on_reply(peer, reply.request, has_supplied=False)
        if isinstance(reply, Piece):
            self._outputs.reject(peer, "a piece does not have the requested hash")
        if self.download is not None and isinstance(reply.request, FetchPiece):
            self.download.on_failure(peer, reply.request)

    def keep_pieces(self, epoch: Epoch | None) -> None:
        """Drop the pieces that no block needs."""
        self._fetcher.keep([*self.detached(), *(epoch.gaps.begun() if epoch else ())])

    def _keep_blocks(self, peer: bytes, blocks: Sequence[FinalBlock], state: ChainState) -> bool:
        """Keep the certified blocks of a reply that continue the chain. Return False at one that does not."""
        for final in blocks:
            if final.block.height <= state.height and not self.waiting:
                continue  # it has become final here meanwhile
            if problem := finality_problem(final, state, self._settings):
                self._outputs.reject(peer, f"block {final.block.height} is not final: {problem}")
                return False
            self.waiting.append(final)
            if is_detached(final.block):
                self._last_detached = final.block.height
            state = state.after(final, self._settings.genesis)
        return True

    def take(self, height: int, committed: int) -> list[FinalBlock]:
        """Remove and return the complete blocks that follow a height, once the application has nearly reached it.

        Blocks may repeat their pieces, so the few pieces in memory can complete many long payloads at once.
        """
        waiting = self.waiting
        while waiting and waiting[0].block.height <= height:
            waiting.popleft()
        taken: list[FinalBlock] = []
        room = MAX_PAYLOAD_BYTES if committed + 1 >= height else 0
        while waiting and room > 0 and waiting[0].block.height <= self._context.halt.highest:
            first = waiting[0].block
            block = self._fetcher.attach(first) if is_detached(first) else first
            if block is None:
                break
            taken.append(replace(waiting.popleft(), block=block))
            room -= len(block.payload)
        return taken

    # --- Snapshots ---------------------------------------------------------------------------------------------------

    def tick(self, state: ChainState, committed: int, first_block: int) -> None:
        """Begin or end the search for a snapshot, given also the lowest height that this node keeps."""
        height = state.height
        is_stuck = height == self._ticked_height
        self._ticked_height = height
        self._overdue_height = height if is_stuck and height < self._peers.highest else -1
        must_go_on = self.download is not None and (self.download.is_needed or self.download.is_calling)
        if not must_go_on and height < self._context.halt.highest and not self.why_no_snapshot(first_block):
            self._reconsider_search(state, committed, is_stuck=is_stuck)
        if self.download is not None:
            self.download.tick()

    def _reconsider_search(self, state: ChainState, committed: int, *, is_stuck: bool) -> None:
        if self._is_stranded(state, is_stuck=is_stuck):
            if committed == state.height:
                self._stranded_ticks += 1
        elif not is_stuck or self._peers.is_latest(state.height):
            if self._has_chunks:
                self._outputs.append(DropChunks())
            self._end_search()
        if self.download is None and self._stranded_ticks >= STRANDED_TIMEOUTS * TICKS_PER_TIMEOUT:
            self._outputs.report("stranded", f"peers have pruned block {state.height + 1}; seeking a snapshot")
            self.download = Download(self._context, self._peers, self._fetcher, state, 0, Saved())
            self._has_chunks = True

    def _end_search(self) -> None:
        self.download = None
        self._stranded_ticks = 0
        self._has_chunks = False

    def why_no_snapshot(self, first_block: int) -> str:
        """Return a clause that says why this node does not look for a snapshot by itself, or an empty string."""
        settings = self._settings
        if not settings.can_restore:
            return ", because the application cannot restore a snapshot"
        if settings.state_sync is None and first_block <= settings.genesis.initial_height:
            return "; state_sync would let this node replace its blocks with a snapshot"
        if settings.state_sync is not None and not settings.state_sync.automatic:
            return "; state sync is not automatic here"
        return ""

    def _is_stranded(self, state: ChainState, *, is_stuck: bool) -> bool:
        """Return whether the peers seem to have pruned the next block.

        The validators that this node knows may all have left, so any peer's word counts while the node gets no block.
        """
        peers = self._peers
        pruned = [key for key in peers.heard() if peers.first_block(key) > state.height + 1]
        if not pruned:
            return False
        trusted = None if self.download is None else self.download.validators
        if (trusted or state.validators).includes_correct(pruned):
            return True
        return is_stuck and not peers.is_latest(state.height)

    def next_call(self, height: int) -> Export | Gather | Restore | None:
        """Return what the download needs from the application or the store, given the last stored height."""
        if self.download is None:
            return None
        self.download.advance(height)
        return self.download.next_call()

    def on_restored(self) -> None:
        """Continue after the snapshot."""
        self._end_search()
        self.waiting.clear()
