"""The configuration of an epoch, and the domain that binds an engine's signatures to that epoch.

An *epoch* is a run of one engine with one set of members. `Validator` starts a new epoch when either changes.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import MAX_PAYLOAD_BYTES, Name, Number, Payload
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import STATEMENT_VERSION, digest_of
from bftkit.core.membership import Members, sorted_by_name
from bftkit.core.quorum import FaultModel


class EngineLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Limits that must be identical on all members, because engines validate messages with them."""

    max_batch_bytes: Annotated[int, Meta(ge=1, le=MAX_PAYLOAD_BYTES)] = 524_288
    """Maximum value of `BatchRef.size`."""
    checkpoint_interval: Annotated[int, Meta(ge=1, le=1 << 20)] = 128
    """Number of log positions between consecutive checkpoints (K in PBFT §4.3)."""


class EpochConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration that all members of an epoch share."""

    cluster: Name
    """The ID of the chain."""
    epoch: Number
    engine: Name
    engine_version: Name
    fault_model: FaultModel
    options: Payload
    """The engine's options, encoded."""
    members: Members
    limits: EngineLimits = EngineLimits()

    def digest(self) -> bytes:
        """Hash the configuration.

        Returns:
            The 32-byte digest, which does not depend on the order in which the members are listed.
        """
        return digest_of("config", msgspec.structs.replace(self, members=sorted_by_name(self.members)))


class EpochStart(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration of an epoch, and the checkpoint from which its log starts."""

    config: EpochConfig
    start: Checkpoint
    """The checkpoint after which this epoch's log positions continue.

    Under `Validator` it contains the handoff from the previous epoch, so a member with another history signs in another
    domain, and its votes are invalid.
    """

    def domain(self) -> bytes:
        """Compute the domain separator for the epoch's signatures.

        Returns:
            32 bytes that bind a signature to the statement format, the configuration and the start of the epoch.
        """
        return digest_of("domain", (STATEMENT_VERSION, self.config.digest(), self.start))
