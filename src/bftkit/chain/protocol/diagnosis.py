"""Describe a machine to its operator, and find what it is waiting for."""

from bftkit.chain.protocol.block import EngineChoice
from bftkit.chain.protocol.events import Call
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.status import ValidatorStatus, tolerated_crashes
from bftkit.core.quorum import FaultModel
from bftkit.errors import EngineError


def status_of(machine: Machine) -> ValidatorStatus:
    """Report the node's progress, the swap requests and the fault tolerance."""
    validators, engine = machine.state.validators, machine.state.epoch.engine
    crashes = tolerated_crashes(validators)
    waiting_for, waiting_on = _what_is_missing(machine)
    snapshot, height = machine.syncing.current if machine.syncing else None, machine.result.height
    ahead = set(machine.peers.reaching(height + 2))
    is_behind = machine.state.height > height + 1 or not validators.is_supermajority(
        key for key in validators.keys if key not in ahead
    )
    return ValidatorStatus(
        height=machine.result.height,
        app_hash=machine.result.app_hash,
        time_ms=machine.state.time_ms,
        first_block=machine.first_block,
        peers=machine.peers.heard(),
        missed_votes={key: machine.missed_votes[key] for key in validators.keys},
        missed_proposals={key: machine.missed_proposals[key] for key in validators.keys},
        dropped_messages=machine.context.dropped_messages,
        mempool_transactions=len(machine.intake.pool.entries) if machine.intake else 0,
        mempool_bytes=machine.intake.pool.size if machine.intake else 0,
        snapshot_progress=machine.syncing.progress() if machine.syncing else None,
        snapshot_header=snapshot.offer.header if snapshot else None,
        is_catching_up=machine.syncing is not None or is_behind,
        engine=engine,
        validators=validators.powers,
        power=validators.powers.get(machine.context.key, 0),
        swap_requests={
            key: request
            for key, request in sorted(machine.swaps.requests.items())
            if request.height >= machine.state.swap_height
        },
        tolerated_power=validators.quorum.faults,
        tolerated_crashes=crashes,
        tolerated_byzantine=crashes if _is_byzantine(machine, engine) else 0,
        waiting_for=waiting_for,
        waiting_on=tuple(key for key in waiting_on if key != machine.context.key),
    )


def _is_byzantine(machine: Machine, engine: EngineChoice) -> bool:
    try:
        return machine.context.find_engine(engine.name).fault_model is FaultModel.BYZANTINE
    except EngineError:
        return False  # a full node needs no engine


def _what_is_missing(machine: Machine) -> tuple[str, list[bytes]]:
    height, ordering, keys = machine.height, machine.ordering, machine.state.validators.keys
    if isinstance(machine.call, Call):
        return f"the application's {machine.call.__struct_config__.tag}", []
    if machine.syncing is not None:
        return machine.syncing.waiting_for()
    ahead = machine.peers.reaching(height.number)
    if ahead and not any(machine.peers.keeps(key, height.number) for key in ahead):
        return f"a peer that has not pruned block {height.number}", ahead
    if machine.engine_error is not None:
        return f"an engine that works: {machine.engine_error}", []
    if ordering is not None and machine.peers.lacks_validators():  # a full node hears only a few validators
        return "validators with more than two thirds of the power", [key for key in keys if machine.peers.is_away(key)]
    if ahead := [key for key in ahead if key in machine.state.validators]:
        pruned = sum(machine.peers.first_block(key) > height.number for key in ahead)
        hint = f", which {pruned} of {len(ahead)} validators have pruned" if pruned else ""
        return f"the final blocks from height {height.number}{hint}", ahead
    if ordering is None:
        return "", []
    if height.vote is not None:
        voters = height.votes.of(height.vote.block_hash)
        return f"votes for block {height.number}", [key for key in keys if key not in voters]
    if height.offered is None and height.refusal:
        return f"a valid block for height {height.number}; it has refused one, because {height.refusal}", []
    if ordering.is_decided:
        return f"the decided block {height.number}, which is missing, invalid or ahead of the clock", []
    if height.offered is not None or ordering.requests:
        status = ordering.status()
        what = f"the engine's decision for height {height.number}: {status.waiting_for or status.mode}"
        return what, [key for index, key in enumerate(keys) if index in status.waiting_on]
    earliest = machine.state.earliest_time_ms(machine.context.genesis)
    if earliest > machine.context.wall_ms + machine.context.drift_ms:
        return f"the clock to reach the time of block {height.number}, {earliest} ms", []
    if height.turns.has_passed and not height.turns.has_work:
        return "", []
    return f"a valid proposal for height {height.number}", height.turns.awaited(machine.context.key)
