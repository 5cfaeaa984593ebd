"""The changes that an application has requested, and how they become reconfigurations (decision 0076).

Requests are queued in the replicated state and applied in order. The oldest request determines a single `Change`, which
each member signs once it has executed that far. Everything in this module is a deterministic function of the log.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Self

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from bftkit.core.bounds import Integer, Name, Number, Payload
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Governed
from bftkit.core.ids import MAX_MEMBERS, canonical
from bftkit.core.leader_schedule import MAX_LEADER_SHARE
from bftkit.core.membership import Members, Names
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import Rejected
from bftkit.protocol.error_codes import ErrorCode, rejection
from bftkit.protocol.reconfig.change import MAX_CHANGE_BYTES, Change, change_problem, faults_error, size_problem

MAX_REQUESTS = 16
"""Maximum number of queued application requests."""

Removals = Annotated[tuple[tuple[Name, Number], ...], Meta(max_length=MAX_MEMBERS)]
"""Authorities in ascending order, each with the latest epoch that added it or removed one of its consensus keys."""


class EngineChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An engine with its version and options, as passed to `change_engine`.

    Instances can be used as command arguments.
    """

    name: Name
    version: Name
    fault_model: FaultModel
    options: Payload
    """The engine's options Struct in canonical msgpack."""

    @classmethod
    def of(cls, spec: EngineSpec, options: Mapping[str, Any] | None = None) -> Self:
        """Select an installed engine and validate its options.

        Call this method in a client, not in a command, because members may have different engines installed.

        Args:
            spec: The engine's specification.
            options: Option values by name. Omitted options take their defaults.

        Returns:
            The choice, with all options encoded.

        Raises:
            Rejected: An option is unknown or invalid.
        """
        try:
            chosen = msgspec.convert(dict(options or {}), spec.options_type)
        except msgspec.ValidationError as error:
            raise Rejected(f"invalid options for engine {spec.name}: {error}") from error
        return cls(spec.name, spec.version, spec.fault_model, canonical(chosen))


class RequestedChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A reconfiguration that the application requested with `change_members` or `change_engine`."""

    height: Number
    """Height of the block in which the request was made."""
    lasts: Number
    """Number of heights after which each step of the request expires."""
    add: Members = ()
    remove: Names = ()
    engine: EngineChoice | None = None
    allow_downgrade: bool = False
    leader_shares: Annotated[tuple[tuple[Name, Integer], ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The names of current members with their new leader shares, sorted by name."""


class ChangeOutcome(msgspec.Struct, frozen=True):
    """The outcome of a reconfiguration that the application requested."""

    request: RequestedChange
    problem: str | None = None
    """The `ErrorCode` with which the request failed, such as "bftkit.request_expired", or None if it was applied."""


class Governance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The part of `ChangeState` that holds application requests and reported equivocation."""

    names: Names = ()
    """The replica names by index (see `ChangeState.names`)."""
    config: EpochConfig | None = None
    """The current configuration of a governed group, or None in the first epoch, where the genesis applies."""
    requests: Annotated[tuple[RequestedChange, ...], Meta(max_length=MAX_REQUESTS)] = ()
    """The application's pending reconfiguration requests, oldest first."""
    change: Change | None = None
    """The next step of the oldest reconfiguration request, which is the only change that correct members sign."""
    accused: Names = ()
    """Members against which evidence was ordered in this epoch."""
    removals: Removals = ()


class Agenda(msgspec.Struct, frozen=True):
    """The governance state that the executor reports to its replica."""

    epoch: int
    change: Change | None
    """The change that the replica should sign, if any (see `Governance.change`)."""
    accused: tuple[str, ...]
    takes_evidence: bool
    """Whether the application has a hook for evidence."""


