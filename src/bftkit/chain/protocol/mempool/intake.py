"""The way of a transaction into the pool, and out of it.

Duplicates are removed, and then come the stateless and the stateful check. After each block the admitted transactions
are stale, and get the stateful check again. A transaction leaves when a block applies it, when it fails that check or
expires, or when the application removes it.
"""

from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from itertools import takewhile
from operator import attrgetter
from typing import Any, NamedTuple

from bftkit.chain.formats.block import Block
from bftkit.chain.formats.messages import BATCH_BYTES
from bftkit.chain.protocol.context import Context
from bftkit.chain.protocol.events import Admit
from bftkit.chain.protocol.mempool.check import Verdict
from bftkit.chain.protocol.mempool.entrance import Entrance
from bftkit.chain.protocol.mempool.entry import ENTRY_BYTES, Entry, first_batch
from bftkit.chain.protocol.mempool.inboxes import Inbox, Inboxes
from bftkit.chain.protocol.mempool.outcomes import Outcomes
from bftkit.chain.protocol.mempool.payloads import Payloads
from bftkit.chain.protocol.mempool.pool import FULL, OVERLOADED, PEER_DIVISOR, Admission, Pool
from bftkit.chain.protocol.mempool.selection import Selection
from bftkit.chain.protocol.mempool.selector import Selector
from bftkit.chain.protocol.settings import MempoolRules
from bftkit.errors import ApplicationError

RECHECK_BYTES = 8 << 10
"""How much the transactions of a routine recheck may count towards the pool's size, on average."""

SUSPECT_DIVISOR = 16
"""Into how many parts a cancelled recheck is divided, if it is unknown which transaction has hung."""


class _Asked(NamedTuple):
    """The transactions of one stateful check, in the order of its values."""

    stale: list[Entry]
    new: list[Entry]


