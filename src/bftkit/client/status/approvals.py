"""Report which operators have approved which reconfiguration, and which operators are missing."""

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


def _describe(config: EpochConfig, approval: Approval) -> str:
    parts = []
    if approval.engine != config.engine:
        parts.append(f"engine {approval.engine}")
    elif approval.options and approval.options != config.options:
        try:
            changed = sorted(_options.decode(approval.options).items() - _options.decode(config.options).items())
        except DECODE_ERRORS:  # options may be nested
            changed = []
        parts.append(" ".join(["engine options", *(f"{name}={value}" for name, value in changed)]))
    if approval.application_version != config.application_version:
        parts.append(f"application version {approval.application_version}")
    what = " and ".join(parts) or "a change of members, operators or limits"
    return what + " with --allow-missing" * (approval.allow_missing and bool(parts))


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
