"""A reconfiguration request: what the operators sign, and the rules that a change of configuration must satisfy.

Engine, options, members, keys and weights are parts of one configuration, and operators sign the next one as a whole.
The same request is in the log, in the signed transition to the next epoch, and in proofs for light clients.
"""

import zlib
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import MAX_READINGS, TimeMs
from bftkit.core.bounds import Number, Payload, bounds_problem
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Fallback, Genesis, Operators, fallback_config
from bftkit.core.ids import SIGNATURE_BYTES, canonical, digest_of
from bftkit.core.limits import raise_problem
from bftkit.core.membership import Member, name_problem, sorted_by_name
from bftkit.core.public_key import public_key_problem
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.core.statement import Statement

CHANGE_KIND = "change"
"""Kind of the statement that operators sign to request a change."""

CANCEL_KIND = "cancel"
"""Kind of the statement that operators sign to cancel one."""

REQUEST_KIND = "requested"
"""Kind of the statement that members sign to confirm that their application has requested a change."""

LEAST_PATIENCE_MS = 1_000
"""Shortest time after which an epoch may be abandoned: a slow network could silence an engine for less."""

MAX_CHANGE_BYTES = 48 * 1024
"""Longest change with its certificates, since the transition to its epoch must fit into one message."""

MAX_SCHEMA_BYTES = 1 << 20
"""Longest encoded schema of a typed application."""

_AROUND_CHANGE_BYTES = 1_024
"""More than what surrounds a change in a batch or a transition, without the signatures."""


