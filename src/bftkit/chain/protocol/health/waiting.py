"""Say what a node is waiting for, and from whom. Of several things, the one that holds up the others is named."""

from collections.abc import Sequence
from typing import NamedTuple

from bftkit.chain.formats.block import BlockResult
from bftkit.chain.formats.messages import Handicap
from bftkit.chain.protocol.epoch.acceptance import UNKNOWN_LEADER
from bftkit.chain.protocol.epoch.epoch import Epoch
from bftkit.chain.protocol.events import Call, Propose, Validate
from bftkit.chain.protocol.health.trouble import TroubleCode
from bftkit.chain.protocol.key.abstention import UNKNOWN
from bftkit.chain.protocol.parts import Parts
from bftkit.core.bounds import clipped
from bftkit.errors import LogLost


class Waiting(NamedTuple):
    """What a node lacks."""

    what: str
    """A phrase for people, or nothing if the chain is idle."""
    peers: Sequence[bytes] = ()
    """The peers from which it should come."""
    cause: TroubleCode | None = None
    """The trouble of this node that the wait amounts to if it lasts."""


def what_is_missing(node: Parts, chain_height: int) -> Waiting:
    """Return what a node is waiting for, given the highest block that is credibly final."""
    call = node.calls.current
    if isinstance(call, Call) and not _is_another_try(node, call):
        return Waiting(f"the application's {call.__struct_config__.tag}", cause=TroubleCode.SLOW_APPLICATION)
    if node.is_halted:
        return Waiting("a higher halt_height, or none")
    if node.download is not None:
        return Waiting(node.download.waiting_for(), node.download.sources)
    if node.repairs.needed is not None:
        return Waiting(f"a peer's copy of the damaged block {node.repairs.needed}, which the application needs")
    is_validator = node.context.settings.key in node.state.validators
    if not is_validator and not node.peers.heard():
        return Waiting("a peer that is running and admits this node")
    ahead = _peers_ahead(node, chain_height, is_validator=is_validator)
    is_inquiring = is_validator and not node.abstention.inquiry.is_over
    return (
        _for_unpruned_block(node, ahead)
        or _for_ability_to_vote(node, is_validator=is_validator)
        or _for_quorum(node, is_inquiring=is_inquiring)
        or _for_final_blocks(node, ahead)
        or _for_inquiry(node, is_inquiring=is_inquiring)
        or _for_consensus(node)
        or _for_barrier(node)
        or Waiting("")
    )


def _is_another_try(node: Parts, call: Call) -> bool:
    """Return whether a call follows a payload that has failed. That failure explains a stall, and the call does not."""
    epoch = node.epochs.current
    has_failed = node.proposer.failure or (epoch is not None and epoch.acceptance.refusal)
    return isinstance(call, Propose | Validate) and bool(has_failed)


def _peers_ahead(node: Parts, chain_height: int, *, is_validator: bool) -> list[bytes]:
    """List the peers that claim to have the next block. A validator reports no claim of a key without power.

    One peer's claim must not make an idle chain look halted. A validator without a quorum is waiting anyway.
    """
    height = node.state.height + 1
    lacks_quorum = is_validator and not node.peers.hears_quorum()
    if chain_height < height and not lacks_quorum:
        return []
    return [key for key in node.peers.reaching(height) if key in node.state.validators or not is_validator]


def _for_unpruned_block(node: Parts, ahead: list[bytes]) -> Waiting | None:
    height = node.state.height + 1
    if not ahead or any(node.peers.keeps(key, height) for key in ahead):
        return None
    return Waiting(f"a peer that has not pruned block {height}{node.catch_up.why_no_snapshot(node.first_block)}", ahead)


def _for_ability_to_vote(node: Parts, *, is_validator: bool) -> Waiting | None:
    if is_validator and node.abstention.lost_height == UNKNOWN:
        what = "a quorum of the other validators that have their logs, because this node has lost its own"
        return Waiting(f"{what}; if there is none, {LogLost.WAYS_OUT}", node.peers.silent())
    if node.epochs.error is not None:
        return Waiting(f"an engine that works: {node.epochs.error}")
    if problem := node.context.signing.problem:
        return Waiting(f"a key that can sign: {problem}")
    return None


def _for_quorum(node: Parts, *, is_inquiring: bool) -> Waiting | None:
    needs_quorum = node.epochs.current is not None or is_inquiring  # a full node may hear no validator
    settings = node.context.settings
    validators = node.state.validators
    engine = settings.installed(node.state.engine.name)
    if not needs_quorum or validators.can_make_blocks([settings.key, *node.peers.heard()], engine):
        return None
    share = "half" if validators.majority else "two thirds"
    if engine is not None and engine.fault_bound is not None and engine.fault_bound < validators.fault_model.bound:
        share = str(1 - engine.fault_bound)
    return Waiting(f"validators with more than {share} of the power", node.peers.silent())


