"""Ask and answer the question of a barrier, after which a read is fresh (`barrier.py`)."""

from bftkit.chain.protocol.events import Barrier
from bftkit.chain.protocol.handlers.statuses import renew_swap_request, send_status
from bftkit.chain.protocol.parts import Parts


def on_barrier(node: Parts, event: Barrier) -> None:
    """Take a reader's request."""
    node.readers.add(event.number)


def pass_barriers(node: Parts) -> bool:
    """Tell all who wait for a barrier that has passed. Readers, a lost log and an edit of the configuration do."""
    barriers = node.barriers
    if barriers.is_idle:
        return False
    state = node.state
    if node.readers.waiting and (obstacle := barriers.obstacle(state.validators, node.peers.connected)):
        node.readers.fail(obstacle)
        if not node.swaps.is_undated:
            barriers.abandon()
    if not barriers.advance(state.height, state.validators, node.abstention.signed_height):
        return False
    first_epoch = node.abstention.first_epoch(state)
    node.abstention.on_barrier(state, lambda key: node.peers.takes_part(key, state))
    if node.abstention.first_epoch(state) != first_epoch:
        send_status(node, state.validators.keys)  # before its first answer, which could make another one rely on it
    node.readers.on_passed(state.height)
    if node.swaps.is_undated:
        renew_swap_request(node)
    return True
