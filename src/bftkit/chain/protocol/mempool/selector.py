"""What each call of `propose` gets, and what the pool learns from the outcome.

The first payload that takes a transaction is the block, so a block normally needs one call. What `propose` refuses by
name has left the pool by then. About a silent omission the pool knows little: the block may be full, the transaction
may be bad, or an earlier one may have stopped `propose`. Only the first place in a selection is beyond doubt.

So all senders wait for that place in one *rotation*, which new ones join at the back. Its front begins each selection
that follows a block by priority which has left a sender out, and is the whole selection after a call that has yielded
nothing. The first sender is then either taken, or *set aside* for a growing time. Both send it to the back, so a
transaction waits at most for those that were there before it, whatever the priorities of later ones.

Simpler rules fail under attack. An omitted transaction is not dropped, because the omission may be temporary, and is
not merely moved to the back, because a stream of new ones with a high priority would stay in front. Only this node's
own selections count, because another leader may be Byzantine.
"""

from collections.abc import Generator, Iterable
from itertools import count, islice, takewhile

from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.mempool.entry import Entry, SenderQueue
from bftkit.chain.protocol.mempool.filler import Filler
from bftkit.chain.protocol.mempool.pool import Pool
from bftkit.chain.protocol.mempool.recheck import Recheck
from bftkit.chain.protocol.mempool.selection import Kind, Selection

ALL = 1 << 30
"""A count that exceeds that of any selection."""

MIN_WINDOW = 64
"""A number of transactions that is cheap to recheck and to offer, however few `propose` takes."""

HOLD_GROWTH = 4
"""How many times longer a sender is set aside than the last time."""

HOLD_TIMEOUTS = 16
"""The longest hold, in leader timeouts. After a failure that has cost a view, it is the shortest."""


