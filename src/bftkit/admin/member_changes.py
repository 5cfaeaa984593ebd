"""Add, remove and replace members, and rotate their keys: the next configuration, and the files that go with it.

`bftkit.protocol.reconfig.change` checks that the group can live with a configuration; this module refuses requests that
can only be mistakes. The key of a new member is on disk before the group knows it, and its folder is completed
afterwards, so an interrupted operation is finished by repeating it.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import anyio
import msgspec

from bftkit.admin.cluster_folder import ClusterFolder
from bftkit.admin.operator import Operator
from bftkit.admin.request_file import RequestFile
from bftkit.client.reconfigure import ChangeConditions, ChangePending, EpochRecord, NextConfig
from bftkit.core.epoch import EpochConfig, Operators
from bftkit.core.leader_schedule import MAX_WEIGHT
from bftkit.core.membership import Member, sorted_by_name
from bftkit.core.quorum import Quorum, members_needed
from bftkit.errors import ConfigurationError, Rejected
from bftkit.node.reconfig.rotated_keys import write_rotated_key
from bftkit.protocol.wire.auth import SigningKey

KEY_TRIES = 20
KEY_RETRY_S = 0.25
"""How often a member is asked for its new key, and the pause: an idle node hears from its signer once a second."""

MAX_NAMED = 12
"""Most members that an error message names."""

LEARNING = ChangeConditions(allow_missing=True)
"""Conditions for adding a learner: no vote changes, so the group need not wait for members that are down."""

LEARNER_LASTS = 10_000_000
"""Heights for which the group waits for a learner that is to become a member: it may have much state to fetch."""


# -- the next configuration ----------------------------------------------------------------------


def with_learner(config: EpochConfig, member: Member) -> EpochConfig:
    """Return the next configuration with one more learner, which fetches the state and has no vote."""
    if config.membership().index(member.name) is not None:
        raise Rejected(f"{member.name} is a member or a learner already")
    return msgspec.structs.replace(_next(config, config.members), learners=(*config.learners, member))


def with_member(config: EpochConfig, member: Member) -> EpochConfig:
    """Return the next configuration with one more member, which may have been a learner."""
    if config.membership().voter(member.name) is not None:
        raise Rejected(f"{member.name} is a member already")
    return _next(config, (*config.members, member))


def without_member(config: EpochConfig, name: str, min_faults: int = 0) -> EpochConfig:
    """Return the next configuration without a member or learner.

    Raises Rejected if the rest would tolerate fewer than `min_faults` faults.
    """
    if any(learner.name == name for learner in config.learners):
        learners = tuple(learner for learner in config.learners if learner.name != name)
        return msgspec.structs.replace(_next(config, config.members), learners=learners)
    others = _others(config, name)
    if min_faults and Quorum.of(config.fault_model, len(others)).faults < min_faults:
        needed = members_needed(config.fault_model, min_faults)
        faults = f"{min_faults} {config.fault_model.value} faults"
        raise Rejected(f"{len(others)} members do not survive {faults}, as the genesis demands: that takes {needed}")
    return _next(config, others)


def with_member_for(config: EpochConfig, old: str, member: Member) -> EpochConfig:
    """Return the next configuration with a new member in place of an old one."""
    if config.membership().voter(member.name) is not None:
        raise Rejected(f"{member.name} is a member already: the replacement of {old} needs a name of its own")
    if len(config.members) == 1:
        raise Rejected(f"{old} is the only one that clients know: add {member.name} first, and then remove {old}")
    return _next(config, (*_others(config, old), member))


def with_key(config: EpochConfig, name: str, public_key: bytes) -> EpochConfig:
    """Return the next configuration with another key for a member."""
    member = msgspec.structs.replace(member_of(config, name), public_key=public_key)
    return _next(config, (*_others(config, name), member))


def with_weight(config: EpochConfig, name: str, weight: int) -> EpochConfig:
    """Return the next configuration with another weight for a member; raises Rejected for one out of range."""
    if not 1 <= weight <= MAX_WEIGHT:
        raise Rejected(f"a member leads from 1 to {MAX_WEIGHT} times as often as another, not {weight} times")
    return _next(config, (*_others(config, name), msgspec.structs.replace(member_of(config, name), weight=weight)))


def with_operators(config: EpochConfig, keys: Sequence[bytes], threshold: int = 0) -> EpochConfig:
    """Return the next configuration with these operators and no others; threshold 0: all of them must sign."""
    operators = Operators(tuple(keys), threshold or len(keys))
    return msgspec.structs.replace(_next(config, config.members), operators=operators)


def member_of(config: EpochConfig, name: str) -> Member:
    """Return a member by its name; raises Rejected if there is none."""
    membership = config.membership()
    index = membership.voter(name)
    if index is None:
        known = [member.name for member in membership.members[:MAX_NAMED]]
        more = ", ..." if len(membership) > MAX_NAMED else ""
        raise Rejected(f"{name} is no member of epoch {config.epoch}; there are {', '.join(known)}{more}")
    return membership.members[index]


def _others(config: EpochConfig, name: str) -> tuple[Member, ...]:
    member_of(config, name)
    return tuple(member for member in config.members if member.name != name)


def _next(config: EpochConfig, members: tuple[Member, ...]) -> EpochConfig:
    names = {member.name for member in members}
    return msgspec.structs.replace(
        config,
        epoch=config.epoch + 1,
        members=sorted_by_name(members),
        learners=tuple(learner for learner in config.learners if learner.name not in names),
        # The present engine orders this very change, so it is known to decide.
        fallback=None,
    )


# -- members come and go -------------------------------------------------------------------------


def learning(member: Member, old: str = "") -> NextConfig:
    """Return the change that adds a future member as a learner; it is refused if the member could not join later."""

    def next_config(config: EpochConfig) -> EpochConfig:
        learner = with_learner(config, member)
        # Only for its exception: do not add a learner that can never become a member.
        joining(member, old)(learner)
        return learner

    return next_config


def joining(member: Member, old: str = "") -> NextConfig:
    """Return the change that adds a member, in place of an old one if that is named."""
    return partial(with_member_for, old=old, member=member) if old else partial(with_member, member=member)


def leaving(folder: ClusterFolder, name: str) -> NextConfig:
    """Return the change that removes a member."""
    return partial(without_member, name=name, min_faults=folder.genesis.cluster.min_faults or 0)


async def join(
    operator: Operator, folder: ClusterFolder, member: Member, old: str, conditions: ChangeConditions, timeout: float
) -> EpochRecord:
    """Add a learner, and request that it becomes a member as soon as it has the state.

    Returns the epoch with the learner, and does not wait for the next one. Raises as `Operator.change` does.
    """
    record = await learn(operator, folder, member, old, timeout)
    # An earlier call may have been interrupted after the member had joined.
    if member not in operator.genesis.config.members:
        await operator.request_change(joining(member, old), for_learner(conditions), timeout=timeout)
    return record


async def learn(operator: Operator, folder: ClusterFolder, member: Member, old: str, timeout: float) -> EpochRecord:
    """Add a future member as a learner, unless the group knows it already; return an epoch that has it.

    If its key is in this folder, its node can be started afterwards. Raises as `Operator.change` does.
    """
    is_here, config = folder.has_key_of(member), operator.genesis.config
    if member in config.members + config.learners:
        record = operator.history()[-1]
    else:
        await operator.plan(learning(member, old), LEARNING)  # raises before anything is written
        if is_here:
            folder.prepare(member.name)
        record = await operator.change(learning(member, old), LEARNING, timeout=timeout)
    try:
        _complete(operator, folder, member)
    except ConfigurationError as error:
        known = f"the group knows {member.name} already, but its folder here is not complete"
        raise ConfigurationError(f"{known}: {error}; repeat the command once that is mended") from error
    return record


def _complete(operator: Operator, folder: ClusterFolder, member: Member) -> None:
    """Write the files that a member's node starts with, if its key is here; the group must know the member."""
    folder.update(operator)
    if folder.has_key_of(member) and folder.node_folder(member.name) is None:
        folder.write_node(member.name, operator)