def config_with(config: EpochConfig, request: RequestedChange) -> EpochConfig:
    """Return the configuration that results from applying a whole request, without validating it."""
    gone = {*request.remove, *(member.name for member in request.add)}
    shares = dict(request.leader_shares)
    staying = (each for each in config.members if each.name not in gone)
    members = (
        *(replace(each, leader_share=shares.get(each.name, each.leader_share)) for each in staying),
        *request.add,
    )
    learners = tuple(each for each in config.learners if each.name not in gone)
    config = replace(config, epoch=config.epoch + 1, members=members, learners=learners)
    engine = request.engine
    if engine is None:
        return config
    return replace(
        config,
        engine=engine.name,
        engine_version=engine.version,
        fault_model=engine.fault_model,
        options=engine.options,
    )


def next_step(config: EpochConfig, request: RequestedChange, height: int) -> Change:
    """Return the next change needed to carry out an application's reconfiguration request.

    New members join as learners first. Otherwise they would count against the f members that may be missing, and a
    single silent member could veto the change.

    Raises:
        Rejected: This step or a later step is not allowed.
    """
    _require_valid(config, request)
    learners = {learner.name for learner in config.learners}
    new_learners = tuple(member for member in request.add if member.name not in learners)
    steps = [config]
    if new_learners:
        steps.append(replace(config, epoch=config.epoch + 1, learners=config.learners + new_learners))
    steps.append(config_with(steps[-1], request))
    changes = [
        Change(step, height + request.lasts, allow_missing=True, allow_downgrade=request.allow_downgrade)
        for step in steps[1:]
    ]
    for before, change in zip(steps, changes, strict=False):
        _require_allowed(before, change)
    return changes[0]


def _require_valid(config: EpochConfig, request: RequestedChange) -> None:
    if len(set(request.remove)) < len(request.remove):
        raise rejection(ErrorCode.REMOVED_TWICE)
    members = {member.name for member in config.members}
    learners = {learner.name: (learner.public_key, learner.authority) for learner in config.learners}
    for name in request.remove:
        if name not in members and name not in learners:
            raise rejection(ErrorCode.NOT_A_MEMBER, name)
    for name, share in request.leader_shares:
        if not 1 <= share <= MAX_LEADER_SHARE:
            raise rejection(ErrorCode.INVALID_LEADER_SHARE, name, MAX_LEADER_SHARE, share)
        if name not in members or name in request.remove:
            raise rejection(ErrorCode.NOT_A_MEMBER, name)
    authorities = [authority.name for authority in config.authorities]
    for member in request.add:
        if member.power != 1:
            raise rejection(ErrorCode.INVALID_POWER, member.name, member.power)
        if authorities and member.authority not in authorities:
            raise rejection(ErrorCode.UNKNOWN_AUTHORITY, member.name, ", ".join(authorities))
        if member.name in members or member.name in request.remove:
            raise rejection(ErrorCode.NAME_TAKEN, member.name)
        if member.name in learners and learners[member.name] != (member.public_key, member.authority):
            raise rejection(ErrorCode.LEARNER_DIFFERS, member.name)
    if not members.difference(request.remove):
        raise rejection(ErrorCode.NO_MEMBER_STAYS)


def _require_allowed(before: EpochConfig, change: Change) -> None:
    config, most = change.config, min(before.limits.max_batch_bytes, MAX_CHANGE_BYTES)
    if size_problem(before, change, len(before.members), most):
        raise rejection(ErrorCode.CHANGE_TOO_LARGE, most)
    if change_problem(Genesis(before, EMPTY_CHECKPOINT), change):
        # A request sets only the members and the engine, so it can violate few of the rules.
        if replace(config, epoch=before.epoch) == before:
            raise rejection(ErrorCode.NOTHING_TO_CHANGE)
        raise faults_error(before, config, change, len(config.members)) or rejection(ErrorCode.INVALID_MEMBERS)
    least = config.governed.min_faults if isinstance(config.governed, Governed) else 0
    if Quorum.of(config.fault_model, len(config.members)).faults < least:
        raise rejection(ErrorCode.BELOW_MIN_FAULTS, len(config.members), least, config.fault_model.value)
