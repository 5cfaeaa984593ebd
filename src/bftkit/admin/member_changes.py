"""Add, remove and replace members, and rotate their keys.

`bftkit.protocol.reconfig.change` checks that a configuration is safe. This module also rejects obvious operator
mistakes. A new member's key is written before the reconfiguration and its remaining files afterwards, so an interrupted
operation can be completed by repeating it.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import anyio
import msgspec

from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.operator import Operator
from bftkit.admin.organizations.risks import default_threshold
from bftkit.admin.request_file import RequestFile
from bftkit.client.reconfigure import LONG_LIFETIME, ChangeConditions, ChangePending, EpochRecord, NextConfig
from bftkit.core.epoch import EpochConfig, Operators
from bftkit.core.leader_schedule import MAX_LEADER_SHARE
from bftkit.core.membership import Member, sorted_by_name
from bftkit.core.quorum import Quorum, members_needed
from bftkit.errors import ConfigurationError, Rejected
from bftkit.node.reconfig.rotated_keys import write_rotated_key
from bftkit.protocol.wire.auth import SigningKey

KEY_TRIES = 20
KEY_RETRY_S = 0.25
"""Delay between checks that a member has its new key.

Retries are needed because an idle node hears from its signer only once a second.
"""

MAX_NAMED = 12
"""Maximum number of members listed in an error message."""

LEARNING = ChangeConditions(allow_missing=True)
"""The change conditions for adding a learner.

