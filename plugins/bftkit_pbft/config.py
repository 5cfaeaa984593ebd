"""Configuration options for the PBFT engine."""

import msgspec

from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS

MAX_TIMEOUT_MS = 3_600_000
"""Maximum value of any timeout option (one hour)."""


class PbftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the PBFT engine, shared by all members of an epoch.

    Raises:
        ValueError: A value is out of range.
    """

    in_flight: int = 8
    """Maximum number of undecided proposals that the primary may have in flight."""
    batches_per_proposal: int = 16
    """Maximum number of batches per proposal."""
    view_timeout_ms: int = 1_000
    """How long a backup waits for progress before suspecting the primary."""
    timeout_cap_factor: int = 8
    """Maximum timeout, as a multiple of `view_timeout_ms`. The timeout doubles with each failed view."""
    retransmit_ms: int | None = None
    """Retransmission delay. Defaults to a quarter of the view timeout and must not exceed the view timeout."""
    relay_delay_ms: int | None = None
    """Delay before a pending batch is forwarded to the primary. Defaults to a quarter of the view timeout."""
    window_factor: int = 2
    """Window length L, in checkpoint intervals. L is reduced if a VIEW-CHANGE would not fit in one message."""

    def __post_init__(self) -> None:
        ranges = {
            "in_flight": (self.in_flight, 1, 1_024),
            "batches_per_proposal": (self.batches_per_proposal, 1, 64),
            "view_timeout_ms": (self.view_timeout_ms, 4, MAX_TIMEOUT_MS),
            "timeout_cap_factor": (self.timeout_cap_factor, 1, 8),
            "retransmit_ms": (self.retransmit_delay_ms, 1, MAX_TIMEOUT_MS),
            "relay_delay_ms": (self.relay_after_ms, 0, MAX_TIMEOUT_MS),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")
        if self.retransmit_delay_ms > self.view_timeout_ms:
            # A suspicion expires after one view timeout. With slower retransmission, f + 1 suspicions might never
            # overlap.
            raise ValueError(
                f"retransmit_ms ({self.retransmit_ms}) must not exceed view_timeout_ms ({self.view_timeout_ms})"
            )

    @property
    def retransmit_delay_ms(self) -> int:
        """Return the retransmission delay, in milliseconds."""
        return self.view_timeout_ms // 4 if self.retransmit_ms is None else self.retransmit_ms

    @property
    def relay_after_ms(self) -> int:
        """Return how long a batch waits before it is forwarded to the primary."""
        return self.view_timeout_ms // 4 if self.relay_delay_ms is None else self.relay_delay_ms
