"""Reconfigure a running group: the change that is requested, the operators' signatures, and the resulting epochs.

`bftkit.admin.operator` uses this from outside the group, `bftkit.node.reconfig.reconfigure` inside a member.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime
from statistics import median_low
from typing import Any

import msgspec

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.statement import PrivateKey, Statement, statement_bytes
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.change import (
    Change,
    ChangeRequest,
    cancel_statement,
    config_after,
    current_engine_fallback,
)
from bftkit.protocol.reconfig.commands import CancelChange, ProposeChange
from bftkit.protocol.reconfig.epoch_chain import EpochTransition

EXPIRES_AFTER = 100_000
"""Default number of heights after which a request lapses, unless the end of the epoch was ordered by then."""
MOST_HEIGHTS_A_SECOND = 2_000
"""A change that waits for a time expires later, by as many heights as a busy group may reach until then."""
LAST_HEIGHT = 10**15
"""Greatest height that a request may name; genesis files have the same bound."""
LONGEST_WAIT_S = 365 * 86_400
"""Longest time without a decision after which a group can be told to return to its previous engine."""


# -- what is requested ---------------------------------------------------------------------------


class ChangeConditions(msgspec.Struct, frozen=True, kw_only=True):
    """When the present epoch may end, and what the next one may lack."""

    at: int | datetime = 0
    """Height with which the present epoch ends, or the earliest time, with its zone; 0: once all members are ready."""
    after: int = 0
    """How many heights from now the epoch ends, where `at` is 0."""
    allow_downgrade: bool = False
    """Whether a Byzantine fault tolerant engine may be followed by one that tolerates crashes only."""
    allow_missing: bool = False
    """Whether as many members as may be faulty need not be ready."""
    lasts: int = EXPIRES_AFTER
    """Heights from now, or from the chosen end of the epoch, until the request lapses."""


class SwapRequest(ChangeConditions, frozen=True, kw_only=True):
    """The engine that a cluster is to run next, and the conditions."""

    engine: str
    options: Mapping[str, Any] = {}
    fall_back_after_s: float = 0.0
    """If the new engine decides nothing for this many seconds, the group returns to the present one; 0: never."""


NextConfig = Callable[[EpochConfig], EpochConfig]
"""Returns the configuration of the next epoch, given the present one; raises Rejected where there can be none."""


class ChangePending(Rejected):
    """A change is not live yet, and may still become so."""


class AlreadyDone(Rejected):
    """The group has made this change before."""


def with_engine(
    config: EpochConfig, spec: EngineSpec, options: Mapping[str, Any] | None = None, fall_back_after_s: float = 0.0
) -> EpochConfig:
    """Return the configuration of the next epoch with another engine, or the same one with other options.

    Raises Rejected for options that the engine does not take, and for a fallback time out of range.
    """
    if not 0 <= fall_back_after_s <= LONGEST_WAIT_S:
        raise Rejected(f"an epoch may decide nothing for 0 to {LONGEST_WAIT_S:,} s, not for {fall_back_after_s}")
    try:
        # Options from the command line are text, which `strict=False` converts to numbers.
        chosen = msgspec.convert(dict(options or {}), spec.options_type, strict=False)
    except msgspec.ValidationError as error:
        raise Rejected(f"options of {spec.name}: {error}") from error
    fallback = current_engine_fallback(config, round(1_000 * fall_back_after_s)) if fall_back_after_s else None
    return config_after(config, spec, chosen, fallback)


def with_application_version(config: EpochConfig, version: int) -> EpochConfig:
    """Return the configuration of the next epoch with a later version of the application.

    Raises Rejected if the group runs that version already.
    """
    if version <= config.application_version:
        kind = AlreadyDone if version == config.application_version else Rejected
        raise kind(f"the group runs version {config.application_version} of its application already")
    # The present engine orders this very change, so it is known to decide.
    return msgspec.structs.replace(config, epoch=config.epoch + 1, application_version=version, fallback=None)


def with_limits(config: EpochConfig, limits: Mapping[str, int]) -> EpochConfig:
    """Return the configuration of the next epoch with other values for some limits; Rejected for an unknown name."""
    known = config.limits.__struct_fields__
    for name, value in limits.items():
        if name not in known:
            raise Rejected(f"there is no limit {name!r}, only {', '.join(known)}")
        if type(value) is not int:
            raise Rejected(f"{name} is a whole number, not {value!r}")
    raised = msgspec.structs.replace(config.limits, **limits)
    if raised == config.limits:
        raise AlreadyDone("the group has these limits already")
    return msgspec.structs.replace(config, epoch=config.epoch + 1, limits=raised, fallback=None)


def change_to(config: EpochConfig, conditions: ChangeConditions, height: int, now_ms: int) -> Change:
    """Return the change to a configuration, as operators sign it.

    `height` is what the group has reached, `now_ms` the time in milliseconds since 1970. Raises Rejected for a height
    out of range. Whether the group may make the change is up to `change_problem`.
    """
    at, not_before_ms = conditions.at, 0
    if isinstance(at, datetime):
        not_before_ms, at = milliseconds(at), 0
    elif not at and conditions.after:
        at = height + conditions.after
    # The request must not lapse before the height that was chosen for it.
    expires = max(height, at) + conditions.lasts
    if max(at, expires) > LAST_HEIGHT:
        raise Rejected(f"no group gets beyond height {LAST_HEIGHT:,}")
    expires += max(0, not_before_ms - now_ms) // 1_000 * MOST_HEIGHTS_A_SECOND
    return Change(config, expires, at, conditions.allow_missing, conditions.allow_downgrade, not_before_ms)


def milliseconds(time: datetime) -> int:
    """Return a time in milliseconds since 1970; raises Rejected if it has no time zone."""
    if time.tzinfo is None:
        raise Rejected(f"{time.isoformat()} has no time zone")
    return round(time.timestamp() * 1_000)


def date_of(time_ms: int) -> datetime:
    """Return the date of a time in milliseconds since 1970."""
    return datetime.fromtimestamp(time_ms / 1_000, UTC)


# -- the operators' signatures -------------------------------------------------------------------


def operator_signatures(genesis: Genesis, statement: Statement, keys: Sequence[PrivateKey]) -> dict[bytes, bytes]:
    """Return signatures by public key; raises Rejected if one of the keys belongs to no operator of the group."""
    content = statement_bytes(genesis.domain(), statement)
    for key in keys:
        if key.public_key not in genesis.config.operators.keys:
            raise Rejected(f"{key.public_key.hex()[:16]} is no operator's key of this group")
    return {key.public_key: key.sign(content) for key in keys}


def certificate_of(genesis: Genesis, statement: Statement, signatures: Mapping[bytes, bytes]) -> QuorumCertificate:
    """Return operators' signatures as a certificate, whose bit map counts the operators of the configuration."""
    operators = genesis.config.operators.keys
    numbered = {operators.index(public_key): signature for public_key, signature in signatures.items()}
    return QuorumCertificate.of(statement, numbered, len(operators))


