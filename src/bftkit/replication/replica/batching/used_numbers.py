"""Track which batch numbers have been decided.

The set is derived from the log and included in every checkpoint.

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
    """The set of decided batch numbers for each origin in one epoch.

    The structure resembles the IPsec replay window (RFC 4303 §3.4.3).
    """

    __slots__ = ("_above", "low")

    def __init__(self, encoded: bytes = b"") -> None:
        """Restore the set from the output of `encode`, as stored in a certified checkpoint."""
        low, above = _decoder.decode(encoded) if encoded else ([], [])
        self.low: defaultdict[ReplicaIndex, int] = defaultdict(int, low)
        """Each origin's low watermark, up to which every batch number is used."""
        self._above = set(above)
        """The used (origin, number) pairs above the low watermarks."""

    def __contains__(self, ref: BatchRef) -> bool:
        return self.is_used(ref.origin, ref.number)

    def is_used(self, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a batch with this origin and number has been decided."""
        return number <= self.low[origin] or (origin, number) in self._above

    def use(self, ref: BatchRef) -> bool:
        """Mark a decided batch's sequence number as used.

        Returns:
            False if the number was already used, in which case the batch is void.
        """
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
        """Return a canonical encoding, which is identical on all replicas with the same log."""
        return canonical((sorted(track for track in self.low.items() if track[1]), sorted(self._above)))
