"""Reconfiguration requests and the rules that they must satisfy.

A configuration comprises the engine, its options, and the members with their keys and shares. Operators sign the next
configuration as a whole. The same request appears in the log, in the signed epoch transition, and in light client
proofs.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from bftkit.core.authority import Authority
from bftkit.core.batch import MAX_READINGS, TimeMs
from bftkit.core.bounds import Number, OptionalDigest, bounds_problem
from bftkit.core.certificate import QuorumCertificate, certificate_problem, threshold_problem
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis, Operators
from bftkit.core.ids import SIGNATURE_BYTES, canonical, digest_of
from bftkit.core.limits import ENVELOPE_BYTES, raise_problem
from bftkit.core.membership import Member, name_problem, sorted_by_name
from bftkit.core.public_key import public_key_problem
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.core.statement import REQUEST_KIND, Statement
from bftkit.errors import Rejected
from bftkit.protocol.error_codes import ErrorCode, rejection

CHANGE_KIND = "change"
"""Statement kind that operators sign to request a reconfiguration."""

APPROVAL_KIND = "approval"
"""Statement kind that operators sign to let the log collect their signatures for a reconfiguration."""

CANCEL_KIND = "cancel"
"""Statement kind that operators sign to cancel a reconfiguration."""


MAX_CHANGE_BYTES = 48 * 1024
"""Maximum size of a change including its certificates, so that the epoch transition fits in one message."""

_CHANGE_OVERHEAD_BYTES = 1_024
"""Upper bound on the overhead of embedding a change in a batch or a transition, excluding signatures."""


class Change(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The next epoch's configuration, and the conditions under which the current epoch may end."""

    config: EpochConfig
    # Only one change can be pending at a time. Without an expiry, a change whose members never become ready would block
    # all other changes until operators cancel it.
    expires: Number
    """Height at which the change expires, unless the end of the epoch has been ordered by then."""
    at: Number = 0
    """Height at which the epoch should end.

    If that height has already passed when the members are ready, the epoch ends immediately.
    """
    allow_missing: bool = False
    """Whether the change may proceed while up to f members are not ready."""
    allow_downgrade: bool = False
    """Whether the group may go from Byzantine fault tolerance to crash fault tolerance."""
    not_before_ms: TimeMs = 0
    """Earliest batch time at which the end of the epoch may be ordered, as Unix time in milliseconds."""
    schema: OptionalDigest = b""
    """The digest of the program that an upgrade activates, or empty for any other change."""

    def digest(self) -> bytes:
        """Compute the identifier of this change.

        Returns:
            A 32-byte digest that covers all fields.
        """
        return digest_of("change", self)

    def statement(self) -> Statement:
        """Build the statement that operators sign to request this change.

        Returns:
            A statement containing the change's digest.
        """
        return Statement(CHANGE_KIND, 0, 0, self.digest())


def short_schema_digest(digest: bytes) -> str:
    """Return a short hexadecimal fingerprint that operators can use to compare schemas."""
    return digest.hex()[:16]


def cancel_statement(change: bytes) -> Statement:
    """Return the statement that operators sign to cancel the change with the given digest."""
    return Statement(CANCEL_KIND, 0, 0, change)


def approval_statement(change: bytes) -> Statement:
    """Return the statement that an operator lodges to approve the change with the given digest."""
    return Statement(APPROVAL_KIND, 0, 0, change)


def request_statement(change: bytes) -> Statement:
    """Return the statement by which a member confirms that its application requested this change."""
    return Statement(REQUEST_KIND, 0, 0, change)


class ChangeRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A change signed in the outgoing epoch, either by operators or by members on behalf of the application."""

    change: Change
    authorization: QuorumCertificate
    """The authorizing signatures.

    The bitmap indexes the `authorizing_keys` of the current configuration.
    """

    @property
    def is_from_application(self) -> bool:
        """Whether the members signed the change on behalf of the application."""
        return self.authorization.statement.kind == REQUEST_KIND

    @property
    def is_from_approvals(self) -> bool:
        """Whether the log collected the operators' signatures."""
        return self.authorization.statement.kind == APPROVAL_KIND

    @property
    def is_displaceable(self) -> bool:
        """Whether a request that enough operators have signed takes precedence over this one."""
        return self.is_from_application or self.is_from_approvals


def config_after(config: EpochConfig, spec: EngineSpec, options: Any) -> EpochConfig:
    """Return a copy of `config` for the next epoch, with the given engine and options."""
    return msgspec.structs.replace(
        config,
        epoch=config.epoch + 1,
        engine=spec.name,
        engine_version=spec.version,
        fault_model=spec.fault_model,
        options=canonical(options),
    )


