"""Configuration options for the Raft engine."""

import msgspec

MAX_TIMEOUT_MS = 3_600_000
"""Maximum value of any timeout option (one hour)."""

HEARTBEATS_PER_TIMEOUT = 10
"""Minimum number of heartbeats per election timeout (Raft §3.9: broadcast time << election timeout)."""


class RaftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the Raft engine, shared by all members of an epoch.

    Attributes:
        election_timeout_ms: Election timeout T. A member starts an election after T to 2 T without a message from the
            leader.

            T must exceed a round trip plus the time between the members' starts of an epoch.
        heartbeat_ms: Interval between heartbeats; at most a tenth of the election timeout.

    Raises:
        ValueError: A value is out of range.
    """

    election_timeout_ms: int = 1_000
    heartbeat_ms: int = 100

    def __post_init__(self) -> None:
        ranges = {
            "election_timeout_ms": (self.election_timeout_ms, HEARTBEATS_PER_TIMEOUT, MAX_TIMEOUT_MS),
            "heartbeat_ms": (self.heartbeat_ms, 1, self.election_timeout_ms // HEARTBEATS_PER_TIMEOUT),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")
