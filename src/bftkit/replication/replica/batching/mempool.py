"""The mempool: client requests, from their arrival until their batch is handed over for execution.

Batch size adapts to the load. While few own batches are in flight, a new one is closed at once, however small; beyond
that, requests are collected until a batch is full. It is full at the highest price of a batch, or when executing it
would keep clients waiting for long (decision 0041). Clients take turns, so a faulty one cannot fill the mempool.
"""

import sys
from collections.abc import Callable, Sequence
from operator import attrgetter

from msgspec.structs import replace

from bftkit.app.execution.requests import OVERLOADED, Reason
from bftkit.core.batch import BatchRef, full_us, price_us
from bftkit.replication.replica.batching.client_queue import RequestQueue
from bftkit.replication.replica.inputs import Submission
from bftkit.replication.replica.settings import ReplicaSettings

_ARRAY_HEADER_BYTES = 5
"""Longest msgpack header of the array of requests in a batch."""

MIN_FULL_COMMANDS = 512
"""However slow execution is, a batch has room for so many commands: each batch costs all members a message and a
record."""

LONGEST_QUICK_TIMES = 8
"""However many commands wait, a batch holds at most so many times those that are executed quickly: the callers of all
members wait behind it."""

MAX_REPEATS = 8
"""Retransmissions of one request whose tokens are stored, to refuse each of them if the request is evicted."""

_is_read = attrgetter("is_read")