Because the voters stay the same, the group need not wait for members that are down.
"""


# -- the next configuration ----------------------------------------------------------------------


def with_learner(config: EpochConfig, member: Member) -> EpochConfig:
    """Return the next configuration with `member` added as a non-voting learner."""
    if config.membership().index(member.name) is not None:
        raise Rejected(f"{member.name} is already a member or a learner: choose another name")
    return msgspec.structs.replace(next_epoch(config, config.members), learners=(*config.learners, member))


def with_member(config: EpochConfig, member: Member) -> EpochConfig:
    """Return the next configuration with `member` added as a voter or promoted from learner."""
    if config.membership().voter(member.name) is not None:
        raise Rejected(f"{member.name} is already a member: choose another name")
    return next_epoch(config, (*config.members, member))


def without_member(config: EpochConfig, name: str, min_faults: int = 0) -> EpochConfig:
    """Return the next configuration without the member or learner `name`.

    Raises:
        Rejected: The remaining members would tolerate fewer than `min_faults` faults.
    """
    if any(learner.name == name for learner in config.learners):
        learners = tuple(learner for learner in config.learners if learner.name != name)
        return msgspec.structs.replace(next_epoch(config, config.members), learners=learners)
    others = _others(config, name)
    require_faults(config, len(others), min_faults)
    return next_epoch(config, others)


def require_faults(config: EpochConfig, remaining: int, min_faults: int) -> None:
    """Raise Rejected if `remaining` members would tolerate fewer than `min_faults` faults."""
    if min_faults and Quorum.of(config.fault_model, remaining).faults < min_faults:
        needed = members_needed(config.fault_model, min_faults)
        faults = f"{min_faults} {config.fault_model.value} faults"
        raise Rejected(
            f"too few members: the genesis requires at least {needed} to tolerate {faults}, but only {remaining} "
            "would remain"
        )


def with_member_for(config: EpochConfig, old: str, member: Member) -> EpochConfig:
    """Return the next configuration with `member` replacing the member named `old`."""
    if config.membership().voter(member.name) is not None:
        raise Rejected(f"{member.name} is already a member: choose another name for the replacement for {old}")
    if len(config.members) == 1:
        raise Rejected(
            f"cannot replace {old}: it is the only member that clients know; add {member.name} first, then remove {old}"
        )
    return next_epoch(config, (*_others(config, old), member))


def with_key(config: EpochConfig, name: str, public_key: bytes) -> EpochConfig:
    """Return the next configuration with a new public key for the member `name`."""
    member = msgspec.structs.replace(member_of(config, name), public_key=public_key)
    return next_epoch(config, (*_others(config, name), member))


def with_leader_share(config: EpochConfig, name: str, share: int) -> EpochConfig:
    """Return the next configuration with a new leader share for the member `name`.

    Raises:
        Rejected: The share is out of range, or there is no such member.
    """
    if not 1 <= share <= MAX_LEADER_SHARE:
        raise Rejected(f"leader_share must be between 1 and {MAX_LEADER_SHARE}, got {share}")
    return next_epoch(
        config, (*_others(config, name), msgspec.structs.replace(member_of(config, name), leader_share=share))
    )


def with_operators(config: EpochConfig, keys: Sequence[tuple[str, bytes]], threshold: int = 0) -> EpochConfig:
    """Return the next configuration with other operators, given as pairs of an organization and a key.

    The organization may be empty for a current operator, or if the cluster has one owner. If `threshold` is 0, future
    changes need all operators of a sole owner, or more than two thirds of the operators of several organizations.

    Raises:
        Rejected: The organization of a key is unknown.
    """
    replace, names = msgspec.structs.replace, [each.name for each in config.authorities]
    owners = {key: each.name for each in config.authorities for key in each.operators}
    for name, key in keys:
        owners[key] = name or owners.get(key, names[0] if len(names) == 1 else "")
        if names and owners[key] not in names:
            raise Rejected(
                f"unknown organization for the key {key.hex()[:16]}: write NAME=KEY with one of {', '.join(names)}"
            )
    listed = tuple(key for _, key in keys)
    authorities = tuple(
        replace(each, operators=tuple(key for key in listed if owners[key] == each.name)) for each in config.authorities
    )
    operators = Operators(listed, threshold or (default_threshold(len(keys)) if len(names) > 1 else len(keys)))
    return replace(next_epoch(config, config.members), operators=operators, authorities=authorities)


def member_of(config: EpochConfig, name: str) -> Member:
    """Return the voting member called `name`.

    Raises:
        Rejected: The configuration has no such member.
    """
    membership = config.membership()
    index = membership.voter(name)
    if index is None:
        known = [member.name for member in membership.members[:MAX_NAMED]]
        more = ", ..." if len(membership) > MAX_NAMED else ""
        raise Rejected(f"{name} is not a member of epoch {config.epoch}; the members are {', '.join(known)}{more}")
    return membership.members[index]


def _others(config: EpochConfig, name: str) -> tuple[Member, ...]:
    member_of(config, name)
    return tuple(member for member in config.members if member.name != name)


def next_epoch(config: EpochConfig, members: tuple[Member, ...]) -> EpochConfig:
    """Return the next configuration with the given voters, which are no longer learners."""
    names = {member.name for member in members}
    return msgspec.structs.replace(
        config,
        epoch=config.epoch + 1,
        members=sorted_by_name(members),
        learners=tuple(learner for learner in config.learners if learner.name not in names),
    )


# -- members come and go -------------------------------------------------------------------------


def learning(member: Member, old: str = "") -> NextConfig:
    """Return a reconfiguration that adds `member` as a learner.

    The reconfiguration is rejected if the learner could not be promoted later.
    """

    def next_config(config: EpochConfig) -> EpochConfig:
        learner = with_learner(config, member)
        # Validate the later promotion now, to avoid adding a learner that can never become a member.
        joining(member, old)(learner)
        return learner

    return next_config


def joining(member: Member, old: str = "") -> NextConfig:
    """Return a reconfiguration that adds `member` as a voter, replacing `old` if given."""
    return partial(with_member_for, old=old, member=member) if old else partial(with_member, member=member)


def leaving(directory: ClusterDirectory, name: str) -> NextConfig:
    """Return a reconfiguration that removes the member `name`."""
    return partial(without_member, name=name, min_faults=directory.genesis.cluster.min_faults or 0)


async def join(
    operator: Operator,
    directory: ClusterDirectory,
    member: Member,
    old: str,
    conditions: ChangeConditions,
    timeout: float,
) -> EpochRecord:
    """Add `member` as a learner, and request a promotion that takes effect once the learner has caught up.

    Return the epoch that includes the learner, without waiting for the promotion. See `Operator.change` for exceptions.
    """
    record = await learn(operator, directory, member, old, timeout)
    # An earlier call may have been interrupted after the member had joined.
    if member not in operator.genesis.config.members:
        await operator.request_change(joining(member, old), for_learner(conditions), timeout=timeout)
    return record


async def learn(
    operator: Operator, directory: ClusterDirectory, member: Member, old: str, timeout: float
) -> EpochRecord:
    """Add `member` to the group as a learner if necessary, and return an epoch that includes `member`.

    If the member's key is held locally, its node can be started afterwards. See `Operator.change` for exceptions.
    """
    is_here, config = directory.has_key_of(member), operator.genesis.config
    if member in config.members + config.learners:
        record = operator.history()[-1]
    else:
        await operator.plan(learning(member, old), LEARNING)  # raises before anything is written
        if is_here:
            directory.prepare(member.name)
        record = await operator.change(learning(member, old), LEARNING, timeout=timeout)
    try:
        _complete(operator, directory, member)
    except ConfigurationError as error:
        known = f"{member.name} was added to the group, but its local directory is incomplete"
        raise ConfigurationError(f"{known}: {error}; repeat the command once that is fixed") from error
    return record


def _complete(operator: Operator, directory: ClusterDirectory, member: Member) -> None:
    """Write the remaining node files for `member`, if its private key is held locally.

    The member must already be in the group.
    """
    directory.update(operator)
    if directory.has_key_of(member) and directory.node_dir(member.name) is None:
        directory.write_node(member.name, operator)


def for_learner(conditions: ChangeConditions) -> ChangeConditions:
    """Return the conditions for promoting a learner, with a lifetime long enough for state transfer."""
    return msgspec.structs.replace(conditions, lasts=max(conditions.lasts or 0, LONG_LIFETIME))


def prepare_joining(operator: Operator, directory: ClusterDirectory, member: Member) -> None:
    """Prepare the local directory of a member that the application will add, without changing the cluster.

    Writes the member's keys, or completes its directory if it has already been added.

    Raises:
        Rejected: The name is already in use.
    """
    config = operator.genesis.config
    if member in config.members + config.learners:
        _complete(operator, directory, member)
    else:
        with_learner(config, member)  # only for its exception
        directory.prepare(member.name)


async def draft_joining(
    operator: Operator, directory: ClusterDirectory, member: Member, old: str, conditions: ChangeConditions
) -> RequestFile:
    """Return the next change request needed for `member` to join.

    The first request adds a learner, and the second promotes the learner. The member's directory is completed before
    the second request is drafted.

    Raises:
        Rejected: The change is invalid.
    """
    config, is_here = operator.genesis.config, directory.has_key_of(member)
    if member not in config.members + config.learners:
        request = await operator.draft(learning(member, old), msgspec.structs.replace(LEARNING, lasts=conditions.lasts))
        if is_here:
            directory.prepare(member.name)
        return request
    _complete(operator, directory, member)
    return await operator.draft(joining(member, old), for_learner(conditions))


async def leave(
    operator: Operator, directory: ClusterDirectory, name: str, conditions: ChangeConditions, timeout: float
) -> EpochRecord:
    """Remove the member `name` and update the cluster directory.

    See `Operator.change` for exceptions.
    """
    record = await operator.change(leaving(directory, name), conditions, timeout=timeout)
    directory.update_if_possible(operator)
    return record


# -- keys ----------------------------------------------------------------------------------------


async def require_key(operator: Operator, name: str, public_key: bytes, conditions: ChangeConditions) -> None:
    """Check that the member `name` has the private key that it needs for the next epoch.

    An unreachable member passes the check, so that a stolen key can be rotated while the member is down.

    Raises:
        Rejected: The member reports that the key is missing.
    """
    change = await operator.plan(partial(with_key, name=name, public_key=public_key), conditions)
    for _ in range(KEY_TRIES):
        if not await operator.lacks_key(name, change):
            return
        await anyio.sleep(KEY_RETRY_S)
    raise Rejected(
        f"cannot rotate: {name} does not have the key {public_key.hex()[:16]}; pass the key that `bftkit keys new` "
        "prints for the node or its signer, and make sure that any signer is running"
    )


async def rotate(
    operator: Operator,
    directory: ClusterDirectory,
    name: str,
    public_key: bytes,
    conditions: ChangeConditions,
    timeout: float,
) -> EpochRecord:
    """Rotate the consensus key of the member `name`.

    If `public_key` is given, the node must already have the private key. Otherwise a new key is generated in the
    member's local directory. See `Operator.change` for exceptions.
    """
    if public_key:
        await require_key(operator, name, public_key, conditions)
    key = SigningKey.generate()
    written: list[Path] = []

    def write() -> None:
        written.append(write_rotated_key(directory.keys_of(name), key))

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
    directory.update_if_possible(operator)
    return record


async def draft_key(
    operator: Operator, directory: ClusterDirectory, name: str, public_key: bytes, conditions: ChangeConditions
) -> RequestFile:
    """Prepare a key rotation like `rotate`, but return the request instead of submitting it."""
    if public_key:
        await require_key(operator, name, public_key, conditions)
    key = SigningKey.generate()
    next_config = partial(with_key, name=name, public_key=public_key or key.public_key)
    request = await operator.draft(next_config, conditions)
    if not public_key:
        write_rotated_key(directory.keys_of(name), key)
    return request
