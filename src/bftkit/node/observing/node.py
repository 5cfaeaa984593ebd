"""Embed an observer in a program: ``async with ObserverNode.open("net/o1", Counter()) as observer``."""

from functools import cached_property
from pathlib import Path
from typing import Self

import anyio

from bftkit.app.typed.machine import Application
from bftkit.app.typed.relay import Relay
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.config import check_query
from bftkit.client.following.feed import Feed
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.replies import answer_in, blame_slow_code
from bftkit.errors import NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.node.frontend.local_client import LocalClient
from bftkit.node.history.own_feed import own_feed
from bftkit.node.node import EmbeddedNode
from bftkit.node.observing.parts import ObserverParts
from bftkit.node.observing.runtime import ObserverRuntime
from bftkit.node.observing.status import ObserverStatus
from bftkit.node.runtime import NodeTasks

POLL_S = 0.02
"""Polling interval while waiting for an observer to become ready."""


class ObserverNode(EmbeddedNode):
    """A non-voting node that verifies and executes a group's blocks.

    Run an observer with ``async with``.

    Queries, watches and proofs use the observer's local state. That state reflects the commands submitted through this
    observer, but may lack recent commands from other clients. All calls must be made on the event loop that started the
    observer.
    """

    def __init__(self, path: str | Path, machine: Application, *, may_block: bool = False) -> None:
        """Load the observer's configuration.

        Args:
            path: The directory created by `bftkit observer new`.
            machine: The application instance.
            may_block: Whether short writes and commands may block the event loop.

        Raises:
            ConfigurationError: The observer's files or the application are invalid.
        """
        self._runtime = ObserverRuntime(self._adopt(machine), ObserverParts(Path(path)), may_block=may_block)
        super().__init__(self._runtime.name, self._runtime.run)
        self.address: str = self._runtime.parts.file.observer.address
        """The "host:port" address at which clients and other observers reach this observer."""

    @classmethod
    def open(cls, path: str | Path, machine: Application) -> Self:
        """Create an observer from its configuration files.

        Args:
            path: The directory created by `bftkit observer new`.
            machine: The application instance.

        Returns:
            The observer, not yet running. Start it with ``async with``.

        Raises:
            ConfigurationError: The observer's files or the application are invalid.
        """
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
                raise NotReady(f"the observer cannot serve reads: {why}")
            await anyio.sleep(POLL_S)
        return self._runtime

    async def read(self, request: bytes, *, timeout: float = 5.0) -> QueryResult:
        """Query the observer's local state.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The answer and the height at which it was read.

        Raises:
            Rejected: The query was refused, or it or its answer is too large.
            CommandFailed: The query raised an exception.
            NotReady: The observer had no readable state within the timeout.
        """
        deadline = anyio.current_time() + timeout
        runtime = await self._readable(timeout)
        check_query(request, runtime.apply_loop.executor.limits)
        try:
            outcome = await runtime.service.reads.stale_outcome(
                request, deadline - anyio.current_time(), runtime.slow_code.activity
            )
        except NotReady as error:
            blame_slow_code(error, runtime.slow_code.activity())
            raise
        return QueryResult(answer_in(outcome.body), outcome.height)

    async def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Query the observer's local state.

        The possible errors are the same as for `read`.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.
            stale_ok: Ignored, because an observer's state may always be stale.

        Returns:
            The state machine's answer.
        """
        return (await self.read(request, timeout=timeout)).answer

    @cached_property
    def _relay(self) -> Relay:
        return Relay(self.query)

    async def newest_height(self, *, timeout: float = 5.0) -> int:
        """Get the height of the observer's local state.

        Args:
            timeout: Maximum time to wait, in seconds.

        Returns:
            The height of the last executed block.

        Raises:
            NotReady: The observer had no readable state within the timeout.
        """
        return (await self._readable(timeout)).apply_loop.executor.height

    def _feed(self) -> Feed:
        return own_feed([self.name], lambda name: self._runtime, self._running, self._running().parts.first)

    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        deadline, runtime = anyio.current_time() + timeout, await self._readable(timeout)
        height = runtime.apply_loop.executor.height
        return await runtime.service.prover.own_proof(runtime.parts.first, row, height, deadline)

    async def status(self) -> ObserverStatus:
        """Get the status of this observer.

        Returns:
            The observer's progress and connections.

        Raises:
            NotReady: The observer is not running.
        """
        return self._running().status()

    async def ready(self) -> None:
        """Wait until the observer has connected to a source and caught up with it.

        Raises:
            NotReady: The observer is not running.
        """
        while True:
            if not self._running().why_not_ready():
                return
            await anyio.sleep(POLL_S)
