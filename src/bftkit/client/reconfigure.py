"""Build and sign reconfiguration requests, and describe the resulting epochs.

`bftkit.admin.operator` uses this module from outside the group, and `bftkit.node.reconfig.reconfigure` uses it inside a
member.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from statistics import median_low
from typing import Any

import msgspec

from bftkit.client.status.approvals import approved_changes
from bftkit.client.status.node_status import ApprovedChange
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import PrivateKey, Statement, statement_bytes
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.approvals import Approvals, approval_of
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    approval_statement,
    cancel_statement,
    config_after,
)
from bftkit.protocol.reconfig.commands import ApproveChange, CancelChange, ProposeChange
from bftkit.protocol.reconfig.epoch_chain import EpochTransition

EXPIRES_AFTER = 100_000
"""Default number of heights after which a reconfiguration request expires, unless the epoch's end is ordered."""
LONG_LIFETIME = 10**9
"""Lifetime in heights of a request that must last for days, even while a member orders blocks at the peak rate."""
MAX_HEIGHTS_PER_SECOND = 2_000
"""Assumed peak block rate, used to extend the expiry of a change that is scheduled for a future time."""
LODGE_RETRY_S = 0.1
"""Delay before an approval that is not in the log yet is sent again."""
LAST_HEIGHT = 10**15
"""Maximum height in a reconfiguration request.

Genesis files have the same limit.
"""


# -- what is requested ---------------------------------------------------------------------------


class ChangeConditions(msgspec.Struct, frozen=True, kw_only=True):
    """When a reconfiguration takes effect, and which safeguards it waives."""

    at: int | datetime = 0
    """When the current epoch ends, given as its last height or as the earliest time (an aware datetime).

    If 0, the epoch ends as soon as the members are ready.
    """
    after: int = 0
    """Number of heights from now until the epoch ends.

    This option is used only if `at` is 0.
    """
    allow_downgrade: bool = False
    """Whether a crash-tolerant engine may replace a Byzantine fault-tolerant one."""
    allow_missing: bool = False
    """Whether the change may proceed although up to f members are not ready."""
    lasts: int | None = None
    """Number of heights until the request expires, counted from now or from the scheduled end of the epoch.

    The default is 100,000, or a billion if several organizations share the cluster.
    """


class SwapRequest(ChangeConditions, frozen=True, kw_only=True):
    """A hot swap request: the new engine, its options, and the conditions for the change."""

    engine: str
    options: Mapping[str, Any] = {}


NextConfig = Callable[[EpochConfig], EpochConfig]
"""Maps the current epoch's configuration to the next one, or raises Rejected if the change is impossible."""


class ChangePending(Rejected):
    """Raised when a reconfiguration has not taken effect yet but may still do so."""


class ApprovalsMissing(ChangePending):
    """Raised when an operator's approval is lodged, and the change waits for other operators."""

    approval: ApprovedChange
    """Which operators have approved the change, and which are missing."""


def with_engine(config: EpochConfig, spec: EngineSpec, options: Mapping[str, Any] | None = None) -> EpochConfig:
    """Return the next epoch's configuration with a different engine or different engine options.

    Raises:
        Rejected: The options are invalid.
    """
    try:
        # Options from the command line are text, which `strict=False` converts to numbers.
        chosen = msgspec.convert(dict(options or {}), spec.options_type, strict=False)
    except msgspec.ValidationError as error:
        raise Rejected(f"invalid options for {spec.name}: {error}") from error
    return config_after(config, spec, chosen)


def with_application_version(config: EpochConfig, version: int) -> EpochConfig:
    """Return the next epoch's configuration with a newer application version.

    Raises:
        Rejected: The group already runs `version` or a later version.
    """
    if version <= config.application_version:
        raise Rejected(
            f"cannot upgrade to version {version}: the group already runs application version "
            f"{config.application_version}"
        )
    return msgspec.structs.replace(config, epoch=config.epoch + 1, application_version=version)


def with_limits(config: EpochConfig, limits: Mapping[str, int]) -> EpochConfig:
    """Return the next epoch's configuration with updated limits.

    Raises:
        Rejected: A limit is invalid, or no limit would change.
    """
    known = config.limits.__struct_fields__
    for name, value in limits.items():
        if name not in known:
            raise Rejected(f"unknown limit {name!r}; choose from {', '.join(known)}")
        if type(value) is not int:
            raise Rejected(f"{name} must be an integer, not {value!r}")
    raised = msgspec.structs.replace(config.limits, **limits)
    if raised == config.limits:
        raise Rejected("nothing to change: the group already has these limits")
    return msgspec.structs.replace(config, epoch=config.epoch + 1, limits=raised)


