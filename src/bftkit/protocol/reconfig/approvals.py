"""Approvals: operators' signatures that the log collects until a change has enough of them (decision 0144).

Each operator has one approval in an epoch. A command with a higher number replaces or withdraws it, so an earlier
command cannot be replayed. `bftkit.protocol.reconfig.commands` applies these commands.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import TimeMs
from bftkit.core.bounds import Digest, Name, Number, OptionalDigest, Signature
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import MAX_MEMBERS, digest_of

LODGE_KIND = "lodge"
"""Statement kind with which an operator replaces or withdraws its approval."""

MAX_APPROVALS = 256
"""Maximum number of times that an operator can change its approval in one epoch, not counting a final withdrawal."""

SHOWN_OPTIONS_BYTES = 512
"""Maximum size of the engine options that an approval keeps for the status."""

PARTS = ("engine_version", "options", "members", "learners", "operators", "authorities", "limits")
"""The fields of a configuration of which an approval keeps a digest, so that the status can tell if they change."""


class Approval(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The latest approval of one operator. The fields after `signature` only describe the change in the status."""

    operator: Number
    """Index of the operator's key in the epoch's configuration."""
    number: Number = 0
    """Number of the operator's latest command, or 0 if it has sent none in this epoch."""
    change: OptionalDigest = b""
    """Digest of the approved change, or empty if the operator approves none."""
    signature: Signature = b""
    engine: Name = ""
    options: Annotated[bytes, Meta(max_length=SHOWN_OPTIONS_BYTES)] = b""
    """The engine's options, or empty if they are too large."""
    application_version: Number = 0
    allow_missing: bool = False
    allow_downgrade: bool = False
    at: Number = 0
    not_before_ms: TimeMs = 0
    parts: Annotated[tuple[Digest, ...], Meta(max_length=len(PARTS))] = ()

    def changed_parts(self, config: EpochConfig) -> list[str]:
        """Return the names of the `PARTS` in which the approved configuration differs from `config`."""
        return [name for name, old, new in zip(PARTS, part_digests(config), self.parts, strict=False) if old != new]


def part_digests(config: EpochConfig) -> tuple[bytes, ...]:
    """Return the digest of each of the `PARTS` of a configuration."""
    config = config.in_order()
    return tuple(digest_of("config part", getattr(config, name)) for name in PARTS)


Approvals = Annotated[tuple[Approval, ...], Meta(max_length=MAX_MEMBERS)]
"""At most one approval for each operator."""


def approval_of(approvals: Approvals, operator: int) -> Approval:
    """Return an operator's approval, which is empty if the operator has lodged none."""
    return next((each for each in approvals if each.operator == operator), Approval(operator))


def signatures_for(approvals: Approvals, change: bytes) -> dict[int, bytes]:
    """Return the signatures of the operators that approve the change with this digest, by operator index."""
    return {each.operator: each.signature for each in approvals if each.change == change}
