"""Configuration options for the HotStuff engine."""

from typing import ClassVar, Literal

import msgspec

from bftkit_hotstuff.certificates import ED25519, CertificateScheme

MAX_RETRANSMIT_MS = 3_600_000
"""Maximum value of `retransmit_ms` (one hour)."""


class HotStuffOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the HotStuff engine, shared by all members of an epoch.

    Attributes:
        scheme: The scheme that builds and validates QCs. Engine variants override it in a subclass.
        rules: Voting and commit rules: Jolteon's two-chain rules (FC'22) or HotStuff's three-chain rules (PODC'19).
        retransmit_ms: How long a member waits for an answer before it repeats a message. It should exceed a round trip.

    Raises:
        ValueError: A value is out of range.
    """

    scheme: ClassVar[CertificateScheme] = ED25519

    rules: Literal["jolteon", "three_chain"] = "jolteon"
    retransmit_ms: int = 500

    def __post_init__(self) -> None:
        if not 1 <= self.retransmit_ms <= MAX_RETRANSMIT_MS:
            raise ValueError(f"retransmit_ms must be between 1 and {MAX_RETRANSMIT_MS}, got {self.retransmit_ms}")

    @property
    def chain_length(self) -> int:
        """Return the number of certified blocks in consecutive rounds that a commit requires."""
        return 2 if self.rules == "jolteon" else 3