def allows_missing(old: EpochConfig, new: EpochConfig) -> bool:
    """Return whether a change proceeds by default while up to f members are not ready.

    Waiting for all members would give each organization a veto. It remains the default for new software, because a
    correct member that has not installed it would halt.
    """
    software = {(each.engine, each.engine_version, each.application_version) for each in (old, new)}
    return len(old.authorities) > 1 and len(software) == 1


def change_to(config: EpochConfig, conditions: ChangeConditions, height: int, now_ms: int) -> Change:
    """Build the `Change` that operators sign to switch to `config`.

    `height` is the group's current height and `now_ms` is the Unix time in milliseconds. Raises Rejected if a height is
    out of range. `change_problem` checks separately whether the change is allowed.
    """
    at, not_before_ms = conditions.at, 0
    if isinstance(at, datetime):
        not_before_ms, at = milliseconds(at), 0
    elif not at and conditions.after:
        at = height + conditions.after
    # The request must not lapse before the height that was chosen for it.
    default = LONG_LIFETIME if len(config.authorities) > 1 else EXPIRES_AFTER
    expires = max(height, at) + (default if conditions.lasts is None else conditions.lasts)
    if max(at, expires) > LAST_HEIGHT:
        raise Rejected(
            f"expiry height {max(at, expires):,} exceeds the maximum height of {LAST_HEIGHT:,}; choose a lower height"
        )
    expires += max(0, not_before_ms - now_ms) // 1_000 * MAX_HEIGHTS_PER_SECOND
    return Change(config, expires, at, conditions.allow_missing, conditions.allow_downgrade, not_before_ms)


def approvable(old: EpochConfig, change: Change, conditions: ChangeConditions) -> Iterator[Change]:
    """Yield variants of a planned change that do not depend on which operator planned it, or when.

    Operators approve the first variant that has not been cancelled.

    Raises:
        Rejected: A condition is relative to the current height.
    """
    if conditions.lasts is not None or (conditions.after and not conditions.at):
        raise Rejected(
            "operators that approve separately cannot use `--lasts` or `--at +N`, because each would sign another "
            "height: give an absolute height or time, or use `--out FILE`"
        )
    is_downgrade = (old.fault_model, change.config.fault_model) == (FaultModel.BYZANTINE, FaultModel.CRASH)
    change = msgspec.structs.replace(
        change,
        allow_downgrade=change.allow_downgrade and is_downgrade,
        allow_missing=change.allow_missing or allows_missing(old, change.config),
    )
    for expires in range(LAST_HEIGHT, 0, -1):
        yield msgspec.structs.replace(change, expires=expires)


def milliseconds(time: datetime) -> int:
    """Convert a datetime to Unix milliseconds.

    Raises:
        Rejected: `time` has no time zone.
    """
    if time.tzinfo is None:
        raise Rejected(f"{time.isoformat()} has no time zone: add a UTC offset, such as +00:00")
    return round(time.timestamp() * 1_000)


def date_of(time_ms: int) -> datetime:
    """Convert Unix milliseconds to a UTC datetime."""
    return datetime.fromtimestamp(time_ms / 1_000, UTC)


# -- the operators' signatures -------------------------------------------------------------------


def operator_index(genesis: Genesis, key: PrivateKey) -> int:
    """Return the index of an operator's key in the epoch, or raise Rejected if it is not an operator key."""
    if key.public_key not in genesis.config.operators.keys:
        raise Rejected(f"{key.public_key.hex()[:16]} is not an operator key of this group")
    return genesis.config.operators.keys.index(key.public_key)


def operator_signatures(genesis: Genesis, statement: Statement, keys: Sequence[PrivateKey]) -> dict[bytes, bytes]:
    """Sign a statement and return the signatures by public key.

    Raises:
        Rejected: A key is not an operator key.
    """
    content = statement_bytes(genesis.domain(), statement)
    for key in keys:
        operator_index(genesis, key)
    return {key.public_key: key.sign(content) for key in keys}


def certificate_of(genesis: Genesis, statement: Statement, signatures: Mapping[bytes, bytes]) -> QuorumCertificate:
    """Combine operator signatures into a certificate whose bitmap is indexed by the configured operators."""
    operators = genesis.config.operators.keys
    numbered = {operators.index(public_key): signature for public_key, signature in signatures.items()}
    return QuorumCertificate.of(statement, numbered, len(operators))


