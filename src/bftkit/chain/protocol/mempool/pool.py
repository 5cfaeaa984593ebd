"""The admitted transactions: their limits, which of them leave a full pool, and which need a recheck.

A transaction is *ready* unless a lower sequence number of its sender is missing. The worst transaction is one that is
not ready or that has been set aside, then one with the lowest priority up to it in its sender's order, then one from
the largest source, and then the newest. A source that exceeds its share loses its worst transaction, which then counts
against the next peer that has sent it, if there is one. So a peer gains nothing by sending a transaction first.

No work for a block is proportional to the size of the pool. The heaps keep outdated items, which are skipped, and are
rebuilt when those are the majority.
"""

from bisect import insort
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush, heapreplace
from itertools import islice, takewhile
from operator import attrgetter

import msgspec

from bftkit.chain.protocol.mempool.entry import ENTRY_BYTES, MAX_SOURCES, Entry, Rank, SenderQueue
from bftkit.chain.protocol.mempool.ranking import Ranking

PEER_DIVISOR = 4
"""The part (1/N) of the pool that one peer's transactions may take."""

FULL = "the mempool is full; try later"
OUTRANKED = "the mempool is full of transactions with no lower priority; try later"
OVERLOADED = "transactions come faster than the chain commits them; try later"
TEMPORARY = FULL, OUTRANKED, OVERLOADED
"""The reasons for which a transaction is dropped only for lack of room."""

_SHARED_SOURCE = b""
"""The key of the source that peers without power share when there are too many."""

_ARRIVAL = attrgetter("arrival")


