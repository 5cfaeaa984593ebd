"""A validator's report about itself, its chain, and what it is waiting for."""

from dataclasses import dataclass

from bftkit.chain.protocol.block import EngineChoice, Header, SwapRequest
from bftkit.chain.protocol.events import Call
from bftkit.chain.protocol.machine import Machine
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.core.quorum import FaultModel
from bftkit.errors import EngineError


@dataclass(frozen=True)
class ValidatorStatus:
    """What one node knows about the chain."""

    height: int
    """The last block that the application has finalized."""
    app_hash: bytes
    """The application's hash after that block."""
    time_ms: int
    """The time of the last final block, in Unix milliseconds."""
    first_block: int
    """The lowest height that this node has not pruned."""
    peers: tuple[bytes, ...]
    """The public keys of the peers that have recently sent their status."""
    missed_votes: dict[bytes, int]
    """For each validator, the blocks since this node's start whose agreed certificate lacks its vote."""
    missed_proposals: dict[bytes, int]
    """For each validator, the turns that this node has seen end with neither its block nor its pass."""
    dropped_messages: int
    """The messages that this node has dropped since its start, because their senders were too fast."""
    mempool_transactions: int
    """The number of transactions in the mempool."""
    mempool_bytes: int
    """What they count towards the mempool's `max_bytes`."""
    snapshot_progress: tuple[int, int] | None
    """During state sync, the downloaded and the total bytes of the snapshot, which are 0 until one is found."""
    snapshot_header: Header | None
    """During state sync, the certified header after that snapshot, with the app hash that `restore` must reach."""
    is_catching_up: bool
    """Whether this node is restoring a snapshot, or its application is more than one block behind the chain."""
    engine: EngineChoice
    """The engine that orders the next block."""
    validators: dict[bytes, int]
    """The voting power of each validator of the next block, by public key."""
    power: int
    """This node's voting power, which is 0 on a full node."""
    swap_requests: dict[bytes, SwapRequest]
    """What each validator's configuration is asking for, by public key. Only equal engines and versions add up."""
    tolerated_power: int
    """The total power of the validators that may be down while the chain continues. It is less than a third."""
    tolerated_crashes: int
    """The number of validators that may be down, whichever they are. Under Raft it is less than a majority allows."""
    tolerated_byzantine: int
    """How many of those may be Byzantine without halting the chain: none under Raft, or if the engine is not installed.

    With every engine, validators with less than a third of the power cannot fork the chain.
    """
    waiting_for: str
    """What this node is waiting for, or an empty string if the chain is idle."""
    waiting_on: tuple[bytes, ...]
    """The public keys of the peers that it is waiting for."""


def tolerated_crashes(validators: ValidatorSet) -> int:
    """Return how many of the heaviest validators can be down while the rest still make certificates."""
    keys = sorted(validators.keys, key=validators.powers.__getitem__, reverse=True)
    return next(down - 1 for down in range(len(keys) + 1) if not validators.is_supermajority(keys[down:]))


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
