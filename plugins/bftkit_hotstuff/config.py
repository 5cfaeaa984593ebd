"""Configuration options for the HotStuff engine."""

from typing import ClassVar, Literal

import msgspec

from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS
from bftkit_hotstuff.certificates import ED25519, CertificateScheme

MAX_RETRANSMIT_MS = 3_600_000
"""Maximum value of `retransmit_ms` (one hour)."""


class HotStuffOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the HotStuff engine, shared by all members of an epoch.

    Raises:
        ValueError: A value is out of range.
    """

    scheme: ClassVar[CertificateScheme] = ED25519
    """The scheme that builds and validates QCs. Engine variants override it in a subclass."""

    rules: Literal["jolteon", "three_chain"] = "jolteon"
    """Voting and commit rules: Jolteon's two-chain rules (FC'22) or HotStuff's three-chain rules (PODC'19)."""
    batches_per_block: int = 64
    """Maximum number of batches per block."""
    retransmit_ms: int = 500
    """How long a member waits for an answer before it repeats a message. It should exceed a round trip."""
    window_factor: int = 2
    """Length of the window above the newest stable checkpoint, in checkpoint intervals."""

    def __post_init__(self) -> None:
        ranges = {
            "batches_per_block": (self.batches_per_block, 1, 64),
            "retransmit_ms": (self.retransmit_ms, 1, MAX_RETRANSMIT_MS),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")

    @property
    def chain_length(self) -> int:
        """Return the number of certified blocks in consecutive rounds that a commit requires."""
        return 2 if self.rules == "jolteon" else 3