def for_learner(conditions: ChangeConditions) -> ChangeConditions:
    """Return the conditions for making a learner a member: the request lasts while the learner fetches the state."""
    return msgspec.structs.replace(conditions, lasts=max(conditions.lasts, LEARNER_LASTS))


def prepare_joining(operator: Operator, folder: ClusterFolder, member: Member) -> None:
    """Write the keys of a member that the application is to add, or complete its folder if the group knows it.

    The cluster does not change. Raises Rejected if the group cannot have the member.
    """
    config = operator.genesis.config
    if member in config.members + config.learners:
        _complete(operator, folder, member)
    else:
        with_learner(config, member)  # only for its exception
        folder.prepare(member.name)


async def draft_joining(
    operator: Operator, folder: ClusterFolder, member: Member, old: str, conditions: ChangeConditions
) -> RequestFile:
    """Return the next request that a future member needs: first to become a learner, and then a member.

    Its folder is completed once the group knows it. Raises Rejected if the group cannot have it.
    """
    config, is_here = operator.genesis.config, folder.has_key_of(member)
    if member not in config.members + config.learners:
        request = await operator.draft(learning(member, old), msgspec.structs.replace(LEARNING, lasts=conditions.lasts))
        if is_here:
            folder.prepare(member.name)
        return request
    _complete(operator, folder, member)
    return await operator.draft(joining(member, old), for_learner(conditions))


