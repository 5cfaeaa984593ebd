"""The mempool: client requests that wait for a batch, and batches that wait for the engine to commit them.

Batch size adapts to the load. While few own batches are in flight, a new one is closed at once, however small; beyond
that, requests are collected until a batch is full. It is full at the group's limit of bytes, or when executing it would
keep clients waiting for long (decision 0041). Quotas per client and per member keep faulty ones from filling the
mempool.
"""

import sys
from collections.abc import Sequence

from bftkit.core.batch import BatchBody, BatchRef, make_batch
from bftkit.core.ids import ReplicaIndex
from bftkit.execution.requests import MAX_REQUESTS, OVERLOADED, Reason
from bftkit.replica.batching.client_queue import RequestQueue
from bftkit.replica.inputs import Submission
from bftkit.replica.settings import ReplicaSettings

_ARRAY_HEADER_BYTES = 5
"""Longest msgpack header of the array of requests in a batch."""

MIN_FULL_COMMANDS = 512
"""However slow execution is, a batch has room for so many commands: each batch costs all members a message and a
record."""

MAX_REPEATS = 8
"""Retransmissions of one request whose tokens are stored, to refuse each of them if the request is evicted."""


class Mempool:
    """Requests that are not in a batch yet, and batches that are not committed yet."""

    __slots__ = (
        "_bytes_in_flight",
        "_bytes_of_member",
        "_collecting",
        "_commands_in_flight",
        "_count_of_member",
        "_keys_of_batch",
        "_known_keys",
        "_own",
        "_quick_commands",
        "_rejected",
        "_settings",
        "_uncommitted",
        "evicted",
        "newest",
    )

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        self._own = settings.own
        self._collecting = RequestQueue()
        self._known_keys: dict[bytes, tuple[int, ...]] = {}
        """Requests in progress by key, each with the tokens of its retransmissions."""
        self._keys_of_batch: dict[bytes, tuple[bytes, ...]] = {}
        """Request keys of each own batch in flight."""
        self._bytes_in_flight = self._commands_in_flight = 0
        self._quick_commands = sys.maxsize
        self._uncommitted: dict[bytes, tuple[BatchRef, ReplicaIndex | None]] = {}
        """Batches held here, each with the member whose quota it counts against."""
        members = len(settings.membership)
        self._count_of_member = [0] * members
        self._bytes_of_member = [0] * members
        self._rejected = [False] * members
        """For each member, whether its last batch was rejected because of its quota; limits reports to one."""
        self.newest: bytes = b""
        """Digest of the last own batch."""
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
        if len(submission.data) + _ARRAY_HEADER_BYTES > self._settings.limits.max_batch_bytes:
            return Reason.invalid("the request is larger than a batch")
        size, max_bytes = len(submission.data), self._settings.tuning.collect_bytes
        for displaced in self._collecting.evict_for(submission.client, size, max_bytes):
            self.evicted += self._forget_request(displaced)
        if self._collecting.size + size > max_bytes:
            return OVERLOADED
        self._known_keys[submission.key] = ()
        self._collecting.append(submission)
        return None

    def fits_in_flight(self, most_bytes: int) -> bool:
        """Return whether the next request fits beside the own undecided batches; True if there is none of these."""
        if not self._keys_of_batch or not self._collecting.count:
            return True
        return self._bytes_in_flight + len(self._collecting.first().data) <= most_bytes

    def adapt_to_execution(self, quick_commands: int | None) -> None:
        """Limit the next batches to the commands that are executed in a short time; None if that is unknown."""
        self._quick_commands = sys.maxsize if quick_commands is None else max(MIN_FULL_COMMANDS, quick_commands)

    def close_batches(self, number: int, most: int, most_bytes: int = sys.maxsize) -> list[BatchBody]:
        """Make batches from the collected requests: at most `most`, and as many as may be in flight, with `most_bytes`.

        If the next request alone is longer than that, the batch is empty: its position earns the room for the request.

        `number` makes each batch unique. A request that is sent again after its commit must get into a different
        batch: the engine would not order the same one twice, and the client would never get a reply.
        """
        made: list[BatchBody] = []
        tuning = self._settings.tuning
        while self._collecting.count and len(made) < most and self.fits_in_flight(most_bytes):
            in_flight = len(self._keys_of_batch)
            if in_flight >= tuning.max_batches_in_flight:
                break
            # Over long links, batches must grow with the load, so that about one waits behind those in flight. While
            # execution lags, a member makes one batch at a time, which takes all of it.
            share = (self._collecting.commands + self._commands_in_flight) // (most + 1 if most > 1 else 1)
            # Beyond `batches_in_flight`, small batches only cost messages: wait until this one is full.
            if in_flight >= tuning.batches_in_flight and not self._fills_a_batch(share):
                break
            made.append(self._make_batch(number + len(made), most_bytes - self._bytes_in_flight, share))
        return made

    def _fills_a_batch(self, share: int) -> bool:
        waiting = self._collecting
        is_long = waiting.size + len(waiting.first().data) > self._settings.limits.max_batch_bytes
        return is_long or waiting.commands >= max(self._quick_commands, share)

    def _make_batch(self, number: int, most_bytes: int, share: int) -> BatchBody:
        """Make a batch of at most `most_bytes`; it has `share` commands even if they are not executed quickly."""
        room = min(self._settings.limits.max_batch_bytes - _ARRAY_HEADER_BYTES, most_bytes)
        chosen: list[Submission] = []
        count = 0
        # Stop at the first request that does not fit. If shorter ones could overtake it, a long request might wait for
        # ever.
        while self._collecting.count and len(self._collecting.first().data) <= room and len(chosen) < MAX_REQUESTS:
            if chosen and count >= share and count + self._collecting.first().count > self._quick_commands:
                break
            submission = self._collecting.popleft()
            room -= len(submission.data)
            count += submission.count
            chosen.append(submission)
        data = [submission.data for submission in chosen]
        body = make_batch(self._settings.epoch, self._own, data, count, number=number)
        self._keys_of_batch[body.ref.digest] = tuple(submission.key for submission in chosen)
        self._bytes_in_flight += body.ref.size
        self._commands_in_flight += count
        self.newest = body.ref.digest
        return body

    def drain(self) -> list[int]:
        """Remove the requests that are in no batch yet; return their tokens."""
        waiting = [token for submission in self._collecting for token in self._forget_request(submission)]
        self._collecting.clear()
        return waiting

    def _forget_request(self, submission: Submission) -> tuple[int, ...]:
        """Forget a request that is in no batch; return its tokens."""
        return submission.token, *self._known_keys.pop(submission.key)

    def has_room(self, member: ReplicaIndex, size: int) -> bool:
        """Return whether a member's quota allows one more batch of this size."""
        tuning = self._settings.tuning
        return (
            self._count_of_member[member] < tuning.origin_batches
            and self._bytes_of_member[member] + size <= tuning.origin_bytes
        )

    def note_verdict(self, member: ReplicaIndex, *, rejected: bool) -> bool:
        """Record whether a member's last batch was beyond its quota; return whether that was different before."""
        changed, self._rejected[member] = self._rejected[member] is not rejected, rejected
        return changed

    def add(self, ref: BatchRef, charged: ReplicaIndex | None) -> None:
        """Add an uncommitted batch whose body is here. It counts against the quota of the member that sent it.

        `charged` is None for a batch that a proposal names: the engine's window limits those.
        """
        if ref.digest in self._uncommitted:
            return
        self._uncommitted[ref.digest] = (ref, charged)
        self._charge(charged, 1, ref.size)

    def _charge(self, member: ReplicaIndex | None, batches: int, size: int) -> None:
        """Add to what counts against a member's quota."""
        if member is not None:
            self._count_of_member[member] += batches
            self._bytes_of_member[member] += size

    def is_pending(self, digest: bytes) -> bool:
        """Return whether a batch is here and uncommitted."""
        return digest in self._uncommitted

    def enter(self, settings: ReplicaSettings) -> None:
        """Apply the settings of the next epoch; requests and batches stay."""
        self._settings, self._own = settings, settings.own

    def renumber(self, places: Sequence[ReplicaIndex | None], members: int) -> None:
        """Move the quotas to the members' indices in the next epoch; batches of removed members count for none."""
        self._rejected = [False] * members
        self._count_of_member = [0] * members
        self._bytes_of_member = [0] * members
        for digest, (ref, charged) in list(self._uncommitted.items()):
            # The quotas were reset above, so charge each batch again, to the index that its member has in the next
            # epoch.
            place = None if charged is None else places[charged]
            self._uncommitted[digest] = (ref, place)
            self._charge(place, 1, ref.size)

    def committed(self, ref: BatchRef) -> None:
        """Remove a committed batch, and the requests in it."""
        # A batch that never waited here, such as one whose body is still missing, is charged to no member.
        known, charged = self._uncommitted.pop(ref.digest, (ref, None))
        self._charge(charged, -1, -known.size)
        if ref.digest in self._keys_of_batch:
            self._bytes_in_flight -= known.size
            self._commands_in_flight -= known.count
        for key in self._keys_of_batch.pop(ref.digest, ()):
            self._known_keys.pop(key, None)

    @property
    def uncommitted(self) -> tuple[BatchRef, ...]:
        """Return the uncommitted batches held here, oldest first."""
        return tuple(ref for ref, _ in self._uncommitted.values())

    def __len__(self) -> int:
        return len(self._uncommitted)

    @property
    def batches_by_member(self) -> tuple[int, ...]:
        """Return the number of uncommitted batches that count against each member."""
        return tuple(self._count_of_member)

    @property
    def bytes_by_member(self) -> tuple[int, ...]:
        """Return the length of those batches."""
        return tuple(self._bytes_of_member)

    @property
    def in_flight(self) -> int:
        """Return the number of own uncommitted batches made since the start."""
        return len(self._keys_of_batch)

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
        """Return the number of requests in own uncommitted batches made since the start."""
        return sum(map(len, self._keys_of_batch.values()))

    @property
    def known_requests(self) -> int:
        """Return the number of requests in progress."""
        return len(self._known_keys)

    @property
    def waiting_commands(self) -> int:
        """Return the number of commands that are not in a batch yet."""
        return self._collecting.commands

    @property
    def idle(self) -> bool:
        """Return whether no request and no batch is waiting."""
        return not self._collecting and not self._uncommitted
