"""The limits of member n0, with a clock that the test moves."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

from bftkit.core.batch import BatchBody, make_batch
from bftkit.member.limits.contention import AVERAGED_MS, BUSY_BYTES, SAMPLE_MS, Backlog
from bftkit.member.limits.rate_limiter import RateLimiter
from bftkit.replica.batching.body_index import BodyIndex
from bftkit.replica.message_cost import BATCH_US, REQUEST_US, SIGNATURE_US, STORED_BYTES_PER_US
from bftkit.wire.auth import SignatureVerifier
from tests.member.parts import settings_with
from tests.node.parts import Hands


class Clock(Hands):
    """A clock that advances while a member waits."""

    def sleep(self, ms: int) -> None:
        self.now += ms


class Limited:
    """A rate limiter, and what it sees of its node. At first, long batches of n0 and n2 have waited for a while."""

    def __init__(self, clock: Clock | None = None, engine: str = "pbft") -> None:
        self.clock = clock or Clock()
        self.settings = settings_with(engine)
        self.bodies = BodyIndex(0, 4)
        self.verifier = SignatureVerifier()
        self.lengths = [BUSY_BYTES, 0, BUSY_BYTES, 0]
        """For each member, the length of its one batch that waits to be ordered; 0 if none does."""
        self.unowned = 0
        """Number of further waiting batches."""
        self.execution_lags = False
        self.limits = RateLimiter(self.clock, lambda: self.settings, self.bodies, self._backlog, self.verifier)
        self.batches = self.limits.batches
        self.contention = self.limits._contention
        self._numbers: Iterator[int] = count()
        self.settle()

    def _backlog(self) -> Backlog:
        batches = [int(length > 0) for length in self.lengths]
        return Backlog(batches, self.lengths, sum(batches) + self.unowned, self.execution_lags)

    def settle(self, ms: int = 4 * AVERAGED_MS) -> None:
        """Let the present backlog last; by default for so long that the earlier ones are forgotten."""
        for _ in range(ms // SAMPLE_MS):
            self.clock.now += SAMPLE_MS
            self.contention.is_alone("n0")

    def batch(self, origin: int, us: int = 5_000) -> BatchBody:
        """Return a new batch with this price."""
        length = (us - BATCH_US - REQUEST_US - SIGNATURE_US) * STORED_BYTES_PER_US
        return make_batch(0, origin, [bytes(length - 1)], 1, number=next(self._numbers))

    def receive(self, sender: int, body: BatchBody) -> bool:
        """Return whether a batch is admitted; the replica stores it then."""
        is_admitted = self.batches.admit(f"n{sender}", body)
        if is_admitted:
            self.bodies.store(body, 0)
        return is_admitted

    def release(self) -> list[BatchBody]:
        """Return the batches that wait no longer; the replica stores them."""
        released = [body for _, body in self.batches.release()]
        for body in released:
            self.bodies.store(body, 0)
        return released
