"""The records that the parts of the mempool share: one transaction, and the queue of one sender's transactions."""

from bisect import bisect_left
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

import msgspec

from bftkit.chain.protocol.mempool.check import Verdict

ENTRY_BYTES = 1_024
"""What a transaction counts towards the limits, besides twice its length: once more for the result of its check."""

FRAMING_BYTES = 8
"""Room in a payload that is left for each transaction's length or separator."""

MAX_SOURCES = 128
"""Number of sources at which further peers without power share one."""


class Rank(NamedTuple):
    """An entry's place in the order of eviction. The worst entry has the lowest."""

    is_usable: bool
    floor: int
    negated_arrival: int
    entry: Entry


class Ticket(msgspec.Struct, frozen=True, order=True):
    """An entry's place in the order of selection. The best entry has the lowest."""

    is_held: bool
    negated_priority: int
    arrival: int
    queue: SenderQueue
    place: int
    """The entry's index in that queue."""


@dataclass(slots=True, eq=False)
class Entry:
    """A transaction, from its arrival until it leaves the pool.

    An entry passes from `Inboxes` through `Intake` to `Pool`. The comments below say which part writes each field.
    """

    hash: bytes

    # These pass on with the entry. Until `Pool.add`, `Inboxes` writes them, and `Intake` chooses the source that has
    # the most room. From then on, only `Pool` does. A further copy is noted with `note_copy` at any stage.
    data: bytes
    """The transaction, or nothing once it has left the pool."""
    source: bytes
    """The key of the peer against whose share it counts, or this node's."""
    verdict: Verdict | None = None
    """The outcome of the stateless check, or None before that check and once it has left the pool."""
    other_sources: tuple[bytes, ...] = ()
    """The keys of the further peers that have sent it, or this node's, in the order of their copies."""

    # Only `Inboxes` writes these.
    payer: bytes | None = None
    """The source if it has no power, and so pays for the first stateful check."""
    is_released: bool = False
    """Whether the transaction has stopped waiting for the stateful check."""
    holders: int = 1
    """In how many places of the inboxes it waits for that check, because several peers may have sent it."""

    # Only `Intake` writes these.
    admitted_at: int = 0
    batch_limit: int = 1 << 30
    """The most transactions in a stateful check with this one. It falls when such a check is cancelled."""

    # Only `Pool` writes these, itself or through the sender's queue.
    arrival: int = 0
    """Its number in the order of admission, or 0 if it has not been admitted."""
    priority: int = 0
    floor: int = 0
    """The lowest priority of this and its sender's earlier transactions, without which it pays nothing."""
    queue: SenderQueue = field(init=False)
    position: int = 0
    """Its sequence number, or else its arrival."""
    checked_in: int = 0
    """The version of the state in which the stateful check has last passed."""

    # `Intake` sets this at the admission. From then on, only `Gossip` writes it.
    repeated_at: int = 0
    """When it was admitted, or last sent to the peers again."""

    @property
    def size(self) -> int:
        """What the transaction counts towards the limits."""
        return 2 * len(self.data) + ENTRY_BYTES

    @property
    def is_ready(self) -> bool:
        """Whether no earlier transaction of the sender is missing."""
        return self.queue.expected is None or self.position < self.queue.gap

    def note_copy(self, key: bytes, *, has_power: bool) -> None:
        """Note that a source has sent the transaction too."""
        if key == self.source or key in self.other_sources:
            return
        if has_power or len(self.other_sources) < MAX_SOURCES:
            self.other_sources += (key,)

    def take_next_source(self) -> bytes:
        """Remove and return the first of the further sources."""
        key = self.other_sources[0]
        self.other_sources = self.other_sources[1:]
        return key

    def follow(self, previous: Entry | None) -> None:
        """Find the floor, given the sender's previous transaction."""
        self.floor = self.priority if previous is None or self.priority < previous.floor else previous.floor

    @property
    def is_usable(self) -> bool:
        """Whether it is ready, and its sender has not been set aside for it."""
        return self.is_ready and not self.queue.hold_ms

    def rank(self) -> Rank:
        """Return its place in the order of eviction, as of now."""
        return Rank(self.is_usable, self.floor, -self.arrival, self)


