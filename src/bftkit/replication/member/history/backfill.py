"""Fetch the blocks that are missing from a node's history, one page at a time.

The source that has used the least time is asked next, so a slow source gets no more time than any other. A source that
lacks the blocks, lies or times out is retried with exponential backoff. No answer ends the backfill, because any answer
may be false. The only durable progress is the stored blocks, from which the gaps are derived again after a restart.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.history.download import GapDownload
from bftkit.replication.member.history.effects import BackfillProgress, HistoryGap, HistoryUpdated, UpdateHistory
from bftkit.replication.member.history.server import transfer_ms
from bftkit.replication.replica.messages import FetchHistory, HistoryPage

TICK_MS = 500
"""Interval between checks for new gaps, new sources and expired timeouts."""

TIMEOUT_MS, MAX_TIMEOUT_MS = 2_000, 32_000
"""Range of a source's timeout for one page. The timeout doubles whenever it expires."""

RETRY_MS, MAX_RETRY_MS = 1_000, 64_000
"""Range of the backoff for a source that did not supply a gap's blocks."""

STALL_MS = 10_000
"""Time without progress after which readers stop waiting, provided that every source has been asked."""

SLOW_MS = 128_000
"""Time to wait for the pages of one segment, after which readers stop waiting and the other gaps get a turn."""

MAX_SOURCES = 1_024
"""Number of sources whose record is kept, so that reconnecting does not clear it."""

FORGED_PAGE = "invalid history page: a block does not match its hash"
UNAVAILABLE = "no reachable node supplies them"
TOO_SLOW = "the other nodes respond too slowly"

Senders = Mapping[Hashable, Callable[[FetchHistory], None]]
"""For each reachable source, the function that sends it a request."""


class ScannedStore(Protocol):
    """The part of a block store that can be read without I/O."""

    is_scan_due: bool
    """Whether gaps may have appeared since the last `UpdateHistory`."""


