"""Configuration options for the PBFT engine."""

import msgspec

MAX_RETRANSMIT_MS = 3_600_000
"""Maximum retransmission delay (one hour)."""


class PbftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the PBFT engine, shared by all members of an epoch.

    Attributes:
        retransmit_ms: How long a replica waits for a reply before it sends a message again.

    Raises:
        ValueError: A value is out of range.
    """

    retransmit_ms: int = 250

    def __post_init__(self) -> None:
        if not 1 <= self.retransmit_ms <= MAX_RETRANSMIT_MS:
            raise ValueError(f"retransmit_ms must be between 1 and {MAX_RETRANSMIT_MS}, got {self.retransmit_ms}")
