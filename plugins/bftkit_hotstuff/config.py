"""Configuration options for the HotStuff engine."""

from typing import ClassVar, Literal

import msgspec

from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS
from bftkit_hotstuff.certificates import ED25519, CertificateScheme

MAX_TIMEOUT_MS = 3_600_000
"""Maximum value of any timeout option (one hour)."""


class HotStuffOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the HotStuff engine, shared by all members of an epoch.

    Raises:
        ValueError: A value is out of range.
    """

    scheme: ClassVar[CertificateScheme] = ED25519
    """The scheme that builds and validates QCs. Engine variants override it in a subclass."""

    rules: Literal["jolteon", "three_chain"] = "jolteon"
    """Voting and commit rules: Jolteon's two-chain rules (FC'22) or HotStuff's three-chain rules (PODC'19)."""
    leaders: Literal["reputation", "round_robin"] = "reputation"
    """Leader election policy: round-robin among all members, or by reputation among recent voters.

    In both modes, a member that is down rarely costs a full timeout. Election by reputation skips such a member.
    """
    batches_per_block: int = 64
    """Maximum number of batches per block."""
    view_timeout_ms: int = 1_000
    """How long a member waits for a round to end before it sends a TIMEOUT."""
    timeout_cap_factor: int = 8
    """Maximum timeout, as a multiple of `view_timeout_ms`. The timeout grows by 50% with each failed round."""
    retransmit_ms: int | None = None
    """Delay before a message is retransmitted. Defaults to a quarter of the timeout."""
    relay_delay_ms: int | None = None
    """Delay before a pending batch is forwarded to the leader. Defaults to a quarter of the timeout."""
    window_factor: int = 2
    """Length of the window above the newest stable checkpoint, in checkpoint intervals."""

    def __post_init__(self) -> None:
        ranges = {
            "batches_per_block": (self.batches_per_block, 1, 64),
            "view_timeout_ms": (self.view_timeout_ms, 4, MAX_TIMEOUT_MS),
            "timeout_cap_factor": (self.timeout_cap_factor, 1, 8),
            "retransmit_ms": (self.retransmit_delay_ms, 1, MAX_TIMEOUT_MS),
            "relay_delay_ms": (self.relay_after_ms, 0, MAX_TIMEOUT_MS),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")

    @property
    def chain_length(self) -> int:
        """Return the number of certified blocks in consecutive rounds that a commit requires."""
        return 2 if self.rules == "jolteon" else 3

    @property
    def longest_timeout_ms(self) -> int:
        """Return the maximum round timeout, excluding the extra backoff for a long uncommitted branch."""
        return self.view_timeout_ms * self.timeout_cap_factor

    @property
    def retransmit_delay_ms(self) -> int:
        """Return the retransmission delay, in milliseconds."""
        return self.view_timeout_ms // 4 if self.retransmit_ms is None else self.retransmit_ms

    @property
    def relay_after_ms(self) -> int:
        """Return how long a batch waits before it is forwarded to the leader."""
        return self.view_timeout_ms // 4 if self.relay_delay_ms is None else self.relay_delay_ms
