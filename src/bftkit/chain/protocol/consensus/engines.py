"""Set up an engine plugin for an epoch, and check that it can run with the epoch's validators."""

from typing import Any

import msgspec
from msgspec.structs import replace

from bftkit.chain.protocol.block import EngineChoice
from bftkit.chain.protocol.context import CHECKPOINT_INTERVAL
from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.genesis import Genesis
from bftkit.chain.protocol.state import ChainState
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import EngineLimits, EpochConfig, EpochStart
from bftkit.core.ids import DECODE_ERRORS
from bftkit.core.leader_schedule import FirstLeaders, LeaderSchedule, PowerRotation
from bftkit.core.membership import Member, Membership
from bftkit.core.quorum import FaultModel
from bftkit.errors import EngineError

FIRST_POSITION = 1
"""The position after which each epoch's log starts."""


def options_of(spec: EngineSpec, choice: EngineChoice) -> Any:
    """Return an instance of the engine's options type, or raise EngineError."""
    try:
        return msgspec.json.decode(choice.options, type=spec.options_type)
    except DECODE_ERRORS as error:
        raise EngineError(f"invalid options for {choice.name}: {error}") from None


def without_defaults(spec: EngineSpec, choice: EngineChoice) -> EngineChoice:
    """Return a choice in a form that is equal for equal options, or raise EngineError."""
    defaults, values = msgspec.to_builtins(spec.options_type()), msgspec.to_builtins(options_of(spec, choice))
    return EngineChoice.of(choice.name, {name: value for name, value in values.items() if value != defaults.get(name)})


def checkpoint_of(position: int, height: int, block_hash: bytes) -> Checkpoint:
    """Return the checkpoint of a log that has ordered this block last."""
    return Checkpoint(position, height, block_hash)


def set_up(
    spec: EngineSpec, genesis: Genesis, state: ChainState, own: int, checkpoint_interval: int = CHECKPOINT_INTERVAL
) -> tuple[EngineContext, EpochStart]:
    """Return what an engine needs to run a state's epoch as the validator with index `own`.

    The engine's quorum is that of the certificates, so a crash-tolerant engine needs two thirds where they do. The
    domain of its signatures starts with the genesis and the epoch, which a signer can read, and covers the handoff.

    Raises:
        EngineError: The options are invalid, or the engine cannot run with the epoch's validators.
    """
    epoch, validators = state.epoch, state.validators
    options, limits = options_of(spec, epoch.engine), EngineLimits(checkpoint_interval=checkpoint_interval)
    members = tuple(Member(key.hex(), key, power=power) for key, power in validators.stakes)
    named = epoch.engine.options.encode()  # without the defaults, which a release may change
    config = EpochConfig(
        genesis.chain_id, epoch.number, spec.name, spec.version, spec.fault_model, named, members, limits
    )
    start = EpochStart(config, checkpoint_of(FIRST_POSITION, epoch.number, epoch.parent_hash))
    domain = genesis.hash + epoch.number.to_bytes(8) + hash_of("domain", start.domain(), epoch.handoff)
    membership = Membership(members, validators.fault_model)
    context = EngineContext(own, membership, options, limits, leaders_of(state), start.start, domain)
    problem = spec.window_problem(context)
    if len(members) < spec.min_members:
        problem = f"it needs at least {spec.min_members}"
    if validators.majority and spec.fault_model is not FaultModel.CRASH:
        problem = "it is not a crash-tolerant engine, so it must not be in majority_engines"
    if problem is not None:
        raise EngineError(f"{epoch.engine} cannot run with these {len(members)} validators: {problem}")
    return context, start


def check_usable(spec: EngineSpec, choice: EngineChoice, validators: ValidatorSet, genesis: Genesis) -> None:
    """Raise EngineError unless an engine can start an epoch of a chain with these options and validators."""
    state, majority = ChainState.at(genesis), choice.name in genesis.majority_engines
    epoch = replace(state.epoch, validators=ValidatorSet(validators.stakes, majority), engine=choice, first_leader=0)
    context, start = set_up(spec, genesis, replace(state, epoch=epoch), 0)
    try:
        spec.build(context, start, CheckpointCertificate(start.start, None), ())
    except Exception as error:
        raise EngineError(f"{choice} cannot run with these {len(validators.keys)} validators: {error}") from error


def leaders_of(state: ChainState) -> LeaderSchedule:
    """Return the leader of each view of a state's epoch.

    The first leader's substitutes rotate by power, from another point in each term. So a failed validator's turns do
    not all go to one neighbour, and silent neighbours do not cost one growing timeout after another in every rotation.
    An order that is drawn from the keys would let an attacker put many light keys first.
    """
    first, start = state.epoch.first_leader, int.from_bytes(hash_of("substitutes", state.epoch.serial)[:4])
    rotation = PowerRotation.of(state.validators.quorum.powers)
    offset = next((each for each in range(start, start + 8) if rotation.leader(each + 1) != first), start)
    return FirstLeaders((first,), replace(rotation, offset=offset))