class Admission(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A transaction's place in the mempool. Without any attribute, transactions keep the order of their arrival.

    Attributes:
        priority: Higher values are proposed first and evicted last, such as the fee for each byte.
        sender: The account whose transactions are proposed in order, and limited in number.
        sequence: The transaction's number among those of its sender. For an equal number, the higher priority wins.
        next_sequence: The number that the state expects next from the sender. A transaction after a gap waits for the
            missing ones.

    Raises:
        TypeError: A value has the wrong type, or a sequence number has no sender.
    """

    priority: int = 0
    sender: bytes | str | None = None
    sequence: int | None = None
    next_sequence: int | None = None

    def __post_init__(self) -> None:
        numbers = self.priority, self.sequence or 0, self.next_sequence or 0
        if set(map(type, numbers)) != {int} or type(self.sender) not in (bytes, str, type(None)):
            raise TypeError("priority, sequence and next_sequence must be integers, and sender bytes or a string")
        lacks_sender = self.sequence is not None and self.sender is None
        lacks_sequence = self.next_sequence is not None and self.sequence is None
        if lacks_sender or lacks_sequence:
            raise TypeError("next_sequence needs a sequence, which needs a sender")


@dataclass(slots=True)
class Source:
    """The transactions that count against one peer. Both lists may still hold some that have left."""

    key: bytes
    size: int = 0
    count: int = 0
    log: list[Entry] = field(default_factory=list)
    """In the order of their arrival."""
    heap: list[Rank] = field(default_factory=list)

    def worst(self) -> Entry:
        """Return the entry to evict first."""
        while True:
            noted = self.heap[0]
            entry = noted.entry
            if not entry.data or entry.source != self.key:
                heappop(self.heap)
                continue
            current = entry.rank()
            if current == noted:
                return entry
            heapreplace(self.heap, current)

    def eviction_order(self) -> tuple[bool, int, int]:
        """Return a key by which the source that loses an entry of a full pool comes first."""
        worst = self.worst().rank()
        return worst.is_usable, worst.floor, -self.size

    def rebuild(self) -> None:
        """Forget the entries that have left, and rank the others again."""
        self.log = [entry for entry in dict.fromkeys(self.log) if entry.data and entry.source == self.key]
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
        self._own = own
        self._max_bytes = max_bytes
        self._max_per_sender = max_per_sender
        self._on_dropped = on_dropped
        self.entries: OrderedDict[bytes, Entry] = OrderedDict()
        """By hash, in the order of their arrival."""
        self.sources: dict[bytes, Source] = {}
        self._queues: dict[Hashable, SenderQueue] = {}
        self.ranking: Ranking = Ranking(self._queues)
        self._checks: OrderedDict[Entry, None] = OrderedDict()
        """The entries, by the time of their last stateful check."""
        self.max_payload_bytes: int = 0
        """How much a block of the current epoch can take."""
        self.size: int = 0
        self.arrivals: int = 0
        self.version: int = 0
        """The number of blocks that have changed the state. An entry that was checked before the last is *stale*."""

    @property
    def data_bytes(self) -> int:
        """The length of all transactions."""
        return (self.size - ENTRY_BYTES * len(self.entries)) // 2

    @property
    def own_bytes(self) -> int:
        """The size of the entries that count against this node."""
        return self.sources[self._own].size if self._own in self.sources else 0

    def set_payload_limit(self, max_payload_bytes: int) -> None:
        """Take the limit of a new epoch."""
        self.max_payload_bytes = max_payload_bytes

    # --- Admission and eviction --------------------------------------------------------------------------------------

    def add(self, entry: Entry, admission: Admission, *, has_power: bool) -> None:
        """Insert a transaction, and then evict until the limits hold. It may itself be dropped."""
        if problem := _sequence_problem(admission):
            self._on_dropped(entry.hash, problem)
            return
        sequence = admission.sequence
        key: Hashable = admission.sender, sequence is None  # a sender's numbered transactions have their own queue
        rival = self._queues[key].entries.get(sequence) if sequence is not None and key in self._queues else None
        replaced_gap = None
        if rival is not None:
            if rival.priority >= admission.priority:
                self._on_dropped(entry.hash, "another transaction has its sequence number and no lower priority")
                return
            replaced_gap = rival.queue.gap
            self.remove(rival, "a transaction with a higher priority has replaced it")
        self.arrivals += 1
        if admission.sender is None:
            key = self.arrivals
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = SenderQueue(key)
        entry.queue = queue
        entry.arrival = self.arrivals
        entry.priority = admission.priority
        entry.position = entry.arrival if sequence is None else sequence
        entry.checked_in = self.version
        queue.insert(entry, replaced_gap)
        queue.expect(admission.next_sequence)
        if queue.is_first(entry):
            self.ranking.on_new_first(queue)
        self.ranking.place(queue)
        self.entries[entry.hash] = entry
        self._checks[entry] = None
        source = self._charge(entry, entry.source, has_power=has_power)
        self._enforce_limits(queue, source)

    def _charge(self, entry: Entry, key: bytes, *, has_power: bool) -> Source:
        """Count an entry against a peer, and return that peer's source."""
        has_own_share = has_power or key in self.sources or len(self.sources) < MAX_SOURCES
        entry.source = key if has_own_share else _SHARED_SOURCE
        source = self.sources.get(entry.source)
        if source is None:
            source = self.sources[entry.source] = Source(entry.source)
        size = entry.size
        self.size += size
        source.size += size
        source.count += 1
        insort(source.log, entry, key=_ARRIVAL)
        heappush(source.heap, entry.rank())
        return source

    def _discharge(self, source: Source, size: int) -> None:
        """Stop counting an entry that has left a source."""
        self.size -= size
        source.size -= size
        source.count -= 1
        if not source.count:
            del self.sources[source.key]
        elif len(source.log) > 2 * source.count:
            source.rebuild()

    def _enforce_limits(self, queue: SenderQueue, source: Source) -> None:
        """Evict until the limits hold for the sender and the source that have grown, and for the whole pool."""
        if len(queue.entries) > self._max_per_sender:
            self.remove(queue.entries[queue.order[-1]], "its sender has too many pending transactions")
        grown = [source]
        while grown:
            source = grown[-1]
            if source.key == self._own or source.size <= self._max_bytes // PEER_DIVISOR:
                grown.pop()
                continue
            worst = source.worst()
            if worst.other_sources:
                key = worst.take_next_source()
                grown.append(self._charge(worst, key, has_power=key == self._own))
                self._discharge(source, worst.size)
            else:
                self._evict(worst)
        while self.size > self._max_bytes:
            self._evict(min(self.sources.values(), key=Source.eviction_order).worst())

    def shed_own(self) -> None:
        """Evict the worst of this node's own transactions, of which the chain cannot take so many in time."""
        self._evict(self.sources[self._own].worst(), "the node is overloaded with transactions of a higher priority")

    def _evict(self, entry: Entry, reason: str = OUTRANKED) -> None:
        """Remove an entry, and the ready ones that cannot be proposed without it."""
        for each in (entry, *entry.queue.dependants(entry)):
            self.remove(each, reason)

    def remove(self, entry: Entry, reason: str = "") -> None:
        """Remove an entry. With a reason, it counts as dropped, and otherwise as final."""
        queue = entry.queue
        size = entry.size
        del self.entries[entry.hash]
        del self._checks[entry]
        if queue.is_first(entry):
            self.ranking.on_first_removed(queue)
        queue.remove(entry, is_final=not reason)
        if not queue.entries:
            del self._queues[queue.key]
        self.ranking.place(queue)
        entry.data = b""
        entry.verdict = None
        self._discharge(self.sources[entry.source], size)
        if reason:
            self._on_dropped(entry.hash, reason)

    def set_aside(self, queue: SenderQueue, now: int, hold_ms: int, problem: str) -> None:
        """Take a sender out of the rotation for a while, and evict its transactions first."""
        is_first_time = not queue.hold_ms
        self.ranking.set_aside(queue, now, hold_ms, problem)
        if is_first_time:
            for entry in queue.entries.values():
                self._rank_again(entry)

    def _rank_again(self, entry: Entry) -> None:
        source = self.sources[entry.source]
        heappush(source.heap, entry.rank())
        if len(source.heap) > 4 * source.count:
            source.rebuild()

    # --- The stateful check after a block ----------------------------------------------------------------------------

    def on_new_state(self) -> None:
        """Note that a block has changed the state, which makes all entries stale."""
        self.version += 1

    def stale(self, count: int, size: int) -> list[Entry]:
        """Return the stale entries that have waited longest for a check, until a count or a size is reached."""
        entries: list[Entry] = []
        for entry in islice(self._checks, count):
            if entry.checked_in == self.version or size <= 0:
                break
            entries.append(entry)
            size -= entry.size
        return entries

    def fresh(self) -> list[Entry]:
        """Return the entries that have been checked since the last block, in the order of their checks."""
        return list(takewhile(lambda entry: entry.checked_in == self.version, reversed(self._checks)))[::-1]

    def recheck(self, entries: list[Entry], admissions: list[Admission | str]) -> None:
        """Apply the verdicts of the stateful check after a block: a new place, or the reason for a refusal."""
        for entry, admission in zip(entries, admissions, strict=True):
            if not entry.data:
                continue  # it has left during the check
            if isinstance(admission, str):
                self.remove(entry, admission)
            elif problem := _sequence_problem(admission):
                self.remove(entry, problem)
            else:
                entry.priority = admission.priority
                entry.checked_in = self.version
                entry.queue.expect(admission.next_sequence)
                entry.follow(entry.queue.before(entry))
                self._checks.move_to_end(entry)
                self.ranking.place(entry.queue)
                self._rank_again(entry)


def _sequence_problem(admission: Admission) -> str | None:
    sequence = admission.sequence
    expected = admission.next_sequence
    if sequence is None or expected is None or sequence >= expected:
        return None
    shown = sequence if sequence.bit_length() <= 256 else "in the transaction"  # Python cannot print every number
    return f"its sequence number {shown} has been used; the next one is {expected}"
