"""The numbers of batches that decisions have used: a function of the log, and a part of every checkpoint.

The first decided reference with a number uses it, and every later one is void. Safety rests on this rule alone; those
in `bftkit.replication.replica.batching.tracks` only delay batches.
"""

from collections import defaultdict
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import BatchRef
from bftkit.core.bounds import MAX_PAYLOAD_BYTES, Number
from bftkit.core.ids import ReplicaIndex, canonical

_Numbers = Annotated[list[tuple[ReplicaIndex, Number]], Meta(max_length=MAX_PAYLOAD_BYTES)]
_decoder = msgspec.msgpack.Decoder(tuple[_Numbers, _Numbers])


class UsedNumbers:
    """The used numbers of all origins in one epoch, like the replay window of IPsec (RFC 4303 §3.4.3)."""

    __slots__ = ("_above", "low")

    def __init__(self, encoded: bytes = b"") -> None:
        """`encoded` is from `encode`, by way of a certified checkpoint."""
        low, above = _decoder.decode(encoded) if encoded else ([], [])
        self.low: defaultdict[ReplicaIndex, int] = defaultdict(int, low)
        """For each origin, the number up to which all are used."""
        self._above = set(above)
        """Origin and number of the other used ones."""

    def __contains__(self, ref: BatchRef) -> bool:
        return self.is_used(ref.origin, ref.number)

    def is_used(self, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a number of an origin is used."""
        return number <= self.low[origin] or (origin, number) in self._above

    def use(self, ref: BatchRef) -> bool:
        """Use the number of a decided reference; return False if the reference is void."""
        origin, above, low = ref.origin, self._above, self.low[ref.origin]
        if ref.number <= low or (origin, ref.number) in above:
            return False
        above.add((origin, ref.number))
        while (origin, low + 1) in above:
            low += 1
            above.remove((origin, low))
        self.low[origin] = low
        return True

    def encode(self) -> bytes:
        """Return the same bytes at every replica that has the same log."""
        return canonical((sorted(track for track in self.low.items() if track[1]), sorted(self._above)))
