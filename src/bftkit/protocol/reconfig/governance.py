"""The changes that an application has requested, and how they become reconfigurations (decision 0076).

Requests wait in the replicated state, and are carried out one after the other. The first of them determines one
`Change`, which each member signs once it has executed so far. Everything here follows from the log alone.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Self

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from bftkit.core.bounds import Name, Number, Payload
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Governed
from bftkit.core.ids import canonical
from bftkit.core.membership import Members, Names
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.change import MAX_CHANGE_BYTES, Change, change_problem, size_problem

MAX_REQUESTS = 16
"""Most requests that wait."""


class EngineChoice(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An engine with its version and all its options, for `change_engine`. It may be an argument of a command."""

    name: Name
    version: Name
    fault_model: FaultModel
    options: Payload
    """The engine's options Struct in canonical msgpack."""

    @classmethod
    def of(cls, spec: EngineSpec, options: Mapping[str, Any] | None = None) -> Self:
        """Return the choice of an installed engine; raise Rejected for options that it does not take.

        Call it in a client, not in a command: members may have installed different engines.
        """
        try:
            chosen = msgspec.convert(dict(options or {}), spec.options_type)
        except msgspec.ValidationError as error:
            raise Rejected(f"options of {spec.name}: {error}") from error
        return cls(spec.name, spec.version, spec.fault_model, canonical(chosen))


class RequestedChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One call of `change_members` or `change_engine`."""

    height: Number
    """Height of the block with the call."""
    lasts: Number
    """Heights after which a step of it lapses."""
    add: Members = ()
    remove: Names = ()
    engine: EngineChoice | None = None
    allow_downgrade: bool = False


class ChangeOutcome(msgspec.Struct, frozen=True):
    """How a request of the application has ended."""

    request: RequestedChange
    problem: str | None = None
    """Why it was not carried out; None if it was."""


class Governance(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The part of `ChangeState` for an application that governs, or has got evidence."""

    names: Names = ()
    """As `ChangeState.names`."""
    config: EpochConfig | None = None
    """The configuration in force if the application governs; None in the first epoch, whose genesis has it."""
    requests: Annotated[tuple[RequestedChange, ...], Meta(max_length=MAX_REQUESTS)] = ()
    """Those without an outcome, the oldest first."""
    change: Change | None = None
    """The next step of the oldest request: the only change that correct members sign."""
    accused: Names = ()
    """Members against which this epoch has ordered evidence."""


class Agenda(msgspec.Struct, frozen=True):
    """What an executed state needs of its replica."""

    epoch: int
    change: Change | None
    """As in `Governance`."""
    accused: tuple[str, ...]
    takes_evidence: bool
    """Whether the application has a hook for evidence."""


def config_with(config: EpochConfig, request: RequestedChange) -> EpochConfig:
    """Return the next configuration with all of a request, without any check."""
    gone = {*request.remove, *(member.name for member in request.add)}
    members = (*(each for each in config.members if each.name not in gone), *request.add)
    learners = tuple(each for each in config.learners if each.name not in gone)
    config = replace(config, epoch=config.epoch + 1, members=members, learners=learners, fallback=None)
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
    """Return the change with which a request goes on; raise Rejected if that or a later step of it cannot be made.

    New members become learners first. Otherwise they would use up the members that may be missing, and a single silent
    one could veto the change.
    """
    if problem := _request_problem(config, request):
        raise Rejected(problem)
    learners = {learner.name for learner in config.learners}
    new_learners = tuple(member for member in request.add if member.name not in learners)
    steps = [replace(config, fallback=None)]  # to drop the fallback is no change of its own
    if new_learners:
        steps.append(replace(config, epoch=config.epoch + 1, learners=config.learners + new_learners, fallback=None))
    steps.append(config_with(steps[-1], request))
    changes = [
        Change(step, height + request.lasts, allow_missing=True, allow_downgrade=request.allow_downgrade)
        for step in steps[1:]
    ]
    for before, change in zip(steps, changes, strict=False):
        if problem := change_problem(Genesis(before, EMPTY_CHECKPOINT), change) or _bounds_problem(before, change):
            raise Rejected(problem)
    return changes[0]


def _request_problem(config: EpochConfig, request: RequestedChange) -> str | None:
    if len(set(request.remove)) < len(request.remove):
        return "a member is removed twice"
    members = {member.name for member in config.members}
    learners = {learner.name: learner.public_key for learner in config.learners}
    for name in request.remove:
        if name not in members and name not in learners:
            return f"{name} is no member, or its removal is requested already"
    for member in request.add:
        if member.name in members or member.name in request.remove:
            return f"{member.name} is taken: a new member needs a name of its own"
        if learners.get(member.name, member.public_key) != member.public_key:
            return f"{member.name} is a learner with another key"
    return None if members.difference(request.remove) else "one member must stay, so that clients find the group"


def _bounds_problem(before: EpochConfig, change: Change) -> str | None:
    config = change.config
    least = config.governed.min_faults if isinstance(config.governed, Governed) else 0
    if Quorum.of(config.fault_model, len(config.members)).faults < least:
        faults = f"{least} {config.fault_model.value} faults"
        return f"{len(config.members)} members do not survive {faults}, as the genesis demands"
    return size_problem(before, change, len(before.members), min(before.limits.max_batch_bytes, MAX_CHANGE_BYTES))