class Change(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The configuration of the next epoch, and the conditions on which the present one may end."""

    config: EpochConfig
    # Only one change can be open at a time. If its members never got ready, it would block all others until operators
    # cancel it.
    expires: Number
    """Height with which the change lapses, unless the end of the epoch is ordered by then."""
    at: Number = 0
    """Height with which the epoch ends, if that is still ahead once all members are ready; else it ends at once."""
    allow_missing: bool = False
    """Whether as many members as may be faulty need not be ready."""
    allow_downgrade: bool = False
    """Whether a group that tolerates Byzantine faults may become one that tolerates crashes only."""
    not_before_ms: TimeMs = 0
    """Milliseconds since 1970 (UTC): the end of the epoch counts only in a batch of this time or a later one."""
    schema: Payload = b""
    """The schema that an upgrade of a typed application puts in force, compressed with zlib; empty if it stays."""

    def digest(self) -> bytes:
        """Return the digest that identifies this change."""
        return digest_of("change", self)

    def statement(self) -> Statement:
        """Return what operators sign to request this change."""
        return Statement(CHANGE_KIND, 0, 0, self.digest())


def short_schema_digest(encoded: bytes) -> str:
    """Return the digits by which operators compare the schema of a request with the schema of a program."""
    return sha256(encoded).hexdigest()[:16]


def unpack_schema(packed: bytes) -> bytes:
    """Return the encoded schema of a change, cut off at `MAX_SCHEMA_BYTES`; empty if it is malformed."""
    try:
        return zlib.decompressobj().decompress(packed, MAX_SCHEMA_BYTES)
    except zlib.error:
        return b""


def cancel_statement(change: bytes) -> Statement:
    """Return what operators sign to cancel the change with this digest."""
    return Statement(CANCEL_KIND, 0, 0, change)


def request_statement(change: bytes) -> Statement:
    """Return what a member signs whose application has requested the change with this digest."""
    return Statement(REQUEST_KIND, 0, 0, change)


class ChangeRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A change, signed in the epoch that is to end: by operators, or by members for their application."""

    change: Change
    authority: QuorumCertificate
    """Its bit map counts the `authority_keys` of the present configuration."""


def config_after(config: EpochConfig, spec: EngineSpec, options: Any, fallback: Fallback | None = None) -> EpochConfig:
    """Return the configuration of the next epoch with an engine and its options Struct; the rest stays as it is."""
    return msgspec.structs.replace(
        config,
        epoch=config.epoch + 1,
        engine=spec.name,
        engine_version=spec.version,
        fault_model=spec.fault_model,
        options=canonical(options),
        fallback=fallback,
    )


def present_engine(config: EpochConfig, after_ms: int) -> Fallback:
    """Return the engine of an epoch as the fallback for the next one, should that decide nothing for so long."""
    return Fallback(config.engine, config.engine_version, config.fault_model, config.options, after_ms)


def authority_problem(config: EpochConfig, statement: Statement, authority: QuorumCertificate) -> str | None:
    """Return why signatures do not authorize a statement, or None; the caller verifies them cryptographically."""
    if authority.statement.kind == REQUEST_KIND:
        if not config.is_governed:
            return "the application may not govern this group"
        if statement.kind != CHANGE_KIND or authority.statement != request_statement(statement.content):
            return "the members have signed something else"
        return certificate_problem(authority, config.members, Quorum.of(config.fault_model, len(config.members)).quorum)
    # Operators of the present epoch decide, even about a change that replaces them.
    operators = config.operators
    if not operators.keys:
        return "this group has no operators, so it cannot be changed"
    if authority.statement != statement:
        return "the operators have signed something else"
    return certificate_problem(authority, operators.keys, operators.threshold)


def authority_keys(config: EpochConfig, authority: QuorumCertificate) -> tuple[bytes, ...]:
    """Return the keys that the bit map of an authority counts: the members' for their application, else operators'."""
    if authority.statement.kind == REQUEST_KIND:
        return tuple(member.public_key for member in sorted_by_name(config.members))
    return config.operators.keys


def change_problem(genesis: Genesis, change: Change) -> str | None:
    """Return why a group must not make a change, or None; this depends on the two configurations alone."""
    old, new = genesis.config, change.config
    # Epochs have consecutive numbers: `epoch_at` and others use the number of an epoch as its place in the chain.
    if new.epoch != old.epoch + 1:
        return f"the change is for epoch {new.epoch}, and the next one is {old.epoch + 1}"
    if (new.cluster, new.group) != (old.cluster, old.group):
        return "the change is for another cluster or group"
    if problem := raise_problem(old.limits, new.limits):
        return problem
    if problem := bounds_problem(change):
        return problem
    if new.application != old.application:
        return "the application of a running group cannot be changed, only its version"
    if new.governed != old.governed:
        return "only the genesis file says whether the application governs"
    # The state may hold what only the present version understands.
    if new.application_version < old.application_version:
        return f"the group runs version {old.application_version} of its application, and cannot return to an older one"
    if change.schema and new.application_version == old.application_version:
        return "the schema changes only with the version of the application"
    if change.not_before_ms and Quorum.of(old.fault_model, len(old.members)).clocks > MAX_READINGS:
        return "a group of this size has no agreed time for which a change could wait"
    # Such a change would interrupt the group without an effect.
    if msgspec.structs.replace(new, epoch=old.epoch) == old:
        return "nothing would change"
    try:
        membership = new.membership()
    except ValueError as error:
        return str(error)
    problem = _names_problem(new) or operators_problem(new.operators)
    problem = problem or _faults_problem(old, new, change, len(membership))
    if problem is None and new.fallback is not None:
        problem = _fallback_problem(old, change, new.fallback, len(membership))
    return problem or _state_problem(old, new) or size_problem(old, change, len(old.operators.keys), MAX_CHANGE_BYTES)


def size_problem(old: EpochConfig, change: Change, requesters: int, most: int) -> str | None:
    """Return why a change that `requesters` keys may sign does not fit into `most` bytes, or None."""
    # A transition has the request, and signatures of both epochs. Msgpack adds two bytes to each.
    signatures = (requesters + len(old.members) + len(change.config.members)) * (SIGNATURE_BYTES + 2)
    size = len(canonical(change)) + signatures + _AROUND_CHANGE_BYTES
    return f"the change takes {size:,} bytes, and may take {most:,}" if size > most else None


def retained_members(old: EpochConfig, new: EpochConfig) -> frozenset[str]:
    """Return the names of the next members that are members or learners now, with the same key: they have the state."""
    # The key must be the same: a replica that gets a new one may have lost its disk, and the state with it.
    known = keys_of(old.members + old.learners)
    return frozenset(member.name for member in new.members if known.get(member.name) == member.public_key)


def promoted_learners(old: EpochConfig, new: EpochConfig) -> frozenset[str]:
    """Return the names of the next members that are learners now."""
    return retained_members(old, new) & {learner.name for learner in old.learners}


def keeps_final_state(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether members keep the state at the end of an epoch as a snapshot, because others have to fetch it.

    New members and learners have no log. And once more Byzantine members are tolerated, a replica that they have
    deceived needs a certified state, possibly before the group can certify another one. After an upgrade, a program
    may be unable to execute the earlier log.
    """
    return (
        new.quorum.weak > old.quorum.weak
        or new.application_version > old.application_version
        or (not keys_of(new.members + new.learners).items() <= keys_of(old.members + old.learners).items())
    )


def keys_of(members: tuple[Member, ...]) -> dict[str, bytes]:
    """Return the public keys of members by name."""
    return {member.name: member.public_key for member in members}


def _state_problem(old: EpochConfig, new: EpochConfig) -> str | None:
    """Refuse more members without the state than may be faulty: the group must be able to decide without them."""
    without_state = len(new.members) - len(retained_members(old, new))
    # Members without the state cannot vote yet, so for the quorum they are like faulty ones.
    faults = Quorum.of(new.fault_model, len(new.members)).faults
    if without_state <= faults:
        return None
    return (
        f"{without_state} of {len(new.members)} members would be new or have a new key, and be without the state at "
        f"first: at most {faults} can; others must be learners before"
    )


def _names_problem(config: EpochConfig) -> str | None:
    """Refuse names that a node's configuration file would not accept."""
    return next(filter(None, (name_problem(member.name) for member in config.members + config.learners)), None)


def operators_problem(operators: Operators) -> str | None:
    """Return why a group cannot have these operators, or None."""
    if len(set(operators.keys)) != len(operators.keys):
        return "an operator's key is listed twice"
    for problem in map(public_key_problem, operators.keys):
        if problem is not None:
            return f"an operator: {problem}"
    # A group without operators has the default threshold of 1, although it has no keys.
    if not 1 <= operators.threshold <= max(1, len(operators.keys)):
        return f"{operators.threshold} operators must agree, and there are {len(operators.keys)}"
    return None


def _fallback_problem(old: EpochConfig, change: Change, fallback: Fallback, members: int) -> str | None:
    """Apply the rules for the next engine to the one that the group would fall back to."""
    # The rules apply now, because it would be too late at the fallback: an epoch that decides nothing cannot order a
    # correction.
    problem = _faults_problem(old, fallback_config(change.config), change, members)
    if problem is not None:
        return f"the engine to fall back to: {problem}"
    if fallback.after_ms < LEAST_PATIENCE_MS:
        return f"an epoch is abandoned after {LEAST_PATIENCE_MS} ms at the earliest"
    return None


def _faults_problem(old: EpochConfig, new: EpochConfig, change: Change, members: int) -> str | None:
    """Refuse a group that would tolerate fewer or weaker faults by mistake."""
    before = Quorum.of(old.fault_model, len(old.members)).faults
    after = Quorum.of(new.fault_model, members).faults
    # A group that tolerated no fault before, such as a single node, loses nothing and may do this.
    if before and not after:
        needed = members_needed(new.fault_model, 1)
        return f"{members} members survive no {new.fault_model.value} fault: that takes {needed}"
    is_downgrade = old.fault_model is FaultModel.BYZANTINE and new.fault_model is FaultModel.CRASH
    if is_downgrade and not change.allow_downgrade:
        return (
            f"{new.engine} does not tolerate Byzantine faults, as {old.engine} does: the request must say "
            "allow_downgrade"
        )
    return None