@dataclass(slots=True, eq=False)
class SenderQueue:
    """One sender's transactions, by their sequence numbers or, without those, by their arrival.

    A transaction without a sender has a queue of its own. `Ranking` keeps the fields from `ticket` on.
    """

    key: Hashable
    entries: dict[int, Entry] = field(default_factory=dict)
    order: list[int] = field(default_factory=list)
    """The keys of `entries`, sorted."""
    expected: int | None = None
    """The sequence number that the state expects next."""
    gap: int = 0
    """The first missing sequence number from `expected` on."""
    ticket: Ticket | None = None
    """The place of the first entry, unless that is not ready, is excluded or has failed."""
    held_until: int | None = None
    is_set_aside: bool = False
    """Whether the hold also keeps the sender out of the rotation."""
    is_excluded: bool = False
    """Whether the hold keeps the sender out of all selections."""
    hold_ms: int = 0
    """For how long the sender was last set aside, or 0 if that has not happened to its first entry."""
    problem: str = ""
    """Why the selection for which it was set aside has failed, or nothing after an omission."""

    def end_hold(self) -> None:
        """Note that the sender is not held back."""
        self.held_until = None
        self.is_set_aside = False
        self.is_excluded = False

    def ready(self, index: int) -> Entry | None:
        """Return the entry with an index, if there is one and it is ready."""
        if index >= len(self.order):
            return None
        position = self.order[index]
        return self.entries[position] if self.expected is None or position < self.gap else None

    def __iter__(self) -> Iterator[Entry]:
        """Yield the ready entries in order."""
        return takewhile(lambda entry: entry.is_ready, map(self.entries.__getitem__, self.order))

    def next_after(self, left_out: set[bytes]) -> Entry | None:
        """Return the first ready entry whose hash is not among some."""
        return next((each for each in self if each.hash not in left_out), None)

    def is_first(self, entry: Entry) -> bool:
        """Return whether no other entry comes before one."""
        return self.order[0] == entry.position

    def before(self, entry: Entry) -> Entry | None:
        """Return the previous entry."""
        index = bisect_left(self.order, entry.position)
        return self.entries[self.order[index - 1]] if index else None

    def dependants(self, entry: Entry) -> list[Entry]:
        """Return the ready entries that cannot be proposed without one."""
        if self.expected is None or entry.position < self.expected:
            return []
        return [self.entries[position] for position in range(entry.position + 1, self.gap)]

    def insert(self, entry: Entry, replaced_gap: int | None) -> None:
        """Add an entry. If it replaces one, its successors stay as they were until their next recheck."""
        index = bisect_left(self.order, entry.position)
        entry.follow(self.entries[self.order[index - 1]] if index else None)
        self.entries[entry.position] = entry
        self.order.insert(index, entry.position)
        if replaced_gap is not None:
            self.gap = replaced_gap

    def remove(self, entry: Entry, *, is_final: bool) -> None:
        """Remove an entry. Unless it is final, it leaves a gap."""
        del self.entries[entry.position]
        del self.order[bisect_left(self.order, entry.position)]
        if is_final and self.expected == entry.position:
            self.expected = entry.position + 1
        elif self.expected is not None and self.expected <= entry.position < self.gap:
            self.gap = entry.position

    def expect(self, sequence: int | None) -> bool:
        """Note the number that the state expects, find the gap, and return whether that number is new."""
        is_new = sequence != self.expected
        if is_new:
            self.expected = sequence
            self.gap = sequence or 0
        while sequence is not None and self.gap in self.entries:
            self.entries[self.gap].follow(self.entries.get(self.gap - 1))
            self.gap += 1
        return is_new


def first_batch(entries: list[Entry], limit: int) -> list[Entry]:
    """Return the first entries, as many as one stateful check may have."""
    for index, entry in enumerate(entries):
        limit = min(limit, entry.batch_limit)
        if index >= limit:
            return entries[:index]
    return entries[:]


def payload_bytes(entries: list[Entry]) -> int:
    """Return the room that some entries take in a payload."""
    return sum([len(entry.data) + FRAMING_BYTES for entry in entries])
