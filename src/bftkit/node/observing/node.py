"""An observer inside a program: ``async with ObserverNode.open("net/o1", Counter()) as observer`` runs it."""

from collections.abc import Sequence
from pathlib import Path
from typing import Self

import anyio

from bftkit.app.execution.machine_check import require_machine
from bftkit.app.execution.requests import OBSERVERS_HOLDER
from bftkit.app.typed.calls import RowProofs, TypedCalls
from bftkit.app.typed.machine import Application, state_machine_of, typed_machine_in
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.client import Client
from bftkit.client.config import ClientSettings, check_query
from bftkit.client.following.feed import Feed
from bftkit.client.following.subscriptions import Subscriptions
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.replies import answer_in
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import NotReady, Rejected
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.embedding.lifetime import BackgroundNode
from bftkit.node.frontend.local_client import LocalConnector
from bftkit.node.frontend.local_reads import query_state
from bftkit.node.history.own_feed import own_feed
from bftkit.node.monitoring.event_stream import EventStream
from bftkit.node.observing.parts import ObserverParts
from bftkit.node.observing.runtime import ObserverRuntime
from bftkit.node.observing.status import ObserverStatus
from bftkit.protocol.wire.auth import SigningKey

POLL_S = 0.02
"""Pause between two looks at an observer that is not ready."""


class ObserverNode(BackgroundNode, TypedCalls, RowProofs, Subscriptions):
    """A node that follows a group, verifies and executes its blocks, and never votes; enter its context to run it.

    Queries, watches and proofs show its own state. That covers the commands that were submitted through it, but
    perhaps not the newest ones of others. All calls belong into the event loop that has entered it.
    """

    def __init__(self, path: str | Path, machine: Application, *, may_block: bool = False) -> None:
        """Prepare as `open` does; `may_block` is that of `NodeComponents`."""
        machine = state_machine_of(machine)
        require_machine(machine)
        self._program = typed.interface.program if (typed := typed_machine_in(machine)) else None
        self._runtime = ObserverRuntime(machine, ObserverParts(Path(path)), may_block=may_block)
        super().__init__(self._runtime.name, self._runtime.run)
        self.address: str = self._runtime.parts.file.observer.address
        """Where clients and other observers reach it, "host:port"."""
        if (first := self._runtime.parts.first).groups:
            self._number, self._count = first.config.group, len(first.groups)
        self._client: tuple[Client, LocalConnector] | None = None
        self._opening = anyio.Lock(fast_acquire=True)

    @classmethod
    def open(cls, path: str | Path, machine: Application) -> Self:
        """Return the observer whose folder `bftkit observer new` has written; raises ConfigurationError."""
        return cls(path, machine)

    async def _wind_down(self, task: BackgroundTask, *, is_orderly: bool) -> None:
        try:
            if self._client is not None:
                await self._client[0].close()
        finally:
            self._runtime.stop()
            await task.wait()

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

    async def _writer(self, timeout: float) -> tuple[Client, float]:
        """Return the program's client, which its first command opens, and the seconds that are left of a timeout."""
        runtime = self._running()
        limits = runtime.machine.chain.newest.config.limits
        with anyio.move_on_after(timeout) as scope:
            async with self._opening:
                self._client = self._client or await self._open_client(timeout)
            client, connector = self._client
            if connector.sink is not None:
                connector.sink.use_limits(limits)
            return client, scope.deadline - anyio.current_time()
        raise NotReady(f"the group has opened no session within {timeout:g} s; {runtime.why_not_ready()}".rstrip("; "))

    async def _open_client(self, timeout: float) -> tuple[Client, LocalConnector]:
        runtime, key = self._runtime, SigningKey.generate()
        connector = LocalConnector(key.public_key, runtime.clients, OBSERVERS_HOLDER)
        policy = SessionPolicy().fitting(runtime.parts.first.config.limits)
        settings = ClientSettings(
            names=(self.name,),
            holder=OBSERVERS_HOLDER,
            policy=policy,
            open_timeout_s=timeout,
            group=self._number if self._count > 1 else None,
        )
        return await Client(
            key, runtime.machine.requests.domain, Quorum.of(FaultModel.CRASH, 1), connector, settings
        ), connector

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Pass a command on to the members, and return once this observer has executed it; raises as `Node.submit`."""
        client, timeout = await self._writer(timeout)
        return await client.submit(command, timeout=timeout)

    async def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit commands in order, and return once all are executed; raises as `submit`."""
        client, timeout = await self._writer(timeout)
        return await client.submit_many(commands, timeout=timeout)

    async def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Continue to wait for a command that timed out; it is still executed at most once."""
        client, timeout = await self._writer(timeout)
        return await client.resubmit(command_id, timeout=timeout)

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

    def events(self) -> EventStream:
        """Return the events from now on, as `Node.events` does."""
        return self._runtime.events()

    async def ready(self) -> None:
        """Wait until the observer has a source, and is in step with it; raises NotReady if it stops."""
        while True:
            if not self._running().why_not_ready():
                return
            await anyio.sleep(POLL_S)

    async def run_until_stopped(self) -> None:
        """Wait until the observer has stopped; raises why it has failed, if it has."""
        await self._runtime.ended.wait()
        if self._runtime.failure is not None:
            raise self._runtime.failure

    def stop(self) -> None:
        """Let the observer end; `run_until_stopped` waits for that."""
        self._runtime.stop()