@dataclass
class _Source:
    spent_ms: int
    timeout_ms: int = TIMEOUT_MS
    retries: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The end and the length of the backoff, keyed by the first height of the gap."""


class _Request(NamedTuple):
    name: Hashable
    sent_at: int
    download: GapDownload


class Backfill:
    """Fills the gaps in the history of a member, a learner or an observer."""

    def __init__(self, context: MemberContext, senders: Callable[[], Senders], is_busy: Callable[[], bool]) -> None:
        """Create an inactive backfill, which sends no request while `is_busy` returns True."""
        self._context, self._senders, self._is_busy = context, senders, is_busy
        self._store: ScannedStore | None = None
        self._gaps: Sequence[HistoryGap] = ()
        self._sources: dict[Hashable, _Source] = {}
        self._download: GapDownload | None = None
        self._asked: _Request | None = None
        self._last_source: Hashable = None
        self._update: UpdateHistory | None = None
        self._progress_at = self._scanned_at = self._resume_at = self._begun_at = context.now
        self._waited_ms = 0
        """The time spent on requests since the last complete download or new gap."""
        self._problem = ""
        """Why the backfill has stalled, or an empty string."""
        self._reported = False, ""

    def start(self, store: ScannedStore) -> None:
        """Begin to fill the gaps of a store that keeps its blocks on disk."""
        self._store = store
        self._context.call_later(0, self._tick)

    @property
    def missing(self) -> int:
        """The number of blocks in the gaps, of which a retention limit may require only some."""
        return sum(gap.last + 1 - gap.first for gap in self._gaps)

    @property
    def status(self) -> str:
        """A description of the missing blocks, or an empty string if the history is complete."""
        if not self._gaps:
            return ""
        blocks = f"{self.missing:,} blocks between heights {self._gaps[-1].first} and {self._gaps[0].last}"
        return f"missing {blocks}: {self._problem}" if self._problem else f"fetching up to {blocks}"

    def may_fetch(self, height: int | None = None) -> bool:
        """Return whether a reader should wait for the missing block at `height`, or for any block if it is None."""
        is_scanning = self._update is not None and not self._update.blocks
        if self._store is not None and (self._store.is_scan_due or is_scanning):
            return True
        return not self._problem and any(height is None or gap.first <= height <= gap.last for gap in self._gaps)

    def _tick(self) -> None:
        self._context.call_later(TICK_MS, self._tick)
        self.advance()

    def advance(self) -> None:
        """Expire the pending request if it is overdue, and take the next step."""
        now, asked = self._context.now, self._asked
        if asked is not None:
            source = self._sources[asked.name]
            if now < asked.sent_at + source.timeout_ms:
                return
            source.timeout_ms = min(2 * source.timeout_ms, MAX_TIMEOUT_MS)
            self._finish(asked, is_useful=False)
        if self._store is None or self._update is not None:
            return
        download = self._download
        # New blocks can push a gap beyond the retention limit, so old results expire.
        is_outdated = download is None and bool(self._gaps) and now >= self._scanned_at + MAX_RETRY_MS
        is_overdue = download is not None and not download.request.offset and now >= self._begun_at + SLOW_MS
        if self._store.is_scan_due or is_outdated or is_overdue or (download is not None and download.is_complete):
            self._flush()
        elif self._gaps and now >= self._resume_at and not self._is_busy():
            self._ask()

    def _flush(self) -> None:
        download, self._download = self._download, None
        self._update = UpdateHistory(download.blocks[::-1], download.gap.revision) if download else UpdateHistory()
        self._context.effects.append(self._update)

    def _ask(self) -> None:
        now, senders = self._context.now, self._senders()
        self._register(senders)
        # The source is chosen before the gap, so that a slow source of one gap cannot hold up the other gaps.
        able: dict[Hashable, HistoryGap] = {}
        for gap in (self._download.gap,) if self._download else self._gaps:
            for name in senders:
                if self._sources[name].retries.get(gap.first, (now,))[0] <= now:
                    able.setdefault(name, gap)
        if able:
            chosen = min(able, key=lambda name: self._sources[name].spent_ms)
            if self._download is None:
                self._download, self._begun_at = GapDownload(able[chosen]), now
            # All pieces of a body come from one source. Otherwise one faulty peer could spoil every attempt.
            if not self._download.request.offset or self._last_source not in able:
                self._download.drop_pieces()
                self._last_source = chosen
            self._asked = _Request(self._last_source, now, self._download)
            senders[self._last_source](self._download.request)
        elif self._download is not None:
            self._flush()
        elif now >= self._progress_at + STALL_MS:
            self._report(UNAVAILABLE)

    def _register(self, senders: Senders) -> None:
        """Create records for new sources, which start last in line so that a new name brings no advantage."""
        sources = self._sources
        spent_ms = max((sources[name].spent_ms for name in senders if name in sources), default=0)
        for name in senders:
            sources[name] = sources.pop(name, _Source(spent_ms))
        while len(sources) > max(MAX_SOURCES, len(senders)):
            del sources[next(iter(sources))]

    def on_page(self, name: Hashable, page: HistoryPage) -> bool:
        """Verify a page, and return False if it proves that its source is faulty.

        A page that does not answer the pending request is ignored, because it may only be late.
        """
        context, asked = self._context, self._asked
        if asked is None or (name, page.request) != (asked.name, asked.download.request):
            return True
        is_valid = asked.download.add(page)
        self._finish(asked, is_useful=is_valid and bool(page.summaries))
        # A peer's share of the rate limit shrinks with f, and exceeding it would delay that peer's votes.
        pause_ms = transfer_ms(page) * max(1, context.settings.membership.quorum.faults)
        self._sources[name].spent_ms += pause_ms
        self._resume_at = context.now + pause_ms
        context.timers.set(self.advance, self._resume_at)
        return is_valid

    def _finish(self, asked: _Request, *, is_useful: bool) -> None:
        now, source, download = self._context.now, self._sources[asked.name], asked.download
        self._asked = None
        source.spent_ms += now - asked.sent_at
        self._waited_ms = 0 if download.is_complete else self._waited_ms + now - asked.sent_at
        if self._waited_ms >= SLOW_MS:
            self._report(self._problem or TOO_SLOW)
        if not is_useful:
            backoff_ms = min(max(RETRY_MS, 2 * source.retries.get(download.gap.first, (0, 0))[1]), MAX_RETRY_MS)
            source.retries[download.gap.first] = now + backoff_ms, backoff_ms
            download.drop_pieces()
            if not download.blocks:
                self._download = None
        elif not download.request.offset:
            source.retries.pop(download.gap.first, None)

    def on_updated(self, result: HistoryUpdated) -> None:
        """Continue with the gaps that remain."""
        now, problem = self._context.now, result.problem or self._problem
        ends, firsts = {gap.last for gap in self._gaps}, {gap.first for gap in result.gaps}
        if result.problem:
            self._resume_at = now + MAX_RETRY_MS
        elif not result.gaps or any(gap.last not in ends for gap in result.gaps):
            if not (result.gaps and self._update and self._update.blocks):
                self._waited_ms = 0
            self._progress_at, problem = now, "" if self._waited_ms < SLOW_MS else TOO_SLOW
        self._gaps, self._update, self._scanned_at = result.gaps, None, now
        for source in self._sources.values():
            source.retries = {first: retry for first, retry in source.retries.items() if first in firsts}
        self._report(problem)
        self._context.call_later(1, self.advance)

    def _report(self, problem: str) -> None:
        self._problem = problem
        if self._reported != (state := (bool(self._gaps), problem)):
            self._reported = state
            self._context.effects.append(BackfillProgress(self.status or "complete", bool(problem)))