class Intake:
    """A pool, and the transactions on their way into it."""

    def __init__(self, context: Context, rules: MempoolRules) -> None:
        self._settings = context.settings
        self._pace = context.pace
        self._clock = context.clock
        self._outputs = context.outputs
        self._rules = rules
        self._own = context.settings.key
        self.check: Callable[[bytes], Any] = rules.check
        self._verdicts: dict[bytes, Verdict] = {}
        """The valid transactions in the proposals for the next block, which the application has had checked."""
        self._verdict_bytes = 0
        self.outcomes: Outcomes = Outcomes(context)
        self.inboxes: Inboxes = Inboxes(context, self.outcomes, self._is_settled, self._verdicts)
        self.pool: Pool = Pool(self._own, rules.max_bytes, rules.max_per_sender, self.outcomes.on_dropped)
        self._entrance = Entrance(context)
        self._report_at = self._clock.now
        self.selector: Selector = Selector(context, self.pool, searches=rules.searches)
        self.payloads: Payloads = Payloads(context.outputs, rules.split)
        self._forgotten: list[bytes] = []
        """The executed transactions that may be submitted again after the commit."""
        self._longest = 0
        """The length of the longest transaction that may be in the pool."""
        self._rechecks = 0
        """The number of stale transactions for the next stateful check."""
        self._continued_in = -1
        """The last version of the state in which a tick has gone on with the recheck."""
        self._ticked_version = 0
        self._openings = 0
        """The pool's openings when the node was last told of new work."""
        self._asked = _Asked([], [])
        self._unanswered: list[Entry] = []
        """The new transactions that a cancelled stateful check has not reached."""

    @property
    def max_length(self) -> int:
        """The length of the longest transaction. One that rarely fits would hold its place in the pool for free."""
        room = (self._rules.max_bytes // PEER_DIVISOR - ENTRY_BYTES) // 2
        return min(BATCH_BYTES, self.pool.max_payload_bytes // 2, room)

    # --- Arrival, and the stateless check ----------------------------------------------------------------------------

    def submit(self, data: bytes) -> None:
        """Queue a transaction of this node's own user, who limits their number."""
        self.inboxes.add_own(data)
        if self.outcomes.banned:
            self.outcomes.lift_ban(sha256(data).digest())

    def take(self, count: int) -> list[Entry]:
        """Return about `count` new transactions that need the stateless check."""
        return self.inboxes.take(count, self.max_length)

    def _is_settled(self, inbox: Inbox, digest: bytes, length: int, max_length: int) -> bool:
        """Deal with a transaction that is final, admitted, banned or of a wrong length, and return whether it is."""
        outcomes = self.outcomes
        if inbox.key == self._own:
            outcomes.watch(digest)
        if digest in outcomes.final:
            outcomes.tell(digest, height=outcomes.final[digest])
        elif entry := self.pool.entries.get(digest):
            outcomes.tell(digest)
            entry.note_copy(inbox.key, has_power=inbox.has_power)
            if inbox.has_power:  # that validator may be waiting for a block with it
                self.pool.ranking.forgive(entry.queue)
        elif digest in outcomes.banned and (reason := outcomes.why_banned(digest)):
            outcomes.on_dropped(digest, reason)
        elif not 0 < length <= max_length:
            outcomes.on_dropped(digest, f"it has {length:,} bytes, but the limits are 1 and {max_length:,}")
        else:
            if length > self._longest and digest not in self.inboxes.pending:
                self._longest = length
            return False
        return True

    def verdict_of(self, digest: bytes) -> Verdict | None:
        """Return the outcome of the stateless check for a transaction, if it is known."""
        entry = self.pool.entries.get(digest) or self.inboxes.pending.get(digest)
        if entry is not None and entry.verdict is not None:
            return entry.verdict
        return self._verdicts.get(digest)

    def remember(self, digest: bytes, length: int, verdict: Verdict) -> None:
        """Keep the verdict on a transaction in a proposal until the next block is final."""
        self._verdict_bytes += 2 * length + ENTRY_BYTES
        if self._verdict_bytes <= self._rules.max_bytes and not verdict.problem:
            self._verdicts[digest] = verdict

    # --- The stateful check ------------------------------------------------------------------------------------------

    @property
    def is_stale(self) -> bool:
        """Whether the recheck after a block is due. Further ones wait for `propose`, or they could keep it out."""
        return self._rechecks > 0 and self._continued_in != self.pool.version

    def next_call(self) -> Admit | None:
        """Return the stateful check for some stale transactions, and for those that have passed the stateless one."""
        if not (self.inboxes.has_news or self._rechecks):
            return None
        stale: list[Entry] = []
        if self._rechecks:
            due = self.pool.stale(self._rechecks, self._rechecks * RECHECK_BYTES)
            stale = first_batch(due, len(due))
            self._rechecks = len(due) - len(stale)
            has_suspect = bool(stale) and min(map(attrgetter("batch_limit"), stale)) <= len(stale)
            if self._rechecks or has_suspect:
                return self._ask(stale, [])
        new = self._take_new()
        if new or stale:
            return self._ask(stale, new)
        self.inboxes.acknowledge()
        return None

    def _take_new(self) -> list[Entry]:
        new = self._unanswered
        self._unanswered = []
        self.inboxes.note_news()
        while self.inboxes.has_news and not new:
            new = self.inboxes.release()
            if not self._rules.evicts:
                new = self._fitting(new)
        return new

    def _fitting(self, entries: list[Entry]) -> list[Entry]:
        """Refuse the transactions for which the pool, or their source's share of it, has no room.

        Peers without power can be many, so they leave one share free for the validators and this node's own user.
        """
        max_bytes = self._rules.max_bytes
        max_share = max_bytes // PEER_DIVISOR
        shares = {key: each.size for key, each in self.pool.sources.items()}
        size = self.pool.size
        fitting = []
        for entry in entries:
            if (
                entry.other_sources and entry.source != self._own
            ):  # a peer whose share is full may have been the first to send it
                entry.source = min((entry.source, *entry.other_sources), key=lambda key: shares.get(key, 0))
            is_own = entry.source == self._own
            share = shares.get(entry.source, 0) + entry.size
            reserved = 0 if is_own or entry.payer is None else max_share
            fits_share = is_own or share <= max_share
            if is_own and self._entrance.is_closed(share - entry.size):
                self.inboxes.finish(entry)
                self._refuse_surplus(entry)
            elif fits_share and size + entry.size <= max_bytes - reserved:
                size += entry.size
                shares[entry.source] = share
                fitting.append(entry)
            else:
                self.inboxes.finish(entry)
                self.outcomes.on_dropped(entry.hash, FULL)
        return fitting

    def _ask(self, stale: list[Entry], new: list[Entry]) -> Admit:
        stale = sorted(stale, key=attrgetter("arrival"))
        self._asked = _Asked(stale, new)
        return Admit([entry.verdict.value for entry in stale + new if entry.verdict])

    def payers(self) -> list[bytes | None]:
        """Return the peer, if any, that pays for each value of the outstanding `Admit`. A recheck is free."""
        stale, new = self._asked
        return [None] * len(stale) + [entry.payer for entry in new]

    def on_admissions(self, answers: Sequence[Admission | str | ApplicationError]) -> bool:
        """Apply the answer to an `Admit`, and return whether the pool has anything new to propose."""
        stale, new = self._asked
        self._asked = _Asked([], [])
        if not answers:
            stale = self._suspect(stale, len(stale) + len(new))
            answers = ["admit has not returned in time"] * (len(stale) + len(new))
        if faults := [each for each in answers if isinstance(each, ApplicationError)]:
            self._outputs.report("admit-failed", f"refused a transaction: {faults[0]}")
        admissions = [each if isinstance(each, Admission) else str(each) for each in answers]
        for_stale = admissions[: len(stale)]
        for_new = admissions[len(stale) :]
        answered = new[: len(for_new)]
        self._unanswered += new[len(for_new) :]
        if self._unanswered:
            self.inboxes.note_news()
        self.pool.recheck(stale[: len(for_stale)], for_stale)
        for entry, admission in zip(answered, for_new, strict=True):
            self._admit(entry, admission)
        self.inboxes.acknowledge()
        return self._take_openings() or any(entry.hash in self.pool.entries and entry.is_ready for entry in answered)

    def _suspect(self, stale: list[Entry], count: int) -> list[Entry]:
        """Divide a check of `count` transactions, any of which may have hung. Return a stale one that was alone."""
        self._rechecks = 0
        for entry in stale:
            entry.batch_limit = max(1, count // SUSPECT_DIVISOR)
        return stale if count == 1 else []

    def _admit(self, entry: Entry, admission: Admission | str) -> None:
        outcomes = self.outcomes
        self.inboxes.finish(entry)
        if entry.hash in outcomes.final:
            return  # it has waited for another call, and a block has come first
        if isinstance(admission, str):
            outcomes.on_dropped(entry.hash, admission)
        elif entry.hash in outcomes.banned and (reason := outcomes.why_banned(entry.hash)):
            outcomes.on_dropped(entry.hash, reason)
        else:
            entry.admitted_at = entry.repeated_at = self._clock.now
            if entry.source == self._own:
                self._add_own(entry, admission)
            else:
                self.pool.add(entry, admission, has_power=self.inboxes.has_power(entry.source))
            if entry.hash in self.pool.entries:
                outcomes.tell(entry.hash)

    def _add_own(self, entry: Entry, admission: Admission) -> None:
        """Add a transaction of this node's user. Under an overload, it must displace one with a lower priority."""
        pool = self.pool
        held_bytes = pool.own_bytes
        is_closed = self._rules.evicts and self._entrance.is_closed(held_bytes)
        if is_closed and admission.priority <= pool.sources[self._own].worst().floor:
            self._refuse_surplus(entry)
            return
        pool.add(entry, admission, has_power=True)
        while is_closed and pool.own_bytes > held_bytes:
            pool.shed_own()
        if entry.hash in pool.entries:
            self._entrance.on_admitted(entry, len(pool.entries))

    def _refuse_surplus(self, entry: Entry) -> None:
        self.outcomes.on_dropped(entry.hash, OVERLOADED)
        if self._clock.now >= self._report_at:
            self._report_at = self._clock.now + self._pace.timeout_ms
            self._outputs.report(
                "overloaded", "this node refuses transactions, which come faster than the chain commits"
            )

    def _take_openings(self) -> bool:
        """Return whether a sender has become available for selections since the last call."""
        before = self._openings
        self._openings = self.pool.ranking.openings
        return before != self._openings

    def select(self, pending: Sequence[Block]) -> Selection | Admit:
        """Return the selection for the block after these, or first the stateful check for its stale transactions.

        The transactions of a block that has died are selected again.
        """
        selection = self.selector.make(self.payloads.pending_hashes(pending))
        return selection if isinstance(selection, Selection) else self._ask(selection, [])

    def skippable(self, blocks: Sequence[Block]) -> set[bytes]:
        """Return the hashes of the transactions in open blocks, unless a peer's stateful check must see them all.

        It must if each verdict depends on the earlier ones, which shows in a recheck of the whole pool.
        """
        is_ordered = self._rules.rechecks >= self._rules.max_bytes // ENTRY_BYTES
        return set() if is_ordered or not blocks else self.payloads.pending_hashes(blocks)

    # --- Leaving -----------------------------------------------------------------------------------------------------

    def on_executed(self, block: Block, unapplied: Iterable[bytes]) -> list[Entry]:
        """Remove and return the transactions that a block has applied, which the stateful check would now refuse."""
        entries = self.pool.entries
        hashes = self.payloads.take(block)
        kept = {sha256(data).digest() for data in unapplied}
        applied = [digest for digest in hashes if digest not in kept] if kept else hashes
        self.outcomes.on_executed(applied)
        removed = list(dict.fromkeys([entries[digest] for digest in applied if digest in entries]))
        held_bytes = self.pool.own_bytes
        self.pool.remove_all(removed)
        own = [entry for entry in removed if entry.source == self._own]
        self._entrance.on_executed(own, held_bytes - self.pool.own_bytes)
        if kept and block.proposer == self._own:  # another proposer must not be able to delay a transaction
            self.selector.on_unapplied([entries[digest] for digest in hashes if digest in entries])
        return removed

    def take_back(self, unapplied: Iterable[bytes]) -> None:
        """Undo `on_executed` for the transactions that only the commit has shown to be unapplied.

        They have left the pool, so the node with the receipt submits them again, and gossips them.
        """
        for data in unapplied:
            if self.outcomes.take_back(sha256(data).digest()):
                self.submit(data)

    def on_committed(self, height: int) -> None:
        """Report the executed block's transactions as final. The others are stale."""
        self.outcomes.on_committed(height)
        in_flight_ms = self._pace.timeout_ms // 2
        for digest in self._forgotten:
            self.outcomes.forget(digest)
            self._ban(digest, "it has just been in a block", in_flight_ms)
            self.inboxes.discard(digest)
        self._forgotten = []
        self.outcomes.forget_oldest()
        self._verdicts.clear()
        self._verdict_bytes = 0
        self._rechecks = self._rules.rechecks  # also if the pool is empty, so that new transactions precede `propose`
        self.pool.on_new_state()

    def on_restored(self) -> None:
        """Drop all transactions, because the blocks that a snapshot has replaced may have any of them."""
        reason = "this node has skipped blocks by restoring a snapshot, so the transaction may be final"
        self.outcomes.drop_uncommitted(reason)
        self.pool.remove_all(list(self.pool.entries.values()), reason)
        self.on_committed(0)

    def tick(self) -> bool:
        """Drop what has expired, go on with the recheck, and return whether the pool has anything new to propose."""
        pool = self.pool
        self._drop_expired()
        is_limit_lowered = self.max_length < self._longest
        if is_limit_lowered:
            self._drop_too_long()
        is_idle = self._ticked_version == pool.version and not self._rechecks
        if is_idle and pool.stale(1, 1):
            self._rechecks = self._rules.rechecks
            self._continued_in = pool.version
        self._ticked_version = pool.version
        pool.ranking.end_holds(self._clock.now)
        return self._take_openings() or is_limit_lowered

    def _drop_expired(self) -> None:
        lifetime_ms = 1_000 * self._rules.lifetime_s
        latest = self._clock.now - lifetime_ms
        for entry in list(takewhile(lambda each: each.admitted_at <= latest, self.pool.entries.values())):
            # The peers' copies expire at about the same time. A later one has probably been submitted again.
            self._ban(entry.hash, f"it has expired: {_obstacle(entry)}", lifetime_ms // 60)

    def _drop_too_long(self) -> None:
        self._longest = self.max_length
        for entry in list(self.pool.entries.values()):
            if len(entry.data) > self._longest:
                self.pool.remove(entry, "the payload limit was lowered")

    def remove(self, hashes: Iterable[bytes], reason: str) -> None:
        """Drop transactions for the application, and refuse the peers' copies for as long as those may live."""
        for digest in hashes:
            if reason:
                self._ban(digest, reason, 1_000 * self._rules.lifetime_s)
            else:
                self._forgotten.append(digest)

    def _ban(self, digest: bytes, reason: str, duration_ms: int) -> None:
        self.outcomes.ban(digest, reason, duration_ms)
        if entry := self.pool.entries.get(digest):
            self.pool.remove(entry, reason)


def _obstacle(entry: Entry) -> str:
    if not entry.is_ready:
        return "an earlier sequence number of its sender has not arrived"
    if entry.queue.problem:
        return f"a block with it has failed: {entry.queue.problem}"
    return "propose omits it" if entry.queue.hold_ms else "no leader has proposed it"
