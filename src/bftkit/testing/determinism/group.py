"""A synthetic group for the application to govern during a determinism check.

Reconfiguration requests complete immediately, and the members are reported for equivocation in rotation.
"""

from collections.abc import Sequence

import msgspec

from bftkit.app.execution.governing import Evidence, GroupView
from bftkit.core.epoch import EpochConfig, Governed, Limits
from bftkit.core.membership import Member, sorted_by_name
from bftkit.core.quorum import FaultModel
from bftkit.protocol.error_codes import ErrorCode
from bftkit.protocol.reconfig.governance import ChangeOutcome, RequestedChange, config_with
from bftkit.protocol.wire.auth import SigningKey

EVIDENCE_EVERY = 16
"""Number of blocks between two reports of equivocation."""

EXPIRY_INTERVAL = 3
"""Interval between the heights at which reconfiguration requests expire instead of succeeding."""


def first_config() -> EpochConfig:
    """Return an initial configuration with seven members, so that the application can remove up to three."""
    keys = (SigningKey(bytes([index + 1]) * 32).public_key for index in range(7))
    members = tuple(Member(f"n{index}", key) for index, key in enumerate(keys))
    return EpochConfig("check", 0, "pbft", "", FaultModel.BYZANTINE, b"", members, Limits(), governed=Governed())


def next_view(config: EpochConfig, requests: Sequence[RequestedChange], height: int) -> GroupView:
    """Return the application's view of the group at `height`, given the previous block's configuration and requests."""
    problem = None if height % EXPIRY_INTERVAL else ErrorCode.REQUEST_EXPIRED.value
    for request in requests if problem is None else ():
        config = config_with(config, request)
    evidence = None
    if height % EVIDENCE_EVERY == 0:
        # Start a new epoch, because a member is accused at most once per epoch.
        config = msgspec.structs.replace(config, epoch=config.epoch + 1)
        member = sorted_by_name(config.members)[height // EVIDENCE_EVERY % len(config.members)]
        evidence = Evidence(member.name, member.public_key, config.epoch, "prepare", 0, height)
    return GroupView(config, (), tuple(ChangeOutcome(request, problem) for request in requests), evidence)