class Mempool:
    """Requests that are in no batch yet, and those in this member's batches in flight."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        self._collecting = RequestQueue()
        self._known_keys: dict[bytes, tuple[int, ...]] = {}
        """Requests in progress by key, each with the tokens of its retransmissions."""
        self._in_flight: dict[bytes, tuple[BatchRef, list[Submission]]] = {}
        """The own batches with their requests, by digest, oldest first."""
        self._bytes_in_flight = self._commands_in_flight = 0
        self._quick_commands = self._most_commands = sys.maxsize
        self._revoked: list[bytes] = []
        self.evicted: list[int] = []
        """Tokens of requests that were evicted for those of others; the caller refuses them and empties this."""

    def has_room_for(self, client: bytes, key: bytes, size: int) -> bool:
        """Return whether a request of this length would be admitted, or is in progress already."""
        if self._collecting.size + size <= self._settings.tuning.collect_bytes or key in self._known_keys:
            return True
        return not self._collecting.is_heaviest(client, size)

    def admit(self, submission: Submission) -> Reason | None:
        """Add a request; return the reason if it is rejected. Retransmissions of one in progress are accepted."""
        # Retransmissions come before the limits: the request is in the mempool already, so another copy needs no room.
        repeats = self._known_keys.get(submission.key)
        if repeats is not None:
            if len(repeats) < MAX_REPEATS:
                self._known_keys[submission.key] = (*repeats, submission.token)
            return None
        if not self._fits(1, submission.count, len(submission.data)):
            return self._length_problem(submission)
        size, max_bytes = len(submission.data), self._settings.tuning.collect_bytes
        for displaced in self._collecting.evict_for(submission.client, size, max_bytes):
            self.evicted += self._forget_request(displaced)
        if self._collecting.size + size > max_bytes:
            return OVERLOADED
        self._known_keys[submission.key] = ()
        self._collecting.append(submission)
        return None

    def _length_problem(self, submission: Submission) -> Reason:
        """Return why no batch can hold a request."""
        limits, size = self._settings.limits, len(submission.data) + _ARRAY_HEADER_BYTES
        return Reason.too_long("a batch of this request alone", size, limits, "max_batch_bytes")

    def _fits(self, requests: int, commands: int, size: int) -> bool:
        """Return whether one batch can hold requests of `size` bytes."""
        max_bytes, size = self._settings.limits.max_batch_bytes, size + _ARRAY_HEADER_BYTES
        return size <= max_bytes and price_us(requests, commands, size) <= full_us(max_bytes)

    def adapt_to_execution(self, quick_commands: int | None) -> None:
        """Limit the next batches to the commands that are executed in a short time; None if that is unknown."""
        quick = sys.maxsize if quick_commands is None else quick_commands
        self._quick_commands = max(MIN_FULL_COMMANDS, quick)
        self._most_commands = max(MIN_FULL_COMMANDS, LONGEST_QUICK_TIMES * quick)

    def is_batch_due(self, most_bytes: int) -> bool:
        """Return whether the waiting requests should make a batch, where those in flight may have `most_bytes`."""
        waiting, in_flight = self._collecting, len(self._in_flight)
        if in_flight and self._bytes_in_flight + len(waiting.first().data) > most_bytes:
            return False
        # Beyond `batches_in_flight`, small batches only cost messages: wait until this one is full.
        return (
            in_flight < self._settings.tuning.batches_in_flight
            or waiting.commands >= max(self._quick_commands, self._share())
            or not self._fits(waiting.count + 1, waiting.commands, waiting.size + len(waiting.first().data))
        )

    def _share(self) -> int:
        """Return the commands that a batch should have even if they are not executed quickly."""
        # Over long links, batches must grow with the load, so that about one waits behind those in flight.
        load = self._collecting.commands + self._commands_in_flight
        return min(load // (self._settings.limits.open_batches + 1), self._most_commands)

    def close_batch(self, most_bytes: int, make: Callable[[list[bytes], int, bool], BatchRef]) -> None:
        """Have `make` build a batch from the next requests, their number of commands, and whether they are reads.

        Of the requests that would fit, those of the first one's kind are taken: reads, or all others.
        If the next request alone is longer than `most_bytes`, the batch is empty: its position earns the room for it.
        """
        waiting, room, share = self._collecting, most_bytes - self._bytes_in_flight, self._share()
        chosen: list[Submission] = []
        count = size = 0
        # Stop at the first request that does not fit. If shorter ones could overtake it, a long request might wait for
        # ever.
        while waiting.count:
            following = waiting.first()
            commands, length = count + following.count, size + len(following.data)
            is_slow = count >= share and commands > self._quick_commands
            if length > room or (chosen and (is_slow or not self._fits(len(chosen) + 1, commands, length))):
                break
            chosen.append(waiting.popleft())
            count, size = commands, length
        are_reads = bool(chosen) and chosen[0].is_read
        if any(map(_is_read, chosen)):
            for other in reversed([each for each in chosen if each.is_read != are_reads]):
                waiting.appendleft(other)
                count -= other.count
            chosen = [each for each in chosen if each.is_read == are_reads]
        ref = make([submission.data for submission in chosen], count, are_reads)
        self._in_flight[ref.digest] = ref, chosen
        self._bytes_in_flight += ref.size
        self._commands_in_flight += count

    def on_executing(self, refs: Sequence[BatchRef]) -> None:
        """Forget the requests of batches that are certain to be executed. A repetition then gets into another batch."""
        for ref in refs:
            if ref.digest in self._in_flight:
                for submission in self._land(ref):
                    del self._known_keys[submission.key]

    def take_back(self, is_lost: Callable[[BatchRef], bool]) -> None:
        """Let the requests of own batches that will not be executed here wait again, before all others."""
        for ref in [ref for ref, _ in self._in_flight.values() if is_lost(ref)]:
            for submission in self._land(ref):
                # Without its tokens it is never refused: it may have been executed, below a snapshot.
                self._known_keys[submission.key] = ()
                self._collecting.put_back(replace(submission, token=0))

    def _land(self, ref: BatchRef) -> list[Submission]:
        self._bytes_in_flight -= ref.size
        self._commands_in_flight -= ref.count
        return self._in_flight.pop(ref.digest)[1]

    def drain(self) -> list[int]:
        """Remove the requests that are in no batch yet; return their tokens."""
        waiting = [token for submission in self._collecting for token in self._forget_request(submission)]
        self._collecting.clear()
        return waiting

    def _forget_request(self, submission: Submission) -> tuple[int, ...]:
        """Forget a request that is in no batch; return its tokens."""
        return submission.token, *self._known_keys.pop(submission.key)

    def enter(self, settings: ReplicaSettings) -> None:
        """Apply the settings of a later epoch."""
        before, self._settings = self._settings.epoch, settings
        self._revoked = settings.genesis.config.revoked_after(before)

    def drop_revoked(self) -> list[int]:
        """Remove the waiting requests of the clients that were revoked since the previous epoch; return their tokens.

        Their sessions have ended, and a request that was accepted before could open another one.
        """
        dropped = [submission for name in self._revoked for submission in self._collecting.remove_client(name)]
        return [token for submission in dropped for token in self._forget_request(submission)]

    @property
    def is_read_next(self) -> bool:
        """Return whether the next batch would hold reads; a request must be waiting."""
        return self._collecting.first().is_read

    @property
    def in_flight(self) -> int:
        """Return the number of own batches in flight that were made since the start."""
        return len(self._in_flight)

    @property
    def waiting_bytes(self) -> int:
        """Return the length of the requests that are not in a batch yet."""
        return self._collecting.size

    @property
    def waiting_requests(self) -> int:
        """Return the number of requests that are not in a batch yet."""
        return self._collecting.count

    @property
    def batched_requests(self) -> int:
        """Return the number of requests in the own batches in flight."""
        return sum(len(requests) for _, requests in self._in_flight.values())

    @property
    def known_requests(self) -> int:
        """Return the number of requests in progress."""
        return len(self._known_keys)

    @property
    def waiting_commands(self) -> int:
        """Return the number of commands that are not in a batch yet."""
        return self._collecting.commands

    @property
    def known_commands(self) -> int:
        """Return the number of commands in progress: those that wait, and those in the own batches in flight."""
        return self._collecting.commands + self._commands_in_flight
