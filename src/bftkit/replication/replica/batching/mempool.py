"""The mempool: client requests, from their arrival until their batch is handed over for execution.

A batch is full when it reaches the maximum cost, or would take too long to execute (decision 0041). `BatchPacer`
decides when a smaller batch closes. Clients are served round-robin, so a faulty client cannot fill the mempool.
"""

import sys
from collections.abc import Callable, Sequence
from hashlib import sha256
from operator import attrgetter

from msgspec.structs import replace

from bftkit.app.execution.requests import OVERLOADED, Reason, RefusalCode
from bftkit.core.batch import BatchRef, cost_us, full_us
from bftkit.core.fair_share import authority_of
from bftkit.core.limits import excess
from bftkit.replication.replica.batching.client_queue import RequestQueue
from bftkit.replication.replica.batching.pacing import BatchPacer
from bftkit.replication.replica.inputs import Submission
from bftkit.replication.replica.settings import ReplicaSettings

_ARRAY_HEADER_BYTES = 5
"""Maximum size of the msgpack array header that precedes the requests in a batch."""

MIN_FULL_COMMANDS = 512
"""Minimum command capacity of a batch, however slow execution is.

Each batch costs every member a message and a log record.
"""

MAX_BATCH_GROWTH = 8
"""Maximum batch size under load, as a multiple of `Executed.quick_commands`.

The size is limited because a large batch delays every client.
"""

MAX_REPEATS = 8
"""Maximum number of retransmission tokens stored per request.

Each token is refused if the request is evicted.
"""

_is_read = attrgetter("is_read")


def _shuffle_parties(reads: list[Submission]) -> None:
    """Give each authority, and each of its clients, an equal chance to come first in a batch of reads.

    The first read can exhaust the batch's budget, so in order of arrival a busy client would starve all others. The
    order depends on all nonces, which no single client knows.
    """
    seed = sha256(b"".join(each.key for each in reads)).digest()
    reads.sort(key=lambda each: [sha256(seed + name).digest() for name in (authority_of(each.client), each.client)])


