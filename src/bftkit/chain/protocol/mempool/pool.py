"""The admitted transactions: their limits, which of them leave a full pool, and which need a recheck.

A transaction is *ready* unless a lower sequence number of its sender is missing. The worst transaction is one that is
not ready or that has been set aside, then one with the lowest priority up to it in its sender's order, then one from
the largest source, and then the newest. A source that exceeds its share loses its worst transaction, which then counts
against the next peer that has sent it, if there is one. So a peer gains nothing by sending a transaction first.

No work for a block is proportional to the size of the pool. The heaps keep outdated items, which are skipped, and are
rebuilt when those are the majority. A source ranks its entries only once one of them must be evicted.
"""

from bisect import insort
from collections import OrderedDict, defaultdict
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
_SENDER_TYPES = bytes, str, type(None)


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
        sequence = self.sequence
        expected = self.next_sequence
        are_integers = type(self.priority) is type(sequence or 0) is type(expected or 0) is int
        if not are_integers or type(self.sender) not in _SENDER_TYPES:
            raise TypeError("priority, sequence and next_sequence must be integers, and sender bytes or a string")
        if (sequence is not None and self.sender is None) or (expected is not None and sequence is None):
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
    """In the order of eviction, or empty until `worst` needs it."""

    def rank(self, entry: Entry) -> None:
        """Note an entry that is new, or whose rank may have fallen."""
        if self.heap:
            heappush(self.heap, entry.rank())
            if len(self.heap) > 4 * self.count:
                self.heap = []

    def worst(self) -> Entry:
        """Return the entry to evict first."""
        if not self.heap:
            self.forget_departed()
            self.heap = [entry.rank() for entry in self.log]
            heapify(self.heap)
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

    def forget_departed(self) -> None:
        """Forget the entries that have left."""
        self.log = list(dict.fromkeys([entry for entry in self.log if entry.data and entry.source == self.key]))
        self.heap = []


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
        self._max_share = max_bytes // PEER_DIVISOR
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
        # A sender's numbered transactions have their own queue.
        key = self.arrivals + 1 if admission.sender is None else (admission.sender, sequence is None)
        queue = self._queues.get(key)
        replaced_gap = None
        if queue is not None and sequence is not None and sequence in queue.entries:
            rival = queue.entries[sequence]
            if rival.priority >= admission.priority:
                self._on_dropped(entry.hash, "another transaction has its sequence number and no lower priority")
                return
            replaced_gap = queue.gap
            self.remove(rival, "a transaction with a higher priority has replaced it")
            queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = SenderQueue(key)
        self.arrivals += 1
        entry.queue = queue
        entry.arrival = self.arrivals
        entry.priority = admission.priority
        entry.position = entry.arrival if sequence is None else sequence
        entry.checked_in = self.version
        queue.insert(entry, replaced_gap)
        has_moved = queue.expect(admission.next_sequence)
        if queue.is_first(entry):
            self.ranking.on_new_first(queue)
        elif has_moved or queue.ticket is None:
            self.ranking.place(queue)
        self.entries[entry.hash] = entry
        self._checks[entry] = None
        self._enforce_limits(queue, self._charge(entry, entry.source, has_power=has_power))

    def _charge(self, entry: Entry, key: bytes, *, has_power: bool) -> Source:
        """Count an entry against a peer, and return that peer's source."""
        source = self.sources.get(key)
        if source is None:
            key = key if has_power or len(self.sources) < MAX_SOURCES else _SHARED_SOURCE
            source = self.sources.setdefault(key, Source(key))
        entry.source = key
        size = entry.size
        self.size += size
        source.size += size
        source.count += 1
        if entry.arrival == self.arrivals:
            source.log.append(entry)
        else:
            insort(source.log, entry, key=_ARRIVAL)
        source.rank(entry)
        return source

    def _discharge(self, source: Source, count: int, size: int) -> None:
        """Stop counting some entries that have left a source."""
        self.size -= size
        source.size -= size
        source.count -= count
        if not source.count:
            del self.sources[source.key]
        elif len(source.log) > 2 * source.count:
            source.forget_departed()

    def _enforce_limits(self, queue: SenderQueue, source: Source) -> None:
        """Evict until the limits hold for the sender and the source that have grown, and for the whole pool."""
        if len(queue.entries) > self._max_per_sender:
            self.remove(queue.entries[queue.order[-1]], "its sender has too many pending transactions")
        if source.size > self._max_share:
            self._enforce_shares(source)
        while self.size > self._max_bytes:
            self._evict(min(self.sources.values(), key=Source.eviction_order).worst())

    def _enforce_shares(self, source: Source) -> None:
        """Take a peer's surplus from it, and from each further peer against which some of that then counts."""
        grown = [source]
        while grown:
            source = grown[-1]
            if source.key == self._own or source.size <= self._max_share:
                grown.pop()
                continue
            worst = source.worst()
            if worst.other_sources:
                key = worst.take_next_source()
                grown.append(self._charge(worst, key, has_power=key == self._own))
                self._discharge(source, 1, worst.size)
            else:
                self._evict(worst)

    def shed_own(self) -> None:
        """Evict the worst of this node's own transactions, of which the chain cannot take so many in time."""
        self._evict(self.sources[self._own].worst(), "the node is overloaded with transactions of a higher priority")

    def _evict(self, entry: Entry, reason: str = OUTRANKED) -> None:
        """Remove an entry, and the ready ones that cannot be proposed without it."""
        self.remove_all([entry, *entry.queue.dependants(entry)], reason)

    def remove(self, entry: Entry, reason: str = "") -> None:
        """Remove an entry. With a reason, it counts as dropped, and otherwise as final."""
        self.remove_all([entry], reason)

    def remove_all(self, entries: list[Entry], reason: str = "") -> None:
        """Remove several entries likewise. Each of their senders and sources is brought up to date once."""
        has_lost_first: dict[SenderQueue, bool] = {}
        sizes: defaultdict[bytes, list[int]] = defaultdict(list)
        for entry in entries:
            queue = entry.queue
            del self.entries[entry.hash]
            del self._checks[entry]
            has_lost_first[queue] = has_lost_first.pop(queue, False) or queue.is_first(entry)
            queue.remove(entry, is_final=not reason)
            sizes[entry.source].append(entry.size)
            entry.data = b""
            entry.verdict = None
        for queue, is_first_removed in has_lost_first.items():
            if not queue.entries:
                del self._queues[queue.key]
            if is_first_removed:
                self.ranking.on_first_removed(queue)
            else:
                self.ranking.place(queue)
        for key, each in sizes.items():
            self._discharge(self.sources[key], len(each), sum(each))
        for entry in entries if reason else ():
            self._on_dropped(entry.hash, reason)

    def set_aside(self, queue: SenderQueue, now: int, hold_ms: int, problem: str) -> None:
        """Take a sender out of the rotation for a while, and evict its transactions first."""
        is_first_time = not queue.hold_ms
        self.ranking.set_aside(queue, now, hold_ms, problem)
        if is_first_time:
            for entry in queue.entries.values():
                self.sources[entry.source].rank(entry)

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
                self._confirm(entry, admission)

    def _confirm(self, entry: Entry, admission: Admission) -> None:
        """Note that an entry has passed its recheck, which seldom changes its place."""
        queue = entry.queue
        is_reranked = entry.priority != admission.priority
        entry.priority = admission.priority
        entry.checked_in = self.version
        self._checks.move_to_end(entry)
        has_moved = queue.expect(admission.next_sequence)
        entry.follow(queue.before(entry))
        if is_reranked or has_moved or queue.ticket is None:
            self.ranking.place(queue)
        self.sources[entry.source].rank(entry)


def _sequence_problem(admission: Admission) -> str | None:
    sequence = admission.sequence
    expected = admission.next_sequence
    if sequence is None or expected is None or sequence >= expected:
        return None
    shown = sequence if sequence.bit_length() <= 256 else "in the transaction"  # Python cannot print every number
    return f"its sequence number {shown} has been used; the next one is {expected}"