def authorization_problem(config: EpochConfig, statement: Statement, authorization: QuorumCertificate) -> str | None:
    """Return why a certificate does not authorize a statement, or None if it does.

    The caller must still verify the signatures.
    """
    if authorization.statement.kind == REQUEST_KIND:
        if not config.is_governed:
            return "the application may not govern this group"
        if statement.kind != CHANGE_KIND or authorization.statement != request_statement(statement.content):
            return "the members' signatures are for a different request"
        return certificate_problem(authorization, config.quorum)
    # The current epoch's operators authorize every change, including a change that replaces them.
    operators = config.operators
    if not operators.keys:
        return "this group has no operators, so it cannot be changed"
    if authorization.statement != statement:
        return "the operators' signatures are for a different request"
    return threshold_problem(authorization, operators.keys, operators.threshold)


def authorizing_keys(config: EpochConfig, authorization: QuorumCertificate) -> tuple[bytes, ...]:
    """Return the public keys to which the signer bitmap in `authorization` refers.

    These are the member keys for an application request, and the operator keys otherwise.
    """
    if authorization.statement.kind == REQUEST_KIND:
        return tuple(member.public_key for member in sorted_by_name(config.members))
    return config.operators.keys


def change_problem(genesis: Genesis, change: Change) -> str | None:
    """Return why a change is not allowed, or None.

    The result does not depend on the log or the state.
    """
    old, new = genesis.config, change.config
    # Epoch numbers must be consecutive, because `epoch_at` and others use them as indices into the chain.
    if new.epoch != old.epoch + 1:
        return f"the change is for epoch {new.epoch}, but the next epoch is {old.epoch + 1}"
    if new.cluster != old.cluster:
        return "the change is for another cluster"
    if problem := raise_problem(old.limits, new.limits):
        return problem
    # The size comes before the rules whose cost grows with it.
    if problem := bounds_problem(change) or size_problem(old, change, len(old.operators.keys), MAX_CHANGE_BYTES):
        return problem
    if new.application != old.application:
        return "the application of a running group cannot be changed, only its version"
    if new.governed != old.governed:
        return "only the genesis file can set whether the application governs the group"
    # The state may contain data that an older version cannot read.
    if new.application_version < old.application_version:
        return f"the group runs version {old.application_version} of its application, and cannot return to an older one"
    if change.schema and new.application_version == old.application_version:
        return "a schema change requires a new version of the application"
    # Only the next members vote that they are ready, but the current members need the new class to sign the handoff.
    if new.application_version > old.application_version and keys_of(new.members) != keys_of(old.members):
        return "an upgrade cannot also change the members or their keys; make the two changes one after the other"
    if change.not_before_ms and Quorum.of(old.fault_model, len(old.members)).clocks > MAX_READINGS:
        return f"a group of {len(old.members)} members has no agreed time; schedule the change by height instead"
    # Such a change would interrupt the group without an effect.
    if msgspec.structs.replace(new, epoch=old.epoch) == old:
        return "nothing would change"
    try:
        membership = new.membership()
    except ValueError as error:
        return str(error)
    problem = _names_problem(new) or operators_problem(new.operators) or _ownership_problem(old, new)
    if not problem and (refusal := faults_error(old, new, change, len(membership))):
        return refusal.reason
    return problem or state_problem(old, new) or _batch_problem(old, change)


def _batch_problem(old: EpochConfig, change: Change) -> str | None:
    """Reject a change whose commands may not fit into a batch, since peers would refuse their origin's batch."""
    signers = max(len(old.operators.keys), len(change.config.members))
    size, most = len(canonical(change)) + signers * (SIGNATURE_BYTES + 2) + ENVELOPE_BYTES, old.limits.max_batch_bytes
    return f"the change takes {size:,} bytes, but max_batch_bytes is {most:,}" if size > most else None


def size_problem(old: EpochConfig, change: Change, requesters: int, most: int) -> str | None:
    """Return an error message if a change with up to `requesters` authorizing signatures may exceed `most` bytes."""
    # A transition contains the request and signatures from both epochs. Msgpack adds two bytes per signature.
    signatures = (requesters + len(old.members) + len(change.config.members)) * (SIGNATURE_BYTES + 2)
    size = len(canonical(change)) + signatures + _CHANGE_OVERHEAD_BYTES
    return f"the change takes {size:,} bytes, but the limit is {most:,}" if size > most else None


def retained_members(old: EpochConfig, new: EpochConfig) -> frozenset[str]:
    """Return the names of next-epoch members that are already members or learners with the same key."""
    # The key must match, because a replica with a new key may have lost its disk and therefore its state.
    known = keys_of(old.members + old.learners)
    return frozenset(member.name for member in new.members if known.get(member.name) == member.public_key)


def handoff_signers(old: EpochConfig, new: EpochConfig) -> frozenset[str]:
    """Return the names of next-epoch members that can sign in the current epoch, if only with their old key."""
    return retained_members(old, new) | (keys_of(old.members).keys() & keys_of(new.members).keys())


def promoted_learners(old: EpochConfig, new: EpochConfig) -> frozenset[str]:
    """Return the names of the learners that become members in the next epoch."""
    return retained_members(old, new) & {learner.name for learner in old.learners}