def signed_by(genesis: Genesis, statement: Statement, keys: Sequence[PrivateKey]) -> QuorumCertificate:
    """Sign with operators' keys; raises as `operator_signatures` does."""
    return certificate_of(genesis, statement, operator_signatures(genesis, statement, keys))


def prepare(genesis: Genesis, change: Change, keys: Sequence[PrivateKey]) -> ProposeChange:
    """Return the signed command that begins a change."""
    return ProposeChange(genesis.config.epoch, ChangeRequest(change, signed_by(genesis, change.statement(), keys)))


def cancel(genesis: Genesis, change: bytes, keys: Sequence[PrivateKey]) -> CancelChange:
    """Return the signed command that takes back the change with this digest."""
    return CancelChange(genesis.config.epoch, change, signed_by(genesis, cancel_statement(change), keys))


# -- the resulting epochs ------------------------------------------------------------------------


class EpochRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One epoch of a group: live, or ordered for later."""

    epoch: int
    engine: str
    version: str
    fault_model: str
    application_version: int = 1
    """Version of the application with which the replicas execute commands in this epoch."""
    sealed_at: int
    """Last height of the previous epoch; 0 for the first epoch."""
    pause_ms: int | None = None
    """How long callers had to wait, as the median of the replicas; None where no measurement is left, or there yet."""
    handover_ms: int | None = None
    """The part of that pause before the epoch began: the transition was being signed and made durable."""
    live: bool = True
    """Whether the epoch has begun; if not, `sealed_at` is still ahead."""
    from_time: datetime | None = None
    """When the epoch begins, if it is not live and waits for a time; `sealed_at` is unknown until then."""
    signers: tuple[str, ...] = ()
    """Members of the previous epoch that have signed the transition."""
    given_up: bool = False
    """Whether this epoch decided nothing, so that the group went on with another engine."""


PAUSE_KNOWN_S = 10.0
"""Longest wait for the pause of an epoch that has begun: a replica knows it only when it is over."""

Pause = tuple[int, int]
"""One replica's measurement at one epoch transition: pause and handover in milliseconds, see `EpochRecord`."""


def epoch_record(config: EpochConfig, sealed_at: int, pauses: Collection[Pause] = (), **details: Any) -> EpochRecord:
    """Describe an epoch by its configuration; `details` are further fields of the record."""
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
    """List the epochs of a group from the first one on; `pauses` has the replicas' measurements by epoch."""
    config, records = first.config, [epoch_record(first.config, first.start.height)]
    for link in links:
        members = config.membership()
        signers = tuple(members.name(index) for index in link.certificate.signers)
        # Only the transition to the next epoch shows whether the group gave up this one.
        records[-1] = msgspec.structs.replace(records[-1], given_up=link.fell_back)
        config = link.config
        records.append(epoch_record(config, link.start.height, pauses.get(config.epoch, ()), signers=signers))
    return records
