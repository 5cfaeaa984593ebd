"""Fill one selection with transactions, as far as a payload has room. Each sender's transactions keep their order."""

from heapq import merge
from itertools import islice

from bftkit.chain.protocol.mempool.entry import FRAMING_BYTES, Entry, payload_bytes
from bftkit.chain.protocol.mempool.pool import Pool

RESERVE_DIVISOR = 8
"""The part (1/N) of the room that the highest priorities leave to others, after `propose` has omitted some."""


class Filler:
    """The entries of a selection so far.

    Args:
        pool: Where they come from.
        pending: The hashes of the transactions that earlier blocks have.
        wanted_bytes: The room in a payload. Only a first transaction may need more.
        max_count: The most entries.
    """

    def __init__(self, pool: Pool, pending: set[bytes], wanted_bytes: int, max_count: int) -> None:
        self._pool = pool
        self._pending = pending
        self._room = wanted_bytes
        self._max_count = max_count
        self.entries: list[Entry] = []

    def add_front(self, count: int) -> None:
        """Begin with the first transactions of the rotation."""
        for entry in islice(self._pool.ranking.waiting(self._pending), min(count, self._max_count)):
            if self.entries and not self._fits(entry):
                return
            self._add([entry])

    def add_best(self, count: int, *, moves_held: bool, leaves_room: bool) -> None:
        """Add the highest priorities. Senders that are held back get what is left, and with `moves_held` come last."""
        if count <= 0:
            return
        room = self._room - self._room // RESERVE_DIVISOR if leaves_room else self._room
        spare = 0 if self.entries else max(0, self._pool.max_payload_bytes - room)
        best = self._pool.ranking.best(room, min(count, self._max_count - len(self.entries)), self._left_out(), spare)
        if not moves_held and best and _is_held(best[-1]):
            held = [each for each in best if _is_held(each)]
            best = list(merge(best[: -len(held)], held, key=lambda each: (-each.priority, each.arrival)))
        self._add(best)

    def add_checked(self, count: int) -> None:
        """Add lower priorities that need no recheck, for a `propose` that skips what it cannot take.

        The recheck after each block goes round the pool, so these are other ones each time.
        """
        if len(self._pool.entries) <= len(self.entries) + len(self._pending):
            return
        lowest = min((each.floor for each in self.entries if not _is_held(each)), default=None)
        if lowest is None:
            return
        left_out = self._left_out().copy()
        lower = [each for each in self._pool.fresh() if each.floor < lowest and each.queue.ticket]
        lower = [each for each in lower if not _is_held(each) and each.hash not in left_out]
        for entry in sorted(lower[:count], key=lambda each: -each.floor):
            if self._fits(entry) and entry is entry.queue.next_after(left_out):
                left_out.add(entry.hash)
                self._add([entry])

    def by_priority(self) -> list[Entry]:
        """Return the entries with the highest priorities first, as far as their senders' orders allow."""
        return sorted(self.entries, key=lambda each: -each.floor)

    def _left_out(self) -> set[bytes]:
        return self._pending | {each.hash for each in self.entries} if self.entries else self._pending

    def _fits(self, entry: Entry) -> bool:
        return len(entry.data) + FRAMING_BYTES <= self._room and len(self.entries) < self._max_count

    def _add(self, entries: list[Entry]) -> None:
        self.entries += entries
        self._room -= payload_bytes(entries)


def _is_held(entry: Entry) -> bool:
    return entry.queue.held_until is not None
