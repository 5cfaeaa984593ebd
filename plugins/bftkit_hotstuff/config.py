"""The options of HotStuff."""

from typing import ClassVar, Literal

import msgspec

from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS
from bftkit_hotstuff.certificates import ED25519, CertificateScheme

MAX_TIMEOUT_MS = 3_600_000
"""No timeout is longer than an hour."""


class HotStuffOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What can be set. All members of an epoch share it. ValueError if a value is out of range."""

    scheme: ClassVar[CertificateScheme] = ED25519
    """How QCs are made and checked; the options type of a variant names another scheme."""

    rules: Literal["jolteon", "three_chain"] = "jolteon"
    """Rules for voting and committing: Jolteon's (FC'22, two chains), or HotStuff's (PODC'19, three chains)."""
    leaders: Literal["reputation", "round_robin"] = "reputation"
    """Whether all members lead in turn, or only those that voted for recently committed blocks.

    Either way, a member that is down rarely costs a whole timeout. By reputation, it never becomes leader.
    """
    batches_per_block: int = 64
    """Batches that one block orders at most."""
    view_timeout_ms: int = 1_000
    """How long a member waits for a round to end before it sends a TIMEOUT."""
    timeout_cap_factor: int = 8
    """The timeout grows by half with each round that fails in a row, up to this many times the base."""
    retransmit_ms: int | None = None
    """Delay before a message is sent again; a quarter of the timeout by default."""
    relay_delay_ms: int | None = None
    """How long a batch waits here before it is forwarded to the leader; a quarter of the timeout by default."""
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
                raise ValueError(f"{name} is {value}, not between {lowest} and {highest}")

    @property
    def chain_length(self) -> int:
        """Return how many certified blocks in consecutive rounds commit the lowest of them."""
        return 2 if self.rules == "jolteon" else 3

    @property
    def longest_timeout_ms(self) -> int:
        """Return the longest timeout of a round, before it doubles for blocks that wait for a commit."""
        return self.view_timeout_ms * self.timeout_cap_factor

    @property
    def retransmit_delay_ms(self) -> int:
        """Return the delay before a message is sent again."""
        return self.view_timeout_ms // 4 if self.retransmit_ms is None else self.retransmit_ms

    @property
    def relay_after_ms(self) -> int:
        """Return how long a batch waits before it is forwarded to the leader."""
        return self.view_timeout_ms // 4 if self.relay_delay_ms is None else self.relay_delay_ms
