"""Fetch what this node lacks, serve what its peers lack, and pass shards and transactions on."""

from bftkit.chain.formats.block import Block
from bftkit.chain.formats.messages import Fetch, FetchPiece, FetchSnapshot, Missing, Piece
from bftkit.chain.protocol.events import Serve
from bftkit.chain.protocol.handlers.blocks import extend_chain
from bftkit.chain.protocol.parts import Parts
from bftkit.chain.protocol.sync.state_sync import Download
from bftkit.chain.protocol.timers import Timer


def fetch(node: Parts) -> None:
    """Send the requests that are due: first for final blocks, then for open ones, and last for damaged ones."""
    epoch = node.epochs.current
    wants = node.catch_up.wants(node.state, node.execution.height, is_voting=epoch is not None)
    if epoch is not None:
        wants += epoch.gaps.wants(node.arrivals)
    wants += node.repairs.wants(node.state.validators)
    wants += node.abstention.wants(node.state, node.fetcher)
    node.fetcher.fetch(wants)


def fetch_only_snapshot(node: Parts, download: Download) -> None:
    """Stop all else, because the application has no state."""
    node.epochs.stop()
    node.context.timers.cancel(*[timer for timer in Timer if timer is not Timer.TICK])
    node.fetcher.fetch(download.wants())


def take_fetched_blocks(node: Parts) -> bool:
    """Take an open block that has become whole, or else the final blocks that have."""
    epoch = node.epochs.current
    if epoch is None or not epoch.gaps.attach():
        if not node.catch_up.waiting:
            return False
        blocks = node.catch_up.take(node.state.height, node.execution.height)
        if not blocks:
            return False
        extend_chain(node, blocks)
    node.catch_up.keep_pieces(node.epochs.current)
    return True


def serve(node: Parts, peer: bytes, request: Fetch) -> None:
    """Let the driver answer a request from the disk, unless it is for a piece of an open block."""
    epoch = node.epochs.current
    is_validator = peer in node.state.validators
    piece = None
    if isinstance(request, FetchPiece) and is_validator and epoch is not None:
        data = epoch.gaps.piece(request)
        piece = Piece(request, data) if data else None
    if isinstance(request, FetchSnapshot):
        if node.context.settings.can_export:
            node.calls.want_export()
    elif piece is None and not node.deliveries.guests.admit(peer, request):
        node.context.outputs.send([peer], Missing(request))
        return
    node.context.outputs.append(Serve(peer, request, is_validator, piece))


def pass_on_shards(node: Parts) -> None:
    """Relay the leader's shards."""
    node.dispersals.pass_on(node.state, node.ordering)


def gossip(node: Parts) -> None:
    """Send the batches of transactions that are due."""
    mempool = node.mempool
    if mempool is None:
        return
    if not mempool.intake.pool.entries:
        mempool.gossip.rest()
        return
    state = node.state
    epoch = node.epochs.current
    if epoch is None:
        audience = mempool.audience.of_full_node(mempool.gossip.validators, mempool.gossip.receivers)
    else:
        next_block_at = node.demand.next_block_at(state) + mempool.linger.longest_ms
        is_term_over = node.watchdog.is_term_over()
        audience = mempool.audience.of_validator(state, epoch, next_block_at, is_term_over=is_term_over)
    mempool.gossip.send(audience, lambda: mempool.intake.skippable(_open_blocks(node)))


def _open_blocks(node: Parts) -> list[Block]:
    """List the blocks that this validator has accepted in this view, and that its application has not executed."""
    epoch = node.epochs.current
    if epoch is None:
        return []
    view = epoch.ordering.view
    accepted = [each.block for each in epoch.proposals.candidates.values() if each.is_accepted and each.view == view]
    return [block for block in accepted if block.height > node.execution.executed_height]