class Mempool:
    """Holds unbatched requests, and the requests in this member's in-flight batches."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        self.unbatched: RequestQueue = RequestQueue()
        """The requests that are not in a batch yet."""
        self._known_keys: dict[bytes, tuple[int, ...]] = {}
        """Requests in progress by key, each with the tokens of its retransmissions."""
        self._in_flight: dict[bytes, tuple[BatchRef, list[Submission], int]] = {}
        """This member's in-flight batches with their requests and closing times, by digest, oldest first."""
        self._bytes_in_flight = self._commands_in_flight = 0
        self.batched_requests: int = 0
        """Number of requests in this member's in-flight batches."""
        self._pacer = BatchPacer()
        self._quick_commands = self._most_commands = sys.maxsize
        self.evicted: list[int] = []
        """Tokens of evicted requests.

        The caller must refuse them and clear the list.
        """

    def has_room_for(self, client: bytes, key: bytes, size: int) -> bool:
        """Return whether a request of `size` bytes would be admitted or is already in progress."""
        if self.unbatched.size + size <= self._settings.tuning.collect_bytes or key in self._known_keys:
            return True
        return not self.unbatched.is_heaviest(client, size)

    def holds_requests_of(self, client: bytes) -> bool:
        """Return whether a client has requests that are waiting for a batch."""
        return self.unbatched.has_client(client)

    def admit(self, now: int, submission: Submission) -> Reason | None:
        """Add a client request to the mempool.

        Returns:
            The reason for refusing the request, or None if it was accepted. Retransmissions are always accepted.
        """
        # Retransmissions come before the limits: the request is in the mempool already, so another copy needs no room.
        repeats = self._known_keys.get(submission.key)
        if repeats is not None:
            if len(repeats) < MAX_REPEATS:
                self._known_keys[submission.key] = (*repeats, submission.token)
            return None
        if not self._fits(1, submission.count, len(submission.data)):
            return self._length_problem(submission)
        size, max_bytes = len(submission.data), self._settings.tuning.collect_bytes
        for displaced in self.unbatched.evict_for(submission.client, size, max_bytes):
            self.evicted += self._forget_request(displaced)
        if self.unbatched.size + size > max_bytes:
            return OVERLOADED
        self._known_keys[submission.key] = ()
        self._pacer.on_request(now, submission.session, is_first=not self.unbatched.count)
        self.unbatched.append(submission)
        return None

    def _length_problem(self, submission: Submission) -> Reason:
        """Return the refusal reason for a request that is too large for a batch."""
        limits, size = self._settings.limits, len(submission.data) + _ARRAY_HEADER_BYTES
        return Reason(
            RefusalCode.TOO_LONG, excess("a batch containing only this request", size, limits, "max_batch_bytes")
        )

    def _fits(self, requests: int, commands: int, size: int) -> bool:
        """Return whether the given numbers of requests, commands and bytes fit in one batch."""
        max_bytes, size = self._settings.limits.max_batch_bytes, size + _ARRAY_HEADER_BYTES
        return size <= max_bytes and cost_us(requests, commands, size) <= full_us(max_bytes)

    def adapt_to_execution(self, quick_commands: int | None) -> None:
        """Adapt the batch size limits to the measured execution speed (see `Executed.quick_commands`)."""
        quick = sys.maxsize if quick_commands is None else quick_commands
        self._quick_commands = max(MIN_FULL_COMMANDS, quick)
        self._most_commands = max(MIN_FULL_COMMANDS, MAX_BATCH_GROWTH * quick)

    def closes_at(self, most_bytes: int) -> int | None:
        """Return the time from which the next batch may close.

        Return None if the batch must wait for a decision, because all batches in flight are limited to `most_bytes`.
        """
        waiting = self.unbatched
        size = len(waiting.first().data)
        if self._in_flight and self._bytes_in_flight + size > most_bytes:
            return None
        due = self._pacer.closes_at(waiting.count, self.batched_requests, self._settings.limits.open_batches)
        if not due or waiting.commands >= max(self._quick_commands, self._share()):
            return 0
        return due if self._fits(waiting.count + 1, waiting.commands, waiting.size + size) else 0

    def _share(self) -> int:
        """Return the number of commands per batch that the current load requires, even if execution is slow."""
        # On high-latency links, batches must grow with the load, so that about one batch queues behind those in flight.
        load = self.unbatched.commands + self._commands_in_flight
        return min(load // (self._settings.limits.open_batches + 1), self._most_commands)

    def close_batch(self, now: int, most_bytes: int, make: Callable[[list[bytes], int, bool], BatchRef]) -> None:
        """Dequeue the next requests and build a batch by calling `make(requests, command_count, are_reads)`.

        A batch contains either only reads or no reads, depending on its first request. If that request alone exceeds
        `most_bytes`, the batch is empty; deciding the empty batch adds to the log budget until the request fits.
        """
        waiting, room, share = self.unbatched, most_bytes - self._bytes_in_flight, self._share()
        chosen: list[Submission] = []
        count = size = weight = 0
        # Stop at the first request that does not fit. If shorter ones could overtake it, a long request might wait for
        # ever.
        while waiting.count:
            following = waiting.first()
            commands, length = count + following.count, size + len(following.data)
            weight += following.weight
            is_slow = count >= share and commands > self._quick_commands
            if length > room or (chosen and (is_slow or not self._fits(weight, commands, length))):
                break
            chosen.append(waiting.popleft())
            count, size = commands, length
        are_reads = bool(chosen) and chosen[0].is_read
        if any(map(_is_read, chosen)):
            for other in reversed([each for each in chosen if each.is_read != are_reads]):
                waiting.appendleft(other)
                count -= other.count
            chosen = [each for each in chosen if each.is_read == are_reads]
            if are_reads:
                _shuffle_parties(chosen)
        ref = make([submission.data for submission in chosen], count, are_reads)
        self._in_flight[ref.digest] = ref, chosen, now
        self._pacer.on_closed(now)
        self.batched_requests += len(chosen)
        self._bytes_in_flight += ref.size
        self._commands_in_flight += count

    def on_executing(self, now: int, refs: Sequence[BatchRef]) -> None:
        """Stop tracking the requests in batches that are being executed.

        Later retransmissions are batched again.
        """
        load = self.unbatched.count + self.batched_requests
        for ref in refs:
            if ref.digest in self._in_flight:
                _, requests, closed_at = self._in_flight[ref.digest]
                self._pacer.on_decided(now, closed_at, load, {each.session for each in requests})
                for submission in self._pop_in_flight(ref):
                    del self._known_keys[submission.key]

    def take_back(self, is_lost: Callable[[BatchRef], bool]) -> None:
        """Requeue, at the front, the requests from in-flight batches for which `is_lost` returns True."""
        for ref in [ref for ref, _, _ in self._in_flight.values() if is_lost(ref)]:
            for submission in self._pop_in_flight(ref):
                # Drop the tokens so that the request is never refused: an installed snapshot may already include its
                # effect.
                self._known_keys[submission.key] = ()
                self.unbatched.put_back(replace(submission, token=0))

    def _pop_in_flight(self, ref: BatchRef) -> list[Submission]:
        self._bytes_in_flight -= ref.size
        self._commands_in_flight -= ref.count
        _, requests, _ = self._in_flight.pop(ref.digest)
        self.batched_requests -= len(requests)
        return requests

    def drain(self) -> list[int]:
        """Remove all unbatched requests and return their tokens."""
        waiting = [token for submission in self.unbatched for token in self._forget_request(submission)]
        self.unbatched.clear()
        return waiting

    def _forget_request(self, submission: Submission) -> tuple[int, ...]:
        """Stop tracking an unbatched request and return its tokens."""
        return submission.token, *self._known_keys.pop(submission.key)

    def enter(self, settings: ReplicaSettings) -> None:
        """Apply the settings of a later epoch."""
        self._settings = settings

    @property
    def is_read_next(self) -> bool:
        """Return whether the next batch would contain reads.

        At least one request must be queued.
        """
        return self.unbatched.first().is_read

    @property
    def in_flight(self) -> int:
        """Return the number of in-flight batches that this member has created since it started."""
        return len(self._in_flight)

    @property
    def waiting_bytes(self) -> int:
        """Return the total size of the unbatched requests, in bytes."""
        return self.unbatched.size

    @property
    def known_requests(self) -> int:
        """Return the number of requests that are queued or in this member's in-flight batches."""
        return len(self._known_keys)

    @property
    def waiting_commands(self) -> int:
        """Return the number of commands that are not in a batch yet."""
        return self.unbatched.commands

    @property
    def known_commands(self) -> int:
        """Return the number of commands that are queued or in this member's in-flight batches."""
        return self.unbatched.commands + self._commands_in_flight
