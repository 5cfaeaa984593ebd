"""The commands of the load generator, chosen so that lost or repeated ones can be found afterwards.

Each command belongs to a *lane*, which has one envelope in flight at a time. All envelopes of a lane contain the same
commands, and each of these has a key of its own. `Tally` counts them, so each count must equal the number of envelopes
that the lane had executed: a smaller one shows a loss, a greater one a repetition. As the generator knows all counts,
it can also compute the expected state root.
"""

from collections.abc import Sequence

from bftkit.bench.load.tally import Tally
from bftkit.errors import ConfigurationError

SHORTEST_PAYLOAD = 32
"""With shorter commands, a batch for one request would have room for two."""
LONGEST_PAYLOAD = 60_000


class Lane:
    """A sequence of envelopes, each submitted after the reply to the one before."""

    __slots__ = ("commands", "executed", "keys", "number")

    def __init__(self, number: int, payload_bytes: int, envelope_commands: int) -> None:
        self.number: int = number
        self.executed: int = 0
        """Envelopes that got a reply."""
        self.keys: list[bytes] = [
            number.to_bytes(4, "big") + place.to_bytes(4, "big") for place in range(envelope_commands)
        ]
        """The key of each command."""
        self.commands: list[bytes] = [key.ljust(payload_bytes, b".") for key in self.keys]
        """The commands of each envelope."""


def make_lanes(count: int, payload_bytes: int, envelope_commands: int) -> list[Lane]:
    """Return new lanes; ConfigurationError if the payload is too short or too long for a command."""
    if not SHORTEST_PAYLOAD <= payload_bytes <= LONGEST_PAYLOAD:
        raise ConfigurationError(f"a payload has {SHORTEST_PAYLOAD} to {LONGEST_PAYLOAD} bytes, not {payload_bytes}")
    return [Lane(number, payload_bytes, envelope_commands) for number in range(count)]


def expected_root(lanes: Sequence[Lane]) -> bytes:
    """Return the state root after every acknowledged envelope was executed exactly once."""
    expected = Tally()
    expected.counts = {key: lane.executed for lane in lanes if lane.executed for key in lane.keys}
    return expected.state_root()
