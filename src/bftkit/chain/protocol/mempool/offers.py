"""What `propose` is offered, and what the pool learns from the outcome.

An offer starts with the best transactions: twice as many as `propose` has recently dealt with. If it has left any out,
those that have waited longest for an offer follow, so that no stream of better ones can hide them. Only the outcomes of
this node's own offers count:

* A transaction is *taken* if `split` finds it in the payload.
* It is *passed over* if a later one is taken, or none is. Its sender is then held back, each time twice as long. The
  transactions after the last one that is taken are not judged, because the block may be full.
* If none is taken, one may have spoiled it for all. So each is *tried* once without the others.
* The offer *fails* if it yields no block that the validators accept. The next one is half as long, until a single
  transaction fails, whose sender is held back.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.mempool.pool import FRAMING_BYTES, MAX_SKIPPED, Entry, Lane, Pool

MIN_WINDOW = 64
"""The fewest of the best transactions in an offer, and the most of those that have waited longest."""

HOLD_TIMEOUTS = 16
"""The longest hold, in leader timeouts. After a failure that has cost a view, it is the shortest."""

MAX_CULPRITS = 8
"""Number of recent single failures beyond which halving does not pay, and a rank means nothing.

Offers then grow from one transaction, in the order of waiting.
"""

_ALL = 1 << 30


@dataclass(slots=True)
class Offer:
    """The transactions for one call of `propose`."""

    entries: list[Entry] = field(default_factory=list)
    best: int = 0
    """How many of them are there because of their rank. It is 0 if they are being tried."""
    is_full: bool = False
    """Whether a transaction was left out for lack of room."""
    is_partial: bool = False
    """Whether another offer would have other transactions."""


class Offers:
    """What the next offer has."""

    def __init__(self, context: Context, pool: Pool) -> None:
        self._context, self._pool = context, pool
        self._window = self._limit = _ALL
        """The number of the best transactions in an offer, and the number of all after a failure."""
        self._taken_bytes: int | None = None
        """What `propose` has taken of the last offer, unless that was everything."""
        self._failures = 0, 0
        """The number of recent single failures, and the version of the state at the last."""
        self._trying = 0
        """The number of untried transactions in the next offer, or 0 for an ordinary one."""
        self._exhausted_at: tuple[int, int] | None = None
        """The pool's arrivals and openings when nothing was taken of all that it had."""

    @property
    def _culprits(self) -> int:
        """The number of single failures, which each block halves."""
        return self._failures[0] >> self._pool.version - self._failures[1]

    def make(self, pending: set[bytes]) -> Offer:
        """Return the next offer, without the transactions whose hashes are `pending`."""
        room, pool = self._context.max_payload_bytes, self._pool
        if self._trying and (entries := _first(pool.untried, room, self._trying, pending)):
            return Offer(entries, is_partial=True)
        shares = self._taken_bytes is not None and self._limit >= self._window
        share = min(room, max(room // 2 + FRAMING_BYTES, 2 * (self._taken_bytes or 0))) if shares else room
        entries, is_full, has_more = pool.best(share, min(self._window, self._limit), pending)
        if not entries:
            entries = _first(pool.untried, room, 1, pending)
            return Offer(entries, is_partial=bool(entries))
        if self._culprits > MAX_CULPRITS:
            entries = _first(pool.turns, room, len(entries), pending) or entries
        offer = Offer(entries, len(entries), is_full, is_full or has_more)
        if shares and offer.is_partial:
            entries += _first(pool.turns, room - _length(entries), MIN_WINDOW, pending | {e.hash for e in entries})
        return offer

    def on_payload(self, offer: Offer, contents: set[bytes] | None, *, leads: bool) -> tuple[list[Entry], bool]:
        """Learn from the transactions in a payload, or from None.

        Returns:
            The entries that are taken, and whether another offer should replace the payload. It should if `propose` has
            had room for more of the best ones, or has taken nothing while others wait, or for the second time.
        """
        entries = offer.entries
        taken = [each for each in entries if contents and each.data and each.data in contents]
        is_void = not taken and bool(entries) and all(each.lane.hold_ms for each in entries)
        if offer.best:
            is_void |= self._judge(offer, taken, is_none=contents is None)
        elif entries:
            self._on_tried(entries, is_taken=bool(taken))
        if entries and (leads or not taken):  # the other validators never judge a follower's payload
            self._limit = min(2 * self._limit, _ALL)
        return taken, is_void or (bool(entries) and offer.is_partial and not contents)

    def _judge(self, offer: Offer, taken: list[Entry], *, is_none: bool) -> bool:
        """Hold back what is passed over, size the next offer, and return whether this one had too few of the best."""
        pool, entries, served = self._pool, offer.entries, {each.lane for each in taken}
        passed = [each for each in entries[: entries.index(taken[-1]) if taken else None] if each.lane not in served]
        is_short = len(taken) > offer.best and taken[offer.best - 1] is entries[offer.best - 1] and not offer.is_full
        # At one height, an omission is free if it costs nothing: `propose` may be waiting for a fuller block.
        is_harmless = not offer.is_full and (taken or is_none)
        for lane in dict.fromkeys(each.lane for each in passed if each.data):
            if is_harmless and not lane.hold_ms and lane.passed_in in (None, pool.version):
                lane.passed_in = pool.version
            else:
                self._hold(lane)
            lane.is_tried |= len(entries) == 1
            if not (taken or lane.is_tried) and lane.ready(0):
                pool.untried[lane] = None
        pool.rotate(entries)
        wanted = max(MIN_WINDOW, 2 * (len(taken) + len(passed)))
        is_used = is_short or len(taken) == len(entries) or (is_none and not offer.is_partial)
        self._window = max(self._window, wanted) if is_used else wanted
        self._taken_bytes = None if is_used else _length(taken)
        self._exhausted_at = None if taken or offer.is_partial else (pool.arrivals, pool.openings)
        self._trying = int(not taken and bool(pool.untried))
        offer.is_partial |= bool(self._trying)
        return is_short

    def _on_tried(self, entries: list[Entry], *, is_taken: bool) -> None:
        """Try twice as many after a success. After a single one, an ordinary offer follows if it has anything new."""
        pool, self._trying = self._pool, 2 * len(entries) if is_taken else 1
        if len(entries) == 1 and not is_taken:
            entries[0].lane.is_tried = True
            pool.untried.pop(entries[0].lane, None)
            self._trying = int(self._exhausted_at == (pool.arrivals, pool.openings))

    def on_failure(self, offer: Offer, problem: str, *, is_costly: bool) -> None:
        """Offer less. If each attempt costs a view, halving is too slow: start from one, and suspect the first."""
        if not (entries := offer.entries):
            return
        self._limit, self._trying = 1 if is_costly else max(1, len(entries) // 2), int(not offer.best)
        if (is_costly or len(entries) == 1) and entries[0].data:
            self._failures = self._culprits + 1, self._pool.version
            self._hold(entries[0].lane, problem, is_costly=is_costly)
            if self._culprits <= MAX_CULPRITS and not is_costly:
                self._limit = _ALL

    def _hold(self, lane: Lane, problem: str = "", *, is_costly: bool = False) -> None:
        ticks = self._culprits if problem else 1  # or the first ones would return before the last are found
        hold_ms, bound_ms = (
            max(2 * lane.hold_ms, ticks * self._context.tick_ms),
            HOLD_TIMEOUTS * self._context.timeout_ms,
        )
        self._pool.hold(lane, self._context.now, (max if is_costly else min)(hold_ms, bound_ms), problem)


def _first(lanes: Iterable[Lane], room: int, count: int, left_out: set[bytes]) -> list[Entry]:
    """Return the first ready transactions of some senders that fit into a number of bytes."""
    entries: list[Entry] = []
    for lane in islice(lanes, count + MAX_SKIPPED):
        for entry in lane:
            if entry.hash not in left_out:
                if len(entries) == count or len(entry.data) + FRAMING_BYTES > room:
                    break
                room -= len(entry.data) + FRAMING_BYTES
                entries.append(entry)
    return entries


def _length(entries: list[Entry]) -> int:
    return sum([len(entry.data) + FRAMING_BYTES for entry in entries])