def _for_final_blocks(node: Parts, ahead: list[bytes]) -> Waiting | None:
    height = node.state.height + 1
    validators = [key for key in ahead if key in node.state.validators]
    if not validators:
        return None
    pruned = [key for key in validators if node.peers.first_block(key) > height]
    hint = f", which {len(pruned)} of {len(validators)} validators have pruned" if pruned else ""
    return Waiting(f"the final blocks from height {height}{hint}", validators)


def _for_inquiry(node: Parts, *, is_inquiring: bool) -> Waiting | None:
    if not is_inquiring:
        return None
    unanswered = node.abstention.inquiry.unanswered(node.state.validators.keys)
    return Waiting("the heights of the other validators" if unanswered else "peers that may be ahead", unanswered)


def _for_consensus(node: Parts) -> Waiting | None:
    epoch = node.epochs.current
    if epoch is None:
        return None
    keys = node.state.validators.keys
    height = node.state.height + 1
    if node.votes.next.is_split:
        return Waiting(f"a new genesis from `bftkit genesis restart`, because the results for block {height} differ")
    if epoch.ordering.is_behind and len(keys) == 1:
        return Waiting(
            "a new genesis from `bftkit genesis restart`, because the log lacks the decisions of final blocks"
        )
    if node.execution.result is not None:
        return _for_votes(node, node.execution.result)
    if epoch.ordering.ordered.height >= height:
        return Waiting(f"the ordered block {height}, which is missing, refused or ahead of the clock")
    if node.extensions is not None and not epoch.proposals.is_proposed() and node.extensions.gathering.is_waiting:
        return Waiting(f"vote extensions for block {height - 1}", node.extensions.gathering.missing())
    return _for_ordering(node, epoch)


def _for_votes(node: Parts, result: BlockResult) -> Waiting:
    """Name the missing voters. The block that ends a majority's epochs may need one that the engine has not needed."""
    validators = node.state.validators
    voters = node.votes.next.of(result.hash)
    missing = [key for key in validators.keys if key not in voters]
    lost = [key for key in missing if _has_lost_log(node, key)]
    if validators.is_quorum([key for key in validators.keys if key not in lost], result.next_validators):
        return Waiting(f"votes for block {result.height}", missing)
    what = f"votes for block {result.height}, which needs a validator that has lost its log"
    return Waiting(f"{what}; there, {LogLost.WAYS_OUT}", lost)


def _has_lost_log(node: Parts, key: bytes) -> bool:
    peer = node.peers.get(key)
    return peer is not None and peer.status is not None and peer.status.vitals.handicap is Handicap.LOST_LOG


def _for_ordering(node: Parts, epoch: Epoch) -> Waiting | None:
    state = node.state
    ordering = epoch.ordering
    height = state.height + 1
    leader = [ordering.leader] if ordering.leader else []
    if failure := node.proposer.failure:
        return Waiting(f"a payload from the application: {clipped(failure)}", cause=TroubleCode.REFUSES_BLOCKS)
    if refusal := epoch.acceptance.refusal:
        cause = None if refusal is UNKNOWN_LEADER else TroubleCode.REFUSES_BLOCKS
        return Waiting(f"a valid block for height {height}; it has refused one, because {refusal}", leader, cause)
    if flow := node.arrivals.proposal_from(ordering.leader):
        return Waiting(f"the last {flow.missing_bytes:,} bytes of a proposal, which is arriving", leader)
    needs_election = node.demand.has_work and not leader
    has_inherited = ordering.inherited != ordering.ordered
    if epoch.proposals.is_proposed() or ordering.requests() or needs_election or has_inherited:
        status = ordering.status()
        detail = f": {status.waiting_for}" if status.waiting_for else ""
        peers = [key for index, key in enumerate(state.validators.keys) if index in status.waiting_on]
        return Waiting(f"the engine's decision for height {height}{detail}", peers)
    if state.time_ms > node.context.clock.wall_ms + node.context.settings.drift_ms:
        return Waiting(f"the clock to reach the time of block {height}, {state.earliest_time_ms()} ms")
    if node.demand.is_unheard(ordering):
        return Waiting("a leader that proposes this node's work, which the other validators must know too", leader)
    if node.watchdog.is_running:
        return Waiting(f"a proposal for height {height}", leader)
    return None


def _for_barrier(node: Parts) -> Waiting | None:
    question = next(reversed(node.barriers.rounds.values()), None)
    if question is None:
        return None
    silent = [key for key in node.state.validators.keys if key not in question.answers]
    return Waiting("the answers of a quorum to a barrier", silent)
