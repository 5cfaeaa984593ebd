"""Enter an epoch, and run its engine as long as this key may sign in it."""

from bftkit.chain.protocol.epoch.engines import check_usable
from bftkit.chain.protocol.parts import Parts
from bftkit.errors import EngineError


def on_start(node: Parts) -> None:
    """Enter the stored epoch. A validator of a new chain makes sure that it can run all engines of the genesis."""
    settings = node.context.settings
    state = node.state
    node.abstention.advance(state, node.peers.named)
    enter_epoch(node)
    is_new_chain = state.height < settings.genesis.initial_height
    if is_new_chain and settings.key in state.validators and node.syncing is None:
        check_usable(settings.find_engine(state.engine.name), state.engine, state.validators, settings.genesis)
        if node.epochs.schedule_problem:
            raise EngineError(node.epochs.schedule_problem)


def enter_epoch(node: Parts) -> None:
    """Drop the old engine, and start that of the state's epoch if this node may."""
    state = node.state
    if node.mempool is not None:
        node.mempool.intake.pool.set_payload_limit(state.parameters.max_payload_bytes)
    node.peers.set_validators(state.validators)
    node.health.on_new_epoch(state)
    node.watchdog.on_new_epoch(state)
    node.abstention.inquiry.on_new_epoch(state)
    node.epochs.leave()
    if node.lacks_engine and not node.abstention.holds(state):
        node.epochs.start(state)
    else:
        node.abstention.inquiry.ask(state, node.peers.connected)  # the validators may be others


def follow_abstention(node: Parts) -> None:
    """Drop the engine if the key must stop signing, and start it once the key may sign."""
    if node.epochs.current is not None and node.abstention.is_clear:
        return
    state = node.state
    node.abstention.advance(state, node.peers.named)
    if node.abstention.holds(state):
        node.epochs.stop()
    elif node.epochs.current is None and node.lacks_engine:
        node.epochs.start(state)
        node.early.release(state.height, node.has_power)


def run_engine(node: Parts) -> bool:
    """Give the engine its inputs, answer its requests, or offer it this leader's block."""
    epoch = node.epochs.current
    if epoch is None:
        return False
    return epoch.ordering.run() or epoch.acceptance.answer_engine() or node.proposer.publish(node.state, epoch)


def watch_leader(node: Parts) -> bool:
    """Let the watchdog judge the leader."""
    epoch = node.epochs.current
    if epoch is None:
        return False
    execution = node.execution
    can_take_block = execution.height >= node.state.height and not execution.is_closing
    return node.watchdog.watch(node.state, epoch, can_take_block=can_take_block)
