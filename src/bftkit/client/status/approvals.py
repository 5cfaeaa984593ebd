"""Report which operators have approved which reconfiguration, and which operators are missing."""

import re
from collections.abc import Sequence

import msgspec

from bftkit.client.status.node_status import ApprovedChange, NodeStatus, SilentNode
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import DECODE_ERRORS
from bftkit.protocol.reconfig.approvals import Approval, Approvals, signatures_for

_options = msgspec.msgpack.Decoder(dict[str, bool | int | float | str | None])


def approved_changes(config: EpochConfig, approvals: Approvals) -> tuple[ApprovedChange, ...]:
    """Group the approvals of an epoch by the change that they approve."""
    found = []
    for digest, approval in {each.change: each for each in approvals if each.change}.items():
        signers, names = signatures_for(approvals, digest), [_name(config, key) for key in config.operators.keys]
        found.append(
            ApprovedChange(
                change=digest.hex(),
                what=_describe(config, approval),
                threshold=config.operators.threshold,
                approved=tuple(name for index, name in enumerate(names) if index in signers),
                missing=tuple(name for index, name in enumerate(names) if index not in signers),
            )
        )
    return tuple(found)


def _name(config: EpochConfig, key: bytes) -> str:
    """Name an operator after its organization or its member if that is unambiguous, and otherwise after its key."""
    owner = next((each for each in config.authorities if key in each.operators), None)
    if owner is not None and len(config.authorities) > 1:
        return owner.name if len(owner.operators) == 1 else f"{key.hex()[:16]} ({owner.name})"
    return next((each.name for each in config.members if each.public_key == key), key.hex()[:16])


def _word(value: object) -> str:
    """Reduce a value that one operator has chosen to a single word, which cannot imitate other parts of the status."""
    return re.sub(r"[^A-Za-z0-9_.+-]", "?", str(value))


def _describe(config: EpochConfig, approval: Approval) -> str:
    parts, changed = [], approval.changed_parts(config)
    if approval.engine != config.engine:
        parts.append(f"engine {_word(approval.engine)}")
    else:
        if "engine_version" in changed:
            parts.append("another engine version")
        if "options" in changed:
            try:
                options = sorted(_options.decode(approval.options).items() - _options.decode(config.options).items())
            except DECODE_ERRORS:  # options may be nested or too large
                options = []
            parts.append(" ".join(["engine options", *(f"{_word(name)}={_word(value)}" for name, value in options)]))
    if approval.application_version != config.application_version:
        parts.append(f"application version {approval.application_version}")
    names = {"operators": "operators or their threshold"}
    parts += [f"a change of {names.get(name, name)}" for name in changed if name not in ("engine_version", "options")]
    conditions = (
        (approval.at, f" at height {approval.at}"),
        (approval.not_before_ms, f" not before Unix time {approval.not_before_ms // 1_000}"),
        (approval.allow_missing, " with --allow-missing"),
        (approval.allow_downgrade, " with --allow-downgrade"),
    )
    return (" and ".join(parts) or "another change") + "".join(text for is_set, text in conditions if is_set)


def approvals_in(statuses: Sequence[NodeStatus | SilentNode], config: EpochConfig) -> list[ApprovedChange]:
    """Return the approvals that f + 1 members report, so that Byzantine members can neither invent nor hide one."""
    members, weak = {each.name for each in config.members}, config.quorum.weak
    reports: dict[tuple[str, str], dict[str, ApprovedChange]] = {}
    for status in statuses:
        if isinstance(status, NodeStatus) and status.id in members and status.epoch == config.epoch:
            for each in status.approvals:
                reports.setdefault((each.what, each.change), {})[status.id] = each
    found, names = [], [_name(config, key) for key in config.operators.keys]
    for (what, change), same in sorted(reports.items()):
        if approved := tuple(name for name in names if sum(name in each.approved for each in same.values()) >= weak):
            missing = tuple(name for name in names if name not in approved)
            found.append(ApprovedChange(change, what, config.operators.threshold, approved, missing))
    return found