def signed_by(genesis: Genesis, statement: Statement, keys: Sequence[PrivateKey]) -> QuorumCertificate:
    """Return a certificate signed with `keys`.

    Raises:
        Rejected: A key is not an operator key.
    """
    return certificate_of(genesis, statement, operator_signatures(genesis, statement, keys))


def prepare(genesis: Genesis, change: Change, keys: Sequence[PrivateKey]) -> ProposeChange:
    """Return the signed command that proposes a reconfiguration."""
    return ProposeChange(genesis.config.epoch, ChangeRequest(change, signed_by(genesis, change.statement(), keys)))


def approve(genesis: Genesis, change: Change | None, key: PrivateKey, approvals: Approvals) -> ApproveChange:
    """Return the signed command that replaces an operator's entry in `approvals`; without a change, it withdraws."""
    operators, domain, index = genesis.config.operators, genesis.domain(), operator_index(genesis, key)
    signature = b"" if change is None else key.sign(statement_bytes(domain, approval_statement(change.digest())))
    number, epoch = approval_of(approvals, index).number + 1, genesis.config.epoch
    command = ApproveChange(epoch, index, number, change, operators.threshold, len(operators.keys), signature)
    return msgspec.structs.replace(command, signature=key.sign(statement_bytes(domain, command.statement())))


def require_approved(config: EpochConfig, approvals: Approvals, change: Change) -> None:
    """Raise ApprovalsMissing if too few operators approve a change, or Rejected if none does any longer."""
    found = approved_changes(config, tuple(each for each in approvals if each.change == change.digest()))
    if not found:
        raise Rejected("the approval was replaced by another command of the same operator")
    if len(found[0].approved) < config.operators.threshold:
        error = ApprovalsMissing(str(found[0]))
        error.approval = found[0]
        raise error


def cancel(genesis: Genesis, change: bytes, keys: Sequence[PrivateKey]) -> CancelChange:
    """Return the signed command that cancels the reconfiguration whose digest is `change`."""
    return CancelChange(genesis.config.epoch, change, signed_by(genesis, cancel_statement(change), keys))


# -- the resulting epochs ------------------------------------------------------------------------


class EpochRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A past, current or scheduled epoch of a group."""

    epoch: int
    engine: str
    version: str
    fault_model: str
    application_version: int = 1
    """The application version under which commands are executed in this epoch."""
    sealed_at: int
    """Last height of the previous epoch, or 0 for the first epoch."""
    pause_ms: int | None = None
    """How long the epoch transition delayed callers (median across replicas), or None if it was not measured."""
    handover_ms: int | None = None
    """The part of `pause_ms` spent signing and persisting the transition, before the epoch began."""
    live: bool = True
    """Whether the epoch has begun.

    If false, the group has not reached the height `sealed_at` yet.
    """
    from_time: datetime | None = None
    """The start time of an epoch that is scheduled by time.

    `sealed_at` is unknown until then.
    """
    signers: tuple[str, ...] = ()
    """Members of the previous epoch that have signed the transition."""


PAUSE_KNOWN_S = 10.0
"""Maximum time to wait for a new epoch's pause measurement, which is available only after the pause ends."""

Pause = tuple[int, int]
"""One replica's pause and handover durations for an epoch transition, in milliseconds (see `EpochRecord`)."""


def epoch_record(config: EpochConfig, sealed_at: int, pauses: Collection[Pause] = (), **details: Any) -> EpochRecord:
    """Build an `EpochRecord` from a configuration and the additional fields in `details`."""
    return EpochRecord(
        epoch=config.epoch,
        engine=config.engine,
        version=config.engine_version,
        fault_model=config.fault_model.value,
        application_version=config.application_version,
        sealed_at=sealed_at,
        pause_ms=median_low(pause_ms for pause_ms, _ in pauses) if pauses else None,
        handover_ms=median_low(handover_ms for _, handover_ms in pauses) if pauses else None,
        **details,
    )


def epoch_records(
    first: Genesis, links: Sequence[EpochTransition], pauses: Mapping[int, Collection[Pause]]
) -> list[EpochRecord]:
    """List all epochs of a group in order, with the replicas' pause measurements from `pauses`."""
    config, records = first.config, [epoch_record(first.config, first.start.height)]
    for link in links:
        members = config.membership()
        signers = tuple(members.name(index) for index in link.certificate.signers)
        config = link.config
        records.append(epoch_record(config, link.start.height, pauses.get(config.epoch, ()), signers=signers))
    return records
