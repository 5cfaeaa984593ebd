"""Configuration options for the PBFT engine."""

import msgspec

from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS

MAX_RETRANSMIT_MS = 3_600_000
"""Maximum retransmission delay (one hour)."""


class PbftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the PBFT engine, shared by all members of an epoch.

    Raises:
        ValueError: A value is out of range.
    """

    retransmit_ms: int = 250
    """How long a replica waits for a reply before it sends a message again."""
    # The checkpoint after the low water mark takes one interval. The primary may be a whole depth beyond that
    # checkpoint, and goes on proposing while the checkpoint's votes travel. Two intervals would make it pause.
    window_factor: int = 3
    """Window length L, in checkpoint intervals. L is reduced if a VIEW-CHANGE would not fit in one message."""

    def __post_init__(self) -> None:
        ranges = {
            "retransmit_ms": (self.retransmit_ms, 1, MAX_RETRANSMIT_MS),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")