async def leave(
    operator: Operator, folder: ClusterFolder, name: str, conditions: ChangeConditions, timeout: float
) -> EpochRecord:
    """Remove a member; raises as `Operator.change` does."""
    record = await operator.change(leaving(folder, name), conditions, timeout=timeout)
    folder.update_if_possible(operator)
    return record


# -- keys ----------------------------------------------------------------------------------------


async def require_key(operator: Operator, name: str, public_key: bytes, conditions: ChangeConditions) -> None:
    """Raise Rejected if a member answers that it lacks this new key: its node could not enter the next epoch.

    A member that is down passes, so that a stolen key can be changed without it.
    """
    change = await operator.plan(partial(with_key, name=name, public_key=public_key), conditions)
    for _ in range(KEY_TRIES):
        if not await operator.lacks_key(name, change):
            return
        await anyio.sleep(KEY_RETRY_S)
    raise Rejected(
        f"{name} does not have the key {public_key.hex()[:16]}, and would stop: pass what `bftkit keys new` prints "
        "for its folder, or for that of its signer, which must run"
    )


async def rotate(
    operator: Operator,
    folder: ClusterFolder,
    name: str,
    public_key: bytes,
    conditions: ChangeConditions,
    timeout: float,
) -> EpochRecord:
    """Give a member another key: the given one, which its node has already, or a new one, written to its folder here.

    Raises as `Operator.change` does.
    """
    if public_key:
        await require_key(operator, name, public_key, conditions)
    key = SigningKey.generate()
    written: list[Path] = []

    def write() -> None:
        written.append(write_rotated_key(folder.keys_of(name), key))

    next_config = partial(with_key, name=name, public_key=public_key or key.public_key)
    try:
        # Written as late as possible: the node announces every key that it has to the other members.
        record = await operator.change(next_config, conditions, timeout=timeout, before=None if public_key else write)
    except ChangePending:
        raise  # the next epoch may still need the key
    except Rejected:
        for path in written:
            path.unlink()
        raise
    folder.update_if_possible(operator)
    return record


async def draft_key(
    operator: Operator, folder: ClusterFolder, name: str, public_key: bytes, conditions: ChangeConditions
) -> RequestFile:
    """Return the request for another key of a member, as `rotate` makes it."""
    if public_key:
        await require_key(operator, name, public_key, conditions)
    key = SigningKey.generate()
    next_config = partial(with_key, name=name, public_key=public_key or key.public_key)
    request = await operator.draft(next_config, conditions)
    if not public_key:
        write_rotated_key(folder.keys_of(name), key)
    return request