class Selector:
    """The selections for the next block, and what earlier ones have shown."""

    def __init__(self, context: Context, pool: Pool, *, searches: bool) -> None:
        self._context = context
        self._settings = context.settings
        self._clock = context.clock
        self._pool = pool
        self._ranking = pool.ranking
        self._searches = searches
        """If False, a payload counts even if it has none of the selected transactions."""
        self._opening = Kind.BEST
        """The first selection for this node's next block."""
        self._next_opening = Kind.BEST
        """The one for the block after it, once the last outcome has been published."""
        self._window = ALL
        """The number of transactions that are selected by priority. Each needs a recheck."""
        self._stride = 1
        """The number of transactions that are selected from the rotation."""
        self._limit = ALL
        """The number of all transactions in a selection. A lost view sets it to 0, and each harmless one doubles it."""
        self._best_taken = 0
        """How many transactions this node's last block by priority has had."""
        self._may_be_waiting = False
        """Whether the calls for the last block have taken nothing, perhaps because `propose` waits for a fuller one."""
        self._sorts = False
        """Whether the rotation's front takes its place by priority, because the application may insist on that."""
        self._pending: set[bytes] = set()
        self.begin(pool.max_payload_bytes, leads=False, is_required=False)

    # --- The calls for one block -------------------------------------------------------------------------------------

    def begin(self, wanted_bytes: int, *, leads: bool, is_required: bool) -> None:
        """Start on a block. A follower only needs to know whether there is any work."""
        self._wanted_bytes = wanted_bytes
        """The room in a selection. Only a first transaction may need more."""
        self._leads = leads
        self._deadline = self._clock.now + self._settings.tick_ms
        self.was_cut_short: bool = False
        """Whether the calls have ended for lack of time, while senders were still waiting."""
        self._recheck: Recheck | None = None
        self._plan = self._kinds(self._opening if leads else Kind.BEST, is_required=is_required)
        self._kind = next(self._plan)

    def _kinds(self, opening: Kind, *, is_required: bool) -> Generator[Kind, Selection]:
        """Yield the kinds of the selections, and receive each one that has yielded no block."""
        if self._leads and not self._limit:
            yield Kind.NOTHING  # no transaction can make this block fail
            if is_required:
                return
        first = yield opening
        while first.has_refusals and not self._is_late:
            first = yield opening
        if not first.entries and (first.problem or not self._is_anyone_waiting()):
            return
        if first.problem and (yield Kind.CONTROL).problem:
            return  # no transaction is to blame
        for calls in count(1):
            if not self._is_anyone_waiting():
                break
            yield Kind.ROTATION
            if self._is_late:
                self.was_cut_short = True
                break
            # The obstacle may be gone. These calls are long, so they follow only the 1st, 2nd, 4th, ... short one.
            if opening is Kind.BEST and calls.bit_count() == 1 and self._has_unheld_sender():
                yield Kind.BEST
        if self._leads:
            self._opening = Kind.BEST  # the rotation has had its time, even if no block follows
        yield Kind.NOTHING

    @property
    def _is_late(self) -> bool:
        return self._clock.now >= self._deadline

    def make(self, pending: set[bytes]) -> Selection | list[Entry]:
        """Return the next selection, without the transactions whose hashes are `pending`, or first some to recheck."""
        self._pending = pending
        recheck = self._recheck = self._recheck or Recheck(self._context, self._pool)
        if batch := recheck.take_batch():
            return batch
        selection = self._compose(self._kind)
        if stale := recheck.stale_among(selection.entries):
            # A block may have invalidated many senders in a row, of which a selection shows only one at a time.
            upcoming = islice(self._ranking.waiting(pending), MIN_WINDOW if recheck.stale_among(selection.front) else 0)
            recheck.begin([*upcoming, *stale])
            if batch := recheck.take_batch():
                return batch
            selection.leave_out(stale)
        self._recheck = None
        return selection

    def _compose(self, kind: Kind) -> Selection:
        if kind in (Kind.NOTHING, Kind.CONTROL):
            return Selection(kind)
        limit = max(1, self._limit)
        is_wary = limit < MIN_WINDOW  # after a lost view, new junk with a high priority must not cost the next one too
        filler = Filler(self._pool, self._pending, self._wanted_bytes, limit)
        if is_wary and kind is not Kind.ROTATION:
            filler.add_front(limit)
        elif kind is not Kind.BEST:
            filler.add_front(self._stride)
        front = filler.entries.copy()
        if not is_wary and kind is not Kind.ROTATION:
            filler.add_best(self._window, moves_held=not self._may_be_waiting, leaves_room=self._window < ALL)
            filler.add_checked(2 * MIN_WINDOW)
            if self._window < ALL:  # no lower priority has needed the room that was left
                filler.add_best(self._window - len(filler.entries), moves_held=True, leaves_room=False)
        if kind is Kind.MIXED and self._sorts:
            return Selection(kind, filler.by_priority(), front)
        return Selection(kind, filler.entries, front)

    def _is_anyone_waiting(self, served: Iterable[Entry] = ()) -> bool:
        """Return whether the rotation has a transaction of another sender than those of some entries."""
        senders = {each.queue for each in served}
        return any(queue not in senders and queue.next_after(self._pending) for queue in self._ranking.rotation)

    def _has_unheld_sender(self) -> bool:
        return any(queue.ticket and not queue.ticket.is_held for queue in self._ranking.rotation)

    # --- Their outcomes ----------------------------------------------------------------------------------------------

    def needs_verdict(self, selection: Selection) -> bool:
        """Return whether `validate` must accept a follower's payload, because it makes a block due."""
        return self._searches and not self._leads and bool(selection.taken)

    def on_outcome(self, selection: Selection) -> bool:
        """Learn from an outcome, and return whether it is the last for this block.

        If `validate` then refuses the block, call this again with the problem.
        """
        is_block = self._is_block(selection)
        if selection.kind is Kind.MIXED and selection.front:
            self._choose_order(selection)
        if selection.taken:
            self._on_taken(selection)
        elif selection.entries and not selection.has_refusals:
            self._on_none_taken(selection)
        is_last = is_block or not self._plan_next(selection)
        self._may_be_waiting = is_last and not selection.taken
        if is_last and self._leads:
            self._next_opening = self._opening_after(selection)
        return is_last

    def _choose_order(self, selection: Selection) -> None:
        """Try the order of priorities after a failure, and keep it for as long as the front gets into the blocks."""
        if self._sorts:
            self._sorts = selection.front[0] in selection.taken
        else:
            self._sorts = bool(selection.problem)

    def _plan_next(self, selection: Selection) -> bool:
        """Choose the selection after one that has yielded no block, and return whether there is any."""
        try:
            self._kind = self._plan.send(selection)
        except StopIteration:
            return False
        return True

    def _is_block(self, selection: Selection) -> bool:
        """Return whether a payload counts. One that has taken nothing would let junk cause a stream of blocks."""
        if selection.contents is None or selection.kind is Kind.CONTROL:
            return False
        if selection.taken or not selection.entries or not self._searches:
            return True
        # `propose` may transform transactions, so that `split` finds none. That is believed once for each.
        has_new = any(each.queue.held_until is None and not each.queue.hold_ms for each in selection.omitted())
        return self._leads and bool(selection.contents) and has_new

    def _on_taken(self, selection: Selection) -> None:
        """Set aside the senders before the first that is taken. A later omission may be for lack of gas."""
        first = selection.taken[0]
        for queue in _senders_of(takewhile(lambda each: each is not first, selection.entries)):
            self._set_aside(queue)
        if self._searches and selection.kind is not Kind.ROTATION:
            takes_all = len(selection.taken) == len(selection.entries) or not selection.omitted()
            if takes_all:
                self._window = ALL
            elif selection.kind is Kind.BEST:  # the rotation's front may have used up the gas
                self._window = max(MIN_WINDOW, 2 * len(selection.taken))

    def _on_none_taken(self, selection: Selection) -> None:
        """Set aside a transaction that was alone. Any one of several may have spoiled the call for the others."""
        entries = selection.entries
        if not selection.problem:
            self._allow_more()
        if len(entries) == 1 and (selection.kind is Kind.ROTATION or not selection.problem):
            self._set_aside(entries[0].queue, selection.problem)
        elif selection.kind is Kind.ROTATION:
            self._stride = len(entries) // 2
        elif not selection.problem:
            self._let_others_pass(entries)

    def _let_others_pass(self, entries: list[Entry]) -> None:
        """Hold some senders back briefly, and the first for longer, because `propose` may have stopped at it."""
        senders = [queue for queue in _senders_of(entries) if queue.held_until is None]
        for queue in senders:
            hold_ms = self._settings.timeout_ms if queue is entries[0].queue else self._settings.tick_ms
            self._ranking.hold(queue, self._clock.now + hold_ms)
        if senders:
            self._window = min(2 * self._window, ALL)

    def _opening_after(self, selection: Selection) -> Kind:
        """Return how the next block begins. The rotation and the priorities alternate while a sender is left out."""
        if selection.kind is Kind.ROTATION or not self._is_anyone_waiting(selection.taken):
            return Kind.BEST
        if selection.entries and not selection.taken:
            return Kind.ROTATION
        return Kind.MIXED if selection.kind is Kind.BEST else Kind.BEST

    def on_published(self, selection: Selection) -> None:
        """Note that a selection has become this node's block."""
        self._allow_more()
        self._opening = self._next_opening
        if selection.kind is Kind.BEST:
            self._best_taken = len(selection.taken)
        elif selection.front and selection.taken:
            self._stride = self._stride_after(selection)
        for entry in selection.front:
            if entry.queue.problem and entry.data in (selection.contents or ()):
                self._ranking.release(entry.queue)

    def _stride_after(self, selection: Selection) -> int:
        """Give the rotation more room, unless it has displaced higher priorities from a full block, or was slow."""
        front = set(selection.front)
        from_front = sum(each in front for each in selection.taken)
        has_displaced = selection.kind is Kind.MIXED and len(selection.taken) - from_front < self._best_taken
        if from_front and has_displaced:
            return 1
        if self._clock.now >= self._deadline + self._settings.tick_ms:
            return max(1, len(front) // 2)
        return 2 * len(front)

    def on_unapplied(self, entries: list[Entry]) -> None:
        """Set aside what this node has proposed in vain, or it would fill one block after another."""
        for queue in _senders_of(entries):
            self._set_aside(queue)
            self._ranking.exclude(queue)

    def on_lost_view(self, selection: Selection, problem: str) -> None:
        """Suspect the first transaction, and start from none, because each further attempt would cost a view."""
        if not selection.entries:
            return
        self._limit = 0
        for queue in _senders_of(selection.entries[:1]):
            hold_ms = max(2 * queue.hold_ms, HOLD_TIMEOUTS * self._settings.timeout_ms)
            self._pool.set_aside(queue, self._clock.now, hold_ms, problem)

    def _allow_more(self) -> None:
        self._limit = min(max(1, 2 * self._limit), ALL)

    def _set_aside(self, queue: SenderQueue, problem: str = "") -> None:
        if queue.is_set_aside and not problem:
            return  # it has only filled up the selection
        longest_ms = HOLD_TIMEOUTS * self._settings.timeout_ms
        hold_ms = min(max(HOLD_GROWTH * queue.hold_ms, self._settings.tick_ms), longest_ms)
        self._pool.set_aside(queue, self._clock.now, hold_ms, problem)


def _senders_of(entries: Iterable[Entry]) -> list[SenderQueue]:
    """List the senders of those entries that are still in the pool."""
    return list(dict.fromkeys(each.queue for each in entries if each.data))
