"""A member of a group inside a program: ``async with Node.open("net/n0", Counter()) as node`` runs it."""

from abc import abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Self

import anyio

from bftkit.app.execution.executor import READY_QUERY
from bftkit.app.execution.machine_check import require_machine
from bftkit.app.execution.state_machine import StateMachine
from bftkit.app.typed.calls import RowProofs, TypedCalls
from bftkit.app.typed.machine import Application, state_machine_of, typed_machine_in
from bftkit.app.typed.row_proof import RowEvidence
from bftkit.client.following.feed import Feed
from bftkit.client.following.subscriptions import Subscriptions
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.status.node_status import NodeStatus
from bftkit.host.clock import Clock
from bftkit.host.embedding.lifetime import BackgroundNode
from bftkit.node.components import CustomizeComponents, NodeComponents
from bftkit.node.from_files import node_parts
from bftkit.node.frontend.local_client import LocalClient
from bftkit.node.history.own_feed import own_feed
from bftkit.node.monitoring.event_stream import EventStream
from bftkit.node.runtime import NodeRuntime, NodeTasks
from bftkit.node.setup import NodeSetup

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


class EmbeddedNode(BackgroundNode, TypedCalls, RowProofs, Subscriptions):
    """The methods that members and observers have in common."""

    @abstractmethod
    def _node_tasks(self) -> NodeTasks:
        """Return the runtime, whether or not the node is running."""

    @abstractmethod
    def _local(self) -> LocalClient:
        """Return the local client, or raise NotReady if the node is not running."""

    def _adopt(self, application: Application) -> StateMachine:
        """Validate an application, record its schema for typed calls, and return its state machine."""
        machine = state_machine_of(application)
        require_machine(machine)
        self._program = typed.interface.program if (typed := typed_machine_in(machine)) else None
        return machine

    async def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command, and return once the group has decided it and this node has executed it.

        A member's receipt has the certificate of its position if the engine issues one. Raises `Rejected`,
        `Overloaded`, `OutcomeUnknown` after `timeout` seconds, and `NotReady` if the node is not running or the group
        has decided nothing for it in that time.
        """
        return await self._local().submit(command, timeout)

    async def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit commands in order, and return once all are executed; raises the errors of `submit`."""
        return await self._local().submit_many(commands, timeout)

    async def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Continue to wait for a command that timed out; it is still executed at most once.

        Raises the errors of `submit`; an `OutcomeUnknown` with `is_final` if the result can no longer be obtained, for
        example after a restart of this node.
        """
        return await self._local().resubmit(command_id, timeout)

    def events(self) -> EventStream:
        """Return the events from now on, for ``async for``, also before the start; the last one is `Stopped`."""
        return self._node_tasks().events()

    async def run_until_stopped(self) -> None:
        """Wait until the node has stopped; raises why it has failed, if it has. A frozen node waits for `stop`."""
        await self._node_tasks().ended.wait()
        if (failure := self._node_tasks().failure) is not None:
            raise failure

    def stop(self) -> None:
        """Let the node end in order, also during or before its start; `run_until_stopped` waits for the end."""
        self._node_tasks().stop()


class Node(EmbeddedNode):
    """One member of a group; create it with `open`, and enter its context to run it.

    Any task may enter and leave the context. All calls belong into the event loop that has entered it; elsewhere they
    raise NotReady, which says what to use instead.
    """

    def __init__(self, config: NodeSetup | NodeComponents, machine: Application) -> None:
        """Prepare a node that is described in code; raises ConfigurationError with what is wrong."""
        machine = self._adopt(machine)
        parts = config.components() if isinstance(config, NodeSetup) else config
        self._runtime = NodeRuntime(machine, parts)
        super().__init__(parts.settings.name, self._runtime.run)
        self._first_genesis = parts.first_genesis
        self._count = len(parts.first_genesis.groups or ()) or 1

    @classmethod
    def open(
        cls,
        path: str | Path,
        machine: Application,
        *,
        adapt: CustomizeComponents | None = None,
        clock: Clock | None = None,
        group: int | None = None,
    ) -> Self:
        """Return the node that a configuration file or its folder describes.

        Enter it (``async with``) to start it, or await it: ``node = await Node.open(...)`` needs `close` in the end.
        `adapt` may replace components, such as the storage or the transport. The whole node uses `clock`.
        In a sharded cluster, a node is the member of one `group`.
        Raises ConfigurationError with every problem of the file, its genesis and its keys.
        """
        parts = node_parts(path, clock, group)
        return cls(parts if adapt is None else adapt(parts), machine)

    @property
    def runtime(self) -> NodeRuntime:
        """The parts of the node, for operators' tools and tests; raises NotReady outside the node's event loop."""
        if self._home is not None:
            self._home.require()
        return self._runtime

    def _node_tasks(self) -> NodeTasks:
        return self.runtime

    def _local(self) -> LocalClient:
        return self.runtime.parts().local

    async def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Query the state machine; the answer reflects every command acknowledged before the call (linearizable).

        With `stale_ok` this node answers from its present state, which may be old. Raises `Rejected` if the state
        machine raises, `NotReady` if there is no answer within `timeout` seconds.
        """
        local = self.runtime.parts().local
        if local.spans is None:
            return await local.query(request, timeout, stale_ok=stale_ok)
        with local.spans.call("bftkit.query"):
            return await local.query(request, timeout, stale_ok=stale_ok)

    async def newest_height(self, *, timeout: float = 5.0) -> int:
        """Return a height that covers every command acknowledged before; NotReady after `timeout` seconds."""
        await self.query(READY_QUERY, timeout=timeout)
        return self.runtime.apply_loop.executor.height

    def _feed(self) -> Feed:
        self.runtime.parts()
        return own_feed([self.name], lambda name: self._runtime, self._runtime.parts, self._first_genesis)

    async def _prove_row(self, row: bytes, timeout: float) -> RowEvidence:
        parts, deadline = self.runtime.parts(), anyio.current_time() + timeout
        return await parts.prover.own_proof(self._first_genesis, row, await parts.local.barrier(timeout), deadline)

    async def status(self) -> NodeStatus:
        """Return the state of this node; `mode` is "frozen" for a frozen one."""
        return await self.runtime.status()

    def export_metrics(self, registry: "CollectorRegistry | None" = None) -> None:
        """Show this node's metrics in a registry of `prometheus_client`, by default its global one, while it runs.

        Call it before or after the start. Any number of nodes may share a registry, and any thread may collect from it.
        Raises ConfigurationError if the registry has a running node with the same cluster, group and name, or other
        metrics with one of the names.
        """
        from bftkit.node.monitoring.collector import export

        export(self._runtime.metrics, registry)

    async def ready(self) -> None:
        """Wait until the next read succeeds, linearizable or stale; this writes nothing to the log.

        Until then, `activity` in the status says what the node does. A learner is ready once it has become a member.
        Raises NotReady, with the reason, if the node does not run any more.
        """
        await self.runtime.parts().local.ready()
