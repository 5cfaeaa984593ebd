"""What nodes tell each other about themselves: their progress, their health, and the engine that they ask for."""

from collections.abc import Iterable

from bftkit.chain.formats.block import SwapRequest
from bftkit.chain.formats.messages import Status
from bftkit.chain.protocol.epoch.ordering import LogProgress
from bftkit.chain.protocol.events import Configured, Connected
from bftkit.chain.protocol.parts import Parts

_NO_LOG = LogProgress(0, 0)


def own_status(node: Parts) -> Status:
    """Return this node's status as of now."""
    state = node.state
    progress = _NO_LOG if node.ordering is None else node.ordering.progress
    return Status(
        height=state.height,
        epoch=state.epoch,
        position=progress.position,
        stable=progress.stable,
        request=_own_request(node),
        time_ms=node.context.clock.wall_ms,
        first_block=node.first_block,
        vitals=node.health.vitals,
        first_epoch=node.abstention.first_epoch(state),
    )


def _own_request(node: Parts) -> SwapRequest | None:
    """Return this validator's request for an engine, unless its log is lost, or may be.

    A request promises that its key takes part, and a swap may need more validators than the running engine: two thirds
    to certify the end of a majority, or four fifths to run Minimmit. The chain could then wait for this key forever.
    """
    if node.state.epoch < node.abstention.height:
        return None
    return node.swaps.requests.get(node.context.settings.key)


def send_status(node: Parts, peers: Iterable[bytes]) -> None:
    """Send some peers a status between the ticks."""
    node.context.outputs.send(peers, own_status(node))


def renew_swap_request(node: Parts) -> None:
    """Sign this validator's request for an engine if it needs a new one, and tell the other validators at once."""
    if node.swaps.advance(node.state):
        send_status(node, node.state.validators.keys)


def on_status(node: Parts, peer: bytes, status: Status) -> None:
    """Take a peer's status."""
    settings = node.context.settings
    state = node.state
    node.peers.on_status(peer, status)
    if peer not in state.validators:
        return
    if settings.is_large(state.validators) and _has_missed_something(node, status):
        send_status(node, [peer])  # in a large set, its next regular one may be far off
    if node.syncing is None:
        node.swaps.receive(peer, status.request)
        if status.epoch == state.epoch and node.ordering is not None:
            node.ordering.on_status(peer, status)


def _has_missed_something(node: Parts, status: Status) -> bool:
    """Return whether a validator lacks a block or a checkpoint that is no longer on its way.

    On a busy chain, most statuses are a little out of date when they arrive, and so would be the answers.
    """
    height = node.state.height
    if not node.collector.is_at_rest:
        return status.height + node.context.settings.genesis.depth < height
    if status.height == height and node.ordering is not None:
        return status.stable < node.ordering.progress.stable
    return status.height < height


def on_connected(node: Parts, event: Connected) -> None:
    """Greet the peers that are new."""
    new_peers = node.peers.on_connected(event.peers, event.strangers)
    node.peers.sentries = event.sentries
    node.peers.is_online = event.is_online
    node.fetcher.forget(new_peers)
    if new_peers:
        node.repairs.end_pauses()
    send_status(node, new_peers)
    node.abstention.inquiry.ask(node.state, new_peers)


def on_configured(node: Parts, event: Configured) -> None:
    """Ask for the engine that the configuration names, or withdraw the request, and take its halt height."""
    node.context.halt.configure(event.halt_height)
    node.swaps.configure(event.engine)
    node.swaps.advance(node.state)
    send_status(node, node.state.validators.keys)
