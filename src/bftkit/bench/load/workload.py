"""The load generator's commands, designed so that losses and duplicates can be detected afterwards.

Each command belongs to a *stream*, which has one envelope in flight at a time. A stream always sends the same commands,
each with a unique key. `Tally` counts executions per key, so every count must equal the number of the stream's
acknowledged envelopes: a lower count indicates a loss, and a higher count a duplicate. Because the generator knows all
counts, it can also compute the expected state root.
"""

from collections.abc import Sequence

from bftkit.bench.load.tally import Tally
from bftkit.errors import ConfigurationError

SHORTEST_PAYLOAD = 32
"""The minimum command size in bytes.

With smaller commands, a batch that is sized for one request could hold two requests.
"""
LONGEST_PAYLOAD = 60_000


class Stream:
    """A sequence of envelopes, each of which is submitted after the previous envelope is acknowledged."""

    __slots__ = ("commands", "executed", "keys", "number")

    def __init__(self, number: int, payload_bytes: int, envelope_commands: int) -> None:
        self.number: int = number
        self.executed: int = 0
        """Number of acknowledged envelopes."""
        self.keys: list[bytes] = [
            number.to_bytes(4, "big") + index.to_bytes(4, "big") for index in range(envelope_commands)
        ]
        """The unique key of each command in the stream's envelope."""
        self.commands: list[bytes] = [key.ljust(payload_bytes, b".") for key in self.keys]
        """The commands that the stream sends in every envelope."""


def make_streams(count: int, payload_bytes: int, envelope_commands: int) -> list[Stream]:
    """Create `count` streams.

    Raises:
        ConfigurationError: The payload size is out of range.
    """
    if not SHORTEST_PAYLOAD <= payload_bytes <= LONGEST_PAYLOAD:
        raise ConfigurationError(f"payload must be {SHORTEST_PAYLOAD} to {LONGEST_PAYLOAD} bytes, not {payload_bytes}")
    return [Stream(number, payload_bytes, envelope_commands) for number in range(count)]


def expected_root(streams: Sequence[Stream]) -> bytes:
    """Return the state root after every acknowledged envelope was executed exactly once."""
    expected = Tally()
    expected.counts = {key: stream.executed for stream in streams if stream.executed for key in stream.keys}
    return expected.state_root()
