"""Group fsync: make the log durable beside the replica loop.

One sync covers all records that were appended since the last one. While syncs are short and rare, they run in place at
the end of a turn, because waking a task would cost more.
"""

from collections.abc import Callable
from contextlib import suppress
from time import perf_counter_ns

import anyio

from bftkit.errors import StorageFull
from bftkit.failpoints.failpoints import Hit
from bftkit.node.inline_work import BlockingWorker
from bftkit.node.monitoring.counters import ReplicaLoopCounters
from bftkit.storage.wal.log import Log

LITTLE_BYTES = 32 * 1024
"""Most bytes that are written and synced in place."""

FULL_DISK_RETRY_S = 0.5
"""Pause before another attempt to write to a full disk."""


class LogSync:
    """Syncs the log on request, and trims it afterwards."""

    def __init__(
        self,
        log: Log,
        counters: ReplicaLoopCounters,
        durable: Callable[[int], None],
        disk_filled: Callable[[bool], None],
        hit: Hit,
        *,
        may_block: bool = False,
    ) -> None:
        """`durable` is called with the last durable index, `disk_filled` with whether the disk has become full.

        `may_block` lets short syncs run on the event loop, see `BlockingWorker`.
        """
        self._log = log
        self._counters = counters
        self._durable = durable
        self._disk_filled = disk_filled
        self._hit = hit
        self.disk_is_full: bool = False
        """Whether the last attempt has found no space."""
        self.running: int | None = None
        """Number of the sync that is in progress; any thread may read it."""
        self._worker = BlockingWorker(may_block=may_block, pauses=True)
        self._wanted = anyio.Event()
        self._is_syncing = False
        """Whether `run` has begun a sync, and not yet reported its end."""
        self._asked = 0
        """Time of the first request for the next sync."""
        self._trim_below = 0

    def trim(self, below_index: int) -> None:
        """Delete the records below an index after the next sync."""
        self._trim_below = max(self._trim_below, below_index)

    @property
    def has_to_trim(self) -> bool:
        """Return whether the next sync also trims the log."""
        return self._trim_below > 0

    def ask(self) -> None:
        """Sync the log: in place if there is little to write and the disk is fast, else soon.

        During a sync this does nothing: that one may suffice. If it does not, `durable` must ask again.
        """
        if self._is_syncing:
            return
        is_little = not self._trim_below and self._log.buffered_bytes <= LITTLE_BYTES
        # Leave long syncs to `run`. It also makes the pauses between attempts while the disk is full.
        if not is_little or self.disk_is_full or self._wanted.is_set() or not self._worker.runs_inline():
            self.ask_later()
            return
        began = perf_counter_ns()
        try:
            durable = self._worker.do_in_place(self.sync)
        except StorageFull:
            self.ask_later()  # `run` reports the full disk if it fails again
            return
        self._note(durable, began)

    def ask_later(self) -> None:
        """Sync the log soon, but not within this call: for callers in the middle of a turn."""
        if not self._wanted.is_set():
            self._asked = perf_counter_ns()
            self._wanted.set()

    async def run(self) -> None:
        """Sync on request until cancelled. Raises StorageError, which stops the node."""
        while True:
            await self._wanted.wait()
            self._wanted = anyio.Event()
            below, self._trim_below = self._trim_below, 0
            began = perf_counter_ns()
            self._counters.sync_waited_us += (began - self._asked) // 1_000
            self._is_syncing = True
            try:
                is_little = not below and self._log.buffered_bytes <= LITTLE_BYTES
                durable = await self._worker.do(self.sync, below, is_little=is_little)
            except StorageFull:
                # Nothing is lost, and the outputs that wait for these records stay back. Try again until there is
                # space.
                self._counters.disk_full += 1
                if not self.disk_is_full:
                    self.disk_is_full = True
                    self._disk_filled(True)
                # The failed attempt has trimmed nothing, so keep the request for the next one.
                self.trim(below)
                self.ask_later()
                await anyio.sleep(FULL_DISK_RETRY_S)
                continue
            finally:
                self._is_syncing = False
            if self.disk_is_full:
                self.disk_is_full = False
                self._disk_filled(False)
            self._note(durable, began)

    def sync(self, trim_below: int = 0) -> int:
        """Write and sync all appended records, then trim the log; return the last durable index."""
        self.running = self._counters.fsyncs + self._counters.disk_full
        try:
            return self._sync_and_trim(trim_below)
        finally:
            self.running = None

    def _sync_and_trim(self, trim_below: int) -> int:
        self._hit("shard.before_sync")
        durable = self._log.flush_and_sync()
        self._hit("shard.after_sync")
        # Only after the sync: the old records may be needed until their successors are durable.
        if trim_below:
            self._hit("shard.before_trim")
            with suppress(StorageFull):  # trimming writes the mark; the next trim deletes these records, too
                self._log.trim(trim_below)
        return durable

    def _note(self, durable: int, began: int) -> None:
        self._counters.fsyncs += 1
        self._counters.sync_us += (perf_counter_ns() - began) // 1_000
        self._durable(durable)
