"""Answer lookups of transactions by hash, and keep their index up to date in the background."""

from collections.abc import Callable
from functools import partial
from time import thread_time
from typing import TypeVar

import anyio
import anyio.to_thread

from bftkit.app.execution.executor import Executor
from bftkit.app.typed.machine import typed_machine_in
from bftkit.client.admin_messages import FOUND_TRANSACTIONS, FindTransaction, FoundTransaction
from bftkit.errors import NotReady
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.node.history.store import BlockStore
from bftkit.node.history.transaction_index import TransactionIndex
from bftkit.replication.member.history.backfill import Backfill

T = TypeVar("T")

CHECK_S = 1.0
"""Interval between checks for segments to index."""

PAUSE_FACTOR = 3
"""Pause after each job, as a multiple of its CPU time. Anonymous users can cause lookups."""


class TransactionServer:
    """Serves `FindTransaction` requests. An application without open commands gets no index and no task."""

    def __init__(self, history: BlockStore, executor: Executor, backfill: Backfill) -> None:
        self._executor, self._backfill = executor, backfill
        self._index, self._is_on_disk = TransactionIndex(history), history.is_on_disk
        self._turn, self._thread = anyio.Lock(), anyio.CapacityLimiter(1)
        self._resume_at = 0.0

    @property
    def _is_needed(self) -> bool:
        typed = typed_machine_in(self._executor.application)
        return typed is not None and any(each.is_open for each in typed.interface.procedures.values())

    async def find(self, request: FindTransaction) -> bytes:
        """Return an encoded `FoundTransaction`, or empty bytes if the history does not contain the transaction.

        Raises:
            NotReady: The transaction may be in a block that is not yet executed, fetched or indexed.
        """
        if not self._is_needed:
            return b""
        is_behind, was_fetching = self._executor.height < request.height, self._backfill.may_fetch()
        if found := await self._work(partial(self._index.find, request.hash)):
            (summary, _), body, index = found
            place = summary.header.height, summary.header.time_ms
            return FOUND_TRANSACTIONS.encode(FoundTransaction(*place, body.commands[index], body.results[index]))
        if is_behind or was_fetching or self._backfill.may_fetch():
            raise NotReady("the node does not have all blocks yet: try again later")
        return b""

    async def _work(self, job: Callable[[], T]) -> T:
        spent_s = 0.0

        def measured() -> T:
            nonlocal spent_s
            began = thread_time()
            try:
                return job()
            finally:
                spent_s = thread_time() - began

        async with self._turn:
            await anyio.sleep_until(self._resume_at)
            try:
                return await anyio.to_thread.run_sync(measured, limiter=self._thread)
            finally:
                self._resume_at = anyio.current_time() + PAUSE_FACTOR * spent_s

    async def run(self) -> None:
        """Index the segments on disk until cancelled, and then close the index."""
        if not (self._is_on_disk and self._is_needed):
            return
        try:
            while True:
                if self._index.is_current or not await self._work(self._index.update):
                    await anyio.sleep(to_next_tick_s(CHECK_S))
        finally:
            with anyio.CancelScope(shield=True):
                async with self._turn:
                    self._index.close()
