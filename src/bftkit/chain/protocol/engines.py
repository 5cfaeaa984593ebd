"""Set up an engine plugin for an epoch, and check that it can run with the epoch's validators."""

from typing import Any

import msgspec

from bftkit.chain.protocol.block import EngineChoice
from bftkit.chain.protocol.encoding import hash_of
from bftkit.chain.protocol.state import Epoch
from bftkit.chain.protocol.validator_set import ValidatorSet
from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import EngineLimits, EpochConfig, EpochStart
from bftkit.core.ids import DECODE_ERRORS, ZERO_DIGEST
from bftkit.core.leader_schedule import FirstLeaders, LeaderSchedule
from bftkit.core.membership import Member, Membership
from bftkit.errors import EngineError

CHECKPOINT_INTERVAL = 16
"""Positions between the checkpoints of an engine's log. With so few, PBFT's window has room for 256 validators."""

FIRST_POSITION = 1
"""The position after which each epoch's log starts. It is not 0, so that engines do not wait for peers to start."""

FIRST_VIEWS = 8
"""Number of views at the start of an epoch that recent voters lead."""

_LIMITS = EngineLimits(checkpoint_interval=CHECKPOINT_INTERVAL)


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


def set_up(spec: EngineSpec, chain_id: str, epoch: Epoch, own: int) -> tuple[EngineContext, EpochStart]:
    """Return what an engine needs to run an epoch as the validator with index `own`.

    The handoff is in the start checkpoint, and therefore in the domain of every signature of the engine.

    Raises:
        EngineError: The options are invalid, or the engine cannot run with the epoch's validators.
    """
    options = options_of(spec, epoch.engine)
    members = tuple(Member(key.hex(), key, power=power) for key, power in epoch.validators.stakes)
    named = epoch.engine.options.encode()  # without the defaults, which a release may change
    config = EpochConfig(chain_id, epoch.number, spec.name, spec.version, spec.fault_model, named, members, _LIMITS)
    genesis = EpochStart(config, checkpoint_of(FIRST_POSITION, epoch.number, epoch.handoff))
    membership = Membership(members, spec.fault_model)
    leaders = _leaders(epoch)
    context = EngineContext(own, membership, options, _LIMITS, leaders, genesis.start, genesis.domain())
    # Unequal powers are the worst case for the leaders. A client must not be able to stop the chain by moving stake.
    unequal = (Member(str(power), hash_of("trial", power), power=power) for power in range(1_000, 1_004))
    problem = spec.leaders_problem(Membership(tuple(unequal), spec.fault_model), options)
    problem = problem or spec.window_problem(context)
    if len(members) < spec.min_members:
        problem = f"it needs at least {spec.min_members}"
    if problem is not None:
        raise EngineError(f"{epoch.engine} cannot run with these {len(members)} validators: {problem}")
    return context, genesis


def check_usable(spec: EngineSpec, choice: EngineChoice, validators: ValidatorSet) -> None:
    """Raise EngineError unless an engine can start an epoch with these options and validators."""
    context, genesis = set_up(spec, "trial", Epoch(0, ZERO_DIGEST, validators, choice), 0)
    try:
        spec.build(context, genesis, CheckpointCertificate(genesis.start, None), ())
    except Exception as error:
        raise EngineError(f"{choice} cannot run with these {len(validators.keys)} validators: {error}") from error


def _leaders(epoch: Epoch) -> LeaderSchedule:
    """Let recent voters lead first. If stakes change in every block, each block has a new engine without history."""
    validators = epoch.validators
    stakes = tuple((key, power) for key, power in validators.stakes if key in epoch.recent_voters)
    if not validators.is_supermajority(epoch.recent_voters):  # otherwise they may all be faulty
        return validators.rotation
    voters = ValidatorSet(stakes)
    keys = (voters.keys[voters.rotation.leader(epoch.number + view)] for view in range(FIRST_VIEWS))
    return FirstLeaders(tuple(validators.indices[key] for key in keys), validators.rotation)
