"""What a node does four times in each leader timeout: it sends its status, and repeats what may have been lost."""

from bftkit.chain.formats.messages import CODEC, Granted
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.events import Prune, Send
from bftkit.chain.protocol.handlers import damage
from bftkit.chain.protocol.handlers.statuses import own_status
from bftkit.chain.protocol.mempool.parts import MempoolParts
from bftkit.chain.protocol.parts import Parts
from bftkit.chain.protocol.timers import Timer

LOG_SOURCES = 2
"""Number of validators that a validator of a large set asks for a decision. Either may be faulty, or as far behind."""


def on_tick(node: Parts) -> None:
    """Send the status, and repair what was lost."""
    context = node.context
    state = node.state
    epoch = node.epochs.current
    context.timers.set(Timer.TICK, context.clock.now + context.settings.tick_ms)
    node.peers.tick()
    node.arrivals.keep(node.peers.is_present)
    node.abstention.inquiry.tick(is_online=node.peers.is_online)
    node.fetcher.tick()
    node.catch_up.keep_pieces(epoch)
    node.deliveries.tick(state, epoch)
    node.dispersals.drop_obsolete(state, epoch)
    node.swaps.advance(state)
    ordered_height = 0 if epoch is None else epoch.ordering.ordered.height
    node.collector.tick(state, node.votes.signed_height, ordered_height)
    has_told_all = _send_status(node)
    node.catch_up.tick(state, node.execution.height, node.first_block)
    if node.syncing is not None:
        return
    if has_told_all and node.collector.waiting_ticks > 1:
        node.votes.repeat()
    if node.extensions is not None and node.watchdog.is_stalled:
        node.extensions.gathering.on_stall()
    node.abstention.ask(state, node.peers.connected)
    node.barriers.tick(state.validators, is_isolated=node.peers.is_isolated)
    if node.mempool is not None:
        _tick_mempool(node, node.mempool)
    if node.first_block > context.settings.genesis.initial_height:
        context.outputs.append(Prune(node.first_block, is_overdue=True))
    damage.tick(node)
    _report_lasting_faults(node)
    if epoch is not None:
        epoch.tick()
        if not has_told_all:
            _ask_for_decisions(node, epoch)
        _remind_leader(node, epoch)


def _send_status(node: Parts) -> bool:
    """Send the status, and return whether all peers get it. In a large set they do only while the chain is stuck."""
    is_stuck = node.collector.is_overdue or node.watchdog.is_stalled
    is_absent = node.abstention.first_epoch(node.state) > 0 or node.health.cannot_lead  # all must know that
    receivers = None if is_stuck or is_absent else node.peers.status_receivers()
    before = node.health.vitals
    node.health.tick(node.observe(), receivers)
    vitals = node.health.vitals
    has_other_links = (vitals.unheard, vitals.sentries) != (before.unheard, before.sentries)  # every margin needs them
    node.context.outputs.append(Send(None if has_other_links else receivers, CODEC.encode(own_status(node))))
    return receivers is None


def _tick_mempool(node: Parts, mempool: MempoolParts) -> None:
    heard = dict.fromkeys(node.peers.heard())
    connected_first = {key: None for key in node.peers.connected if key in heard} | heard
    is_validator = node.epochs.current is not None
    mempool.gossip.tick(connected_first, node.state.validators.indices, is_validator=is_validator)
    if mempool.intake.tick():
        node.demand.wake()


def _report_lasting_faults(node: Parts) -> None:
    context = node.context
    outputs = context.outputs
    if problem := context.signing.problem:
        outputs.report("key-failed", problem)
    if node.epochs.error is not None:
        outputs.report("engine-failed", f"this validator cannot vote: {node.epochs.error}")
    if node.epochs.schedule_problem and context.settings.key in node.state.validators:
        outputs.report("unusable-engine", node.epochs.schedule_problem)
    if node.votes.next.is_split:
        text = f"the validators have different results for block {node.state.height + 1}, so it cannot become final"
        outputs.report("split-votes", f"{text}; repair the applications, and restart the chain")


def _ask_for_decisions(node: Parts, epoch: Epoch) -> None:
    """Fetch a decision that this validator may have missed. In a large set, the next status may be far off."""
    has_moved = node.epochs.note_position(epoch.ordering)
    if not has_moved and epoch.proposals.has_open_block():
        validators = node.state.validators
        connected = [key for key in node.peers.connected if key in validators]
        epoch.ordering.fetch_log(validators.by_power(connected, node.context.clock.now)[:LOG_SOURCES])


def _remind_leader(node: Parts, epoch: Epoch) -> None:
    """Send what makes a block due here: evidence to all validators, and a granted swap to the leader."""
    node.evidence.gossip()
    leader = epoch.ordering.leader
    if leader is not None and (requests := node.swaps.granted(node.state, ())):
        node.context.outputs.send([leader], Granted(requests))
