"""A Byzantine behaviour that reports false times and omits, replays or forges clock readings."""

from collections.abc import Callable
from random import Random
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody, SignedReading, decode_header, make_batch, reading_statement
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import statement_bytes
from bftkit.replication.replica.messages import ClockReading
from bftkit.testing.byzantine.tampering import Outgoing

FALSE_TIMES = "false times"
"""Name of the `FalseTimes` behaviour."""

LIE_MS = 86_400_000
"""Offset between a false clock reading and the member's actual clock."""

_requests = msgspec.msgpack.Decoder(list[msgspec.Raw])


class FalseTimes:
    """Falsifies the clock readings in a Byzantine member's messages and batches."""

    def __init__(
        self, own: ReplicaIndex, random: Random, signer: Callable[[], tuple[bytes, Callable[[bytes], bytes]]]
    ) -> None:
        """Create the behaviour.

        `signer` returns the domain and the signing function of the current epoch.
        """
        self._own = own
        self._random = random
        self._signer = signer
        self._oldest: tuple[SignedReading, ...] = ()
        self._bodies: dict[bytes, BatchBody] = {}
        """The altered version of each of this member's batches, by digest."""

    def __call__(self, to: ReplicaIndex, message: Any) -> Outgoing:
        """Return the messages to send instead of `message`."""
        if isinstance(message, ClockReading):
            lie = self._signed(message.time_ms + self._random.choice((-LIE_MS, LIE_MS)))
            return [(to, ClockReading(lie.time_ms, message.asks, lie.signature))]
        if isinstance(message, BatchBody) and message.ref.origin == self._own and message.ref.time_ms:
            if message.ref.digest not in self._bodies:
                body = self._bodies[message.ref.digest] = self._with_other_readings(message)
                self._bodies[body.ref.digest] = body
            return [(to, self._bodies[message.ref.digest])]
        return [(to, message)]

    def _signed(self, time_ms: int) -> SignedReading:
        domain, sign = self._signer()
        return SignedReading(self._own, time_ms, sign(statement_bytes(domain, reading_statement(time_ms))))

    def _with_other_readings(self, body: BatchBody) -> BatchBody:
        ref, true = body.ref, decode_header(body.header).readings
        self._oldest = self._oldest or true
        lie = self._signed(ref.time_ms + LIE_MS)
        forged = tuple(msgspec.structs.replace(reading, time_ms=lie.time_ms) for reading in true)
        readings = self._random.choice(((), self._oldest, forged, (lie,), (lie,) * len(true)))
        return make_batch(
            ref.epoch,
            ref.origin,
            [bytes(request) for request in _requests.decode(body.blob)],
            ref.count,
            control=ref.control,
            number=ref.number,
            readings=readings,
            signer=self._signer(),
        )