def keeps_final_state(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether members must keep a snapshot of an epoch's final state for other replicas to fetch.

    The snapshot is needed in three cases:

    - New members or learners join, and they have no log.
    - The group starts to tolerate more Byzantine members. A replica that was deceived then needs a certified state,
      possibly before the group can certify another.
    - The application is upgraded, and the new program may be unable to execute the earlier log.
    """
    return (
        new.quorum.weak > old.quorum.weak
        or new.application_version > old.application_version
        or (not keys_of(new.members + new.learners).items() <= keys_of(old.members + old.learners).items())
    )


def keys_of(members: tuple[Member, ...]) -> dict[str, bytes]:
    """Return the public keys of members by name."""
    return {member.name: member.public_key for member in members}


def state_problem(old: EpochConfig, new: EpochConfig) -> str | None:
    """Reject a change whose next members could be unable to sign the handoff or to form a quorum."""
    # Such a member cannot sign the handoff, so f faulty members could stop the group after the epoch has ended.
    if strangers := sorted(keys_of(new.members).keys() - handoff_signers(old, new)):
        return f"{', '.join(strangers)} must join as a learner before becoming a member"
    without_state = len(new.members) - len(retained_members(old, new))
    # Members without the state cannot vote yet, so for the quorum they are like faulty ones.
    faults = Quorum.of(new.fault_model, len(new.members)).faults
    if without_state <= faults:
        return None
    return (
        f"{without_state} of {len(new.members)} members would have a new key, but at most "
        f"{faults} may change keys at once; rotate fewer keys, or replace the members"
    )


def _names_problem(config: EpochConfig) -> str | None:
    """Return an error message for the first invalid replica name, or None if all names are valid."""
    return next(filter(None, (name_problem(member.name) for member in config.members + config.learners)), None)


def operators_problem(operators: Operators) -> str | None:
    """Return why an operator configuration is invalid, or None if it is valid."""
    if len(set(operators.keys)) != len(operators.keys):
        return "an operator's key is listed twice"
    for problem in map(public_key_problem, operators.keys):
        if problem is not None:
            return f"invalid operator key: {problem}"
    # A group without operators has the default threshold of 1, although it has no keys.
    if not 1 <= operators.threshold <= max(1, len(operators.keys)):
        return f"{operators.threshold} operators must agree, but there are {len(operators.keys)}"
    return None


def authorities_problem(
    authorities: Sequence[Authority], replicas: Sequence[Member], operators: Operators
) -> str | None:
    """Return why the authorities of a configuration are invalid, or None if they are valid.

    Every replica and every operator belongs to exactly one authority, so that expelling an organization leaves none of
    its keys behind.
    """
    names, keys = [each.name for each in authorities], [key for each in authorities for key in each.keys]
    for authority in authorities:
        if problem := name_problem(authority.name) or next(filter(None, map(public_key_problem, authority.keys)), None):
            return f"invalid authority {authority.name!a}: {problem}"
    if len(set(names)) != len(names):
        return "an authority's name is listed twice"
    if len(set(keys)) != len(keys):
        return "an authority's key is listed twice"
    for replica in replicas:
        if replica.authority not in (names or [""]):
            known = f"choose from {', '.join(names)}" if names else "the group has no authorities"
            return f"unknown authority {replica.authority!a} for {replica.name}: {known}"
    owned = [key for each in authorities for key in each.operators]
    for key in (*operators.keys, *owned) if authorities else ():
        if key not in operators.keys:
            return f"unknown operator {key.hex()[:16]}: an authority lists it, but it is not an operator of the group"
        if owned.count(key) != 1:
            return f"operator {key.hex()[:16]} must belong to exactly one authority, not {owned.count(key)}"
    return None


def _ownership_problem(old: EpochConfig, new: EpochConfig) -> str | None:
    """Check the next epoch's authorities, and that no replica's key passes to another organization."""
    if bool(old.authorities) != bool(new.authorities):
        return "a group cannot remove its last authority, or add one if it was created without TLS"
    owners = {each.public_key: each.authority for each in old.members + old.learners}
    for replica in new.members + new.learners:
        if (owner := owners.get(replica.public_key, replica.authority)) != replica.authority:
            return f"{replica.name} needs a new key to move to another authority, because {owner} holds its current key"
    return authorities_problem(new.authorities, new.members + new.learners, new.operators)


def faults_error(old: EpochConfig, new: EpochConfig, change: Change, members: int) -> Rejected | None:
    """Reject a change that loses all fault tolerance, or that weakens the fault model without permission."""
    before = Quorum.of(old.fault_model, len(old.members)).faults
    after = Quorum.of(new.fault_model, members).faults
    # A group that tolerated no fault before, such as a single node, loses nothing and may do this.
    if before and not after:
        needed = members_needed(new.fault_model, 1)
        return rejection(ErrorCode.TOO_FEW_MEMBERS, members, new.fault_model.value, needed)
    is_downgrade = old.fault_model is FaultModel.BYZANTINE and new.fault_model is FaultModel.CRASH
    if is_downgrade and not change.allow_downgrade:
        return rejection(ErrorCode.DOWNGRADE, old.engine, new.engine)
    return None
