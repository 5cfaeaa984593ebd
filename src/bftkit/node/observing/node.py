"""An observer inside a program: ``async with ObserverNode.open("net/o1", Counter()) as observer`` runs it."""

from pathlib import Path
from typing import Self

import anyio

from bftkit.app.typed.machine import Application
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.config import check_query
from bftkit.client.following.feed import Feed
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.replies import answer_in
from bftkit.errors import NotReady, Rejected
from bftkit.host.embedding.background import BackgroundTask
from bftkit.node.frontend.local_client import LocalClient
from bftkit.node.frontend.local_reads import query_state
from bftkit.node.history.own_feed import own_feed
from bftkit.node.node import EmbeddedNode
from bftkit.node.observing.parts import ObserverParts
from bftkit.node.observing.runtime import ObserverRuntime
from bftkit.node.observing.status import ObserverStatus
from bftkit.node.runtime import NodeTasks

POLL_S = 0.02
"""Pause between two looks at an observer that is not ready."""


class ObserverNode(EmbeddedNode):
    """A node that follows a group, verifies and executes its blocks, and never votes; enter its context to run it.

    Queries, watches and proofs show its own state. That covers the commands that were submitted through it, but
    perhaps not the newest ones of others. All calls belong into the event loop that has entered it.
    """

    def __init__(self, path: str | Path, machine: Application, *, may_block: bool = False) -> None:
        """Prepare as `open` does; `may_block` is that of `NodeComponents`."""
        self._runtime = ObserverRuntime(self._adopt(machine), ObserverParts(Path(path)), may_block=may_block)
        super().__init__(self._runtime.name, self._runtime.run)
        self.address: str = self._runtime.parts.file.observer.address
        """Where clients and other observers reach it, "host:port"."""
        if (first := self._runtime.parts.first).groups:
            self._number, self._count = first.config.group, len(first.groups)

    @classmethod
    def open(cls, path: str | Path, machine: Application) -> Self:
        """Return the observer whose folder `bftkit observer new` has written; raises ConfigurationError."""
        return cls(path, machine)

    async def _wind_down(self, task: BackgroundTask, *, is_orderly: bool) -> None:
        try:
            if self._runtime.is_running:
                await self._runtime.local.end_session()
        finally:
            self._runtime.stop()
            await task.wait()

    def _node_tasks(self) -> NodeTasks:
        return self._runtime

    def _local(self) -> LocalClient:
        return self._running().local

    def _running(self) -> ObserverRuntime:
        runtime = self._runtime
        if self._home is None or not runtime.is_running or runtime.failure is not None:
            raise NotReady(f"the observer is not running: {runtime.failure or 'it is not open'}", is_final=True)
        self._home.require()
        return runtime

    async def _readable(self, timeout: float) -> ObserverRuntime:
        deadline = anyio.current_time() + timeout
        while why := self._running().service.why_no_reads():
            if anyio.current_time() >= deadline:
                raise NotReady(f"the observer does not answer: {why}")
            await anyio.sleep(POLL_S)
        return self._runtime

    async def read(self, request: bytes, *, timeout: float = 5.0) -> QueryResult:
        """Query the observer's state, and return the answer with its height.

        Raises Rejected or CommandFailed if the query raises, and NotReady without a state after `timeout` seconds.
        """
        loop = (await self._readable(timeout)).apply_loop
        check_query(request, loop.executor.limits)
        outcome = await loop.call(query_state, loop.executor, request)
        if outcome.refusal is not None:
            raise Rejected(outcome.refusal.text)
        return QueryResult(answer_in(outcome.body), outcome.height)

    async def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Return the answer of `read`; `stale_ok` makes no difference here."""
        return (await self.read(request, timeout=timeout)).answer

    async def newest_height(self, *, timeout: float = 5.0) -> int:
        """Return the height of the observer's state; raises as `read`."""
        return (await self._readable(timeout)).apply_loop.executor.height

    def _feed(self) -> Feed:
        return own_feed([self.name], lambda name: self._runtime, self._running, self._running().parts.first)

    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        deadline, runtime = anyio.current_time() + timeout, await self._readable(timeout)
        height = runtime.apply_loop.executor.sessions.last_height
        return await runtime.service.prover.own_proof(runtime.parts.first, row, height, deadline)

    async def status(self) -> ObserverStatus:
        """Return how far the observer is, and its neighbours."""
        return self._running().status()

    async def ready(self) -> None:
        """Wait until the observer has a source, and is in step with it; raises NotReady if it stops."""
        while True:
            if not self._running().why_not_ready():
                return
            await anyio.sleep(POLL_S)
