"""The admitted transactions: the order in which they are proposed, and which of them leave a full pool.

A transaction is *ready* unless a lower sequence number of its sender is missing. The worst transaction is one that is
not ready, then one with the lowest priority up to it in its sender's order, then one from the largest source, and then
the newest.
"""

from collections.abc import Callable, Container, Hashable, Iterator
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, heapreplace
from typing import Any

import msgspec

ENTRY_BYTES = 1_024
"""What a transaction counts towards the limits, besides twice its length: once more for the result of its check."""

FRAMING_BYTES = 8
"""Room in a payload that is left for each transaction's length or separator."""

PEER_DIVISOR = 4
"""The part (1/N) of the pool that one peer's transactions may take."""

MAX_SOURCES = 128
"""Number of sources at which further peers without power share one."""


class Admission(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A transaction's place in the mempool. Without any attribute, transactions keep the order of their arrival.

    Raises:
        TypeError: A value has the wrong type, or a sequence number has no sender.
    """

    priority: int = 0
    """Higher values are proposed first and evicted last, such as the fee for each byte."""
    sender: bytes | str | None = None
    """The account whose transactions are proposed in order, and limited in number."""
    sequence: int | None = None
    """The transaction's number among those of its sender. For an equal number, the higher priority wins."""
    next_sequence: int | None = None
    """The number that the state expects next from the sender. A transaction after a gap waits for the missing ones."""

    def __post_init__(self) -> None:
        numbers = self.priority, self.sequence or 0, self.next_sequence or 0
        if set(map(type, numbers)) != {int} or type(self.sender) not in (bytes, str, type(None)):
            raise TypeError("priority, sequence and next_sequence must be integers, and sender bytes or a string")
        if self.sender is None if self.sequence is not None else self.next_sequence is not None:
            raise TypeError("next_sequence needs a sequence, which needs a sender")


@dataclass(slots=True, eq=False)
class Entry:
    """A transaction, from its arrival until it leaves the pool."""

    hash: bytes
    data: bytes
    source: bytes
    """The key of the peer that sent it first, or this node's."""
    verdict: tuple[Any, str] | None = None
    """The result of the stateless check, and why it has failed, if it has. It is None before the check."""
    is_released: bool = False
    """Whether the transaction has left the queue for the stateful check."""
    holders: int = 1
    """How often it is in that queue, because several peers may have sent it."""
    arrival: int = 0
    """Its number in the order of admission, or 0 if it has not been admitted."""
    admitted_at: int = 0
    offered_at: int = 0
    """When it was admitted, or last offered to the peers again."""
    priority: int = 0
    floor: int = 0
    """The lowest priority of this and its sender's earlier transactions, without which it pays nothing."""
    lane: "Lane | None" = None
    position: int = 0

    @property
    def size(self) -> int:
        """What the transaction counts towards the limits."""
        return 2 * len(self.data) + ENTRY_BYTES

    @property
    def is_ready(self) -> bool:
        """Whether no earlier transaction of the sender is missing."""
        return self.lane is None or self.lane.expected is None or self.position < self.lane.gap

    def follow(self, previous: "Entry | None") -> None:
        """Find the floor, given the sender's previous transaction."""
        self.floor = self.priority if previous is None else min(self.priority, previous.floor)

    def rank(self) -> tuple[bool, int, int, "Entry"]:
        """Return a key by which the worst entry comes first."""
        return self.is_ready, self.floor, -self.arrival, self


@dataclass(slots=True, eq=False)
class Lane:
    """One sender's transactions, by their sequence numbers or, without those, by their arrival."""

    key: Hashable
    entries: dict[int, Entry] = field(default_factory=dict)
    expected: int | None = None
    gap: int = 0
    """The first missing sequence number from `expected` on."""

    def expect(self, sequence: int | None) -> None:
        """Note the number that the state expects, and find the gap."""
        if sequence != self.expected:
            self.expected, self.gap = sequence, sequence or 0
        while sequence is not None and (entry := self.entries.get(self.gap)):
            entry.follow(self.entries.get(self.gap - 1))
            self.gap += 1


@dataclass(slots=True)
class Source:
    """The transactions that count against one peer. Both lists may still hold some that have left."""

    size: int = 0
    count: int = 0
    log: list[Entry] = field(default_factory=list)
    """In the order of their arrival."""
    heap: list[tuple[bool, int, int, Entry]] = field(default_factory=list)

    def worst(self) -> Entry:
        """Return the entry to evict first."""
        while True:
            was_ready, floor, _, entry = self.heap[0]
            if not entry.data:
                heappop(self.heap)
            elif (entry.is_ready, entry.floor) != (was_ready, floor):
                heapreplace(self.heap, entry.rank())
            else:
                return entry

    def rebuild(self) -> None:
        """Forget the entries that have left, and rank the others again."""
        self.log = [entry for entry in self.log if entry.data]
        self.heap = [entry.rank() for entry in self.log]
        heapify(self.heap)


class Pool:
    """Transactions within limits.

    Args:
        own: This node's key. Its source may fill the whole pool.
        max_bytes: The limit for all entries.
        max_per_sender: The limit for each sender's number of entries.
        on_dropped: Is told the hash of each entry that is refused or evicted, and the reason.
    """

    def __init__(
        self, own: bytes, max_bytes: int, max_per_sender: int, on_dropped: Callable[[bytes, str], None]
    ) -> None:
        self._own, self._max_bytes, self._max_per_sender, self._on_dropped = own, max_bytes, max_per_sender, on_dropped
        self.entries: dict[bytes, Entry] = {}
        """By hash, in the order of their arrival."""
        self.sources: dict[bytes, Source] = {}
        self._lanes: dict[Hashable, Lane] = {}
        self.size: int = 0
        self.arrivals: int = 0

    def add(self, entry: Entry, admission: Admission, *, has_power: bool) -> None:
        """Insert a transaction, and then evict until the limits hold. It may itself be dropped."""
        sequence, key = admission.sequence, (admission.sender, admission.sequence is None)
        if problem := _sequence_problem(admission):
            return self._on_dropped(entry.hash, problem)
        gap = None
        if key in self._lanes and sequence is not None and (rival := self._lanes[key].entries.get(sequence)):
            if rival.priority >= admission.priority:
                return self._on_dropped(entry.hash, "another transaction has its sequence number and no lower priority")
            gap = self._lanes[key].gap
            self.remove(rival, "a transaction with a higher priority has replaced it")
        self.arrivals = entry.arrival = self.arrivals + 1
        entry.priority, entry.position = admission.priority, entry.arrival if sequence is None else sequence
        entry.floor = entry.priority
        if admission.sender is not None:
            entry.lane = self._lanes.get(key) or self._lanes.setdefault(key, Lane(key))
            entry.follow(next(reversed(entry.lane.entries.values()), None))
            entry.lane.entries[entry.position] = entry
            if gap is not None:  # a replacement leaves its successors as they are, until the next recheck
                entry.lane.gap = gap
                entry.follow(entry.lane.entries.get(entry.position - 1))
            entry.lane.expect(admission.next_sequence)
        if entry.source not in self.sources and len(self.sources) >= MAX_SOURCES and not has_power:
            entry.source = b""
        source = self.sources.get(entry.source) or self.sources.setdefault(entry.source, Source())
        self.entries[entry.hash], size = entry, entry.size
        self.size, source.size, source.count = self.size + size, source.size + size, source.count + 1
        source.log.append(entry)
        heappush(source.heap, entry.rank())
        return self._enforce_limits(entry, source)

    def _enforce_limits(self, entry: Entry, source: Source) -> None:
        if entry.lane is not None and len(entry.lane.entries) > self._max_per_sender:
            self.remove(entry.lane.entries[max(entry.lane.entries)], "its sender has too many pending transactions")
        while source.size > self._max_bytes // PEER_DIVISOR and entry.source != self._own:
            self._evict(source.worst())
        while self.size > self._max_bytes:
            self._evict(min(self.sources.values(), key=lambda each: (each.worst().rank()[:2], -each.size)).worst())

    def _evict(self, entry: Entry) -> None:
        """Remove an entry, and the ready ones that cannot be proposed without it."""
        lane, successors = entry.lane, []
        if lane is not None and lane.expected is not None and entry.position >= lane.expected:
            successors = [lane.entries[position] for position in range(entry.position + 1, lane.gap)]
        for each in (entry, *successors):
            self.remove(each, "the mempool is full of transactions with no lower priority")

    def remove(self, entry: Entry, reason: str = "") -> None:
        """Remove an entry. With a reason, it counts as dropped, and otherwise as final."""
        source, size = self.sources[entry.source], entry.size
        self.size, source.size, source.count = self.size - size, source.size - size, source.count - 1
        del self.entries[entry.hash]
        if (lane := entry.lane) is not None:
            del lane.entries[entry.position]
            if not reason and lane.expected == entry.position:
                lane.expected = entry.position + 1
            elif lane.expected is not None and lane.expected <= entry.position < lane.gap:
                lane.gap = entry.position
            if not lane.entries:
                del self._lanes[lane.key]
        entry.data, entry.verdict, entry.lane = b"", None, None
        if not source.count:
            del self.sources[entry.source]
        elif len(source.log) > 2 * source.count:
            source.rebuild()
        if reason:
            self._on_dropped(entry.hash, reason)

    def recheck(self, entries: list[Entry], admissions: list[Admission | str]) -> None:
        """Apply the verdicts of the stateful check after a block: a new place, or the reason for a refusal."""
        for entry, admission in zip(entries, admissions, strict=True):
            if not entry.data:
                continue  # it has expired during the check
            if isinstance(admission, str):
                self.remove(entry, admission)
            elif problem := _sequence_problem(admission):
                self.remove(entry, problem)
            else:
                entry.floor = entry.priority = admission.priority
                if entry.lane is not None:
                    entry.lane.expect(admission.next_sequence)
        for lane in self._lanes.values():
            previous = None
            for _, entry in sorted(lane.entries.items()):
                entry.follow(previous)
                previous = entry
        for source in self.sources.values():
            source.rebuild()

    def best(self, max_bytes: int, pending: Container[bytes] = ()) -> Iterator[Entry]:
        """Yield the ready transactions that fit into a payload: by priority, arrival and each sender's order.

        Those whose hashes are `pending` are left out, but their successors are not.
        """
        queues = [[entry] for entry in self.entries.values() if entry.lane is None]
        for lane in self._lanes.values():
            ready = lane.entries if lane.expected is None else filter(lane.gap.__gt__, lane.entries)
            queues.append([lane.entries[position] for position in sorted(ready, reverse=True)])
        heads = [(-queue[-1].priority, queue[-1].arrival, queue) for queue in queues if queue]
        heapify(heads)
        while heads and max_bytes > FRAMING_BYTES:
            queue = heappop(heads)[2]
            entry = queue.pop()
            if entry.hash not in pending:
                if len(entry.data) + FRAMING_BYTES > max_bytes:
                    continue
                max_bytes -= len(entry.data) + FRAMING_BYTES
                yield entry
            if queue:
                heappush(heads, (-queue[-1].priority, queue[-1].arrival, queue))


def _sequence_problem(admission: Admission) -> str | None:
    sequence, expected = admission.sequence, admission.next_sequence
    if sequence is None or expected is None or sequence >= expected:
        return None
    shown = sequence if sequence.bit_length() <= 256 else "in the transaction"  # Python cannot print every number
    return f"its sequence number {shown} has been used; the next one is {expected}"
