"""The node for programs without an event loop."""

import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Self

import anyio

from bftkit.app.typed.machine import Application
from bftkit.blocking.loop_thread import LoopThread
from bftkit.client.receipt import CommandId, Receipt
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import NotReady
from bftkit.host.clock import Clock
from bftkit.node.components import CustomizeComponents
from bftkit.node.node import Node

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


class BlockingNode(LoopThread[Node]):
    """A running member of a group; any number of threads may use it at the same time.

    All methods raise `NotReady` after `close`, and in a forked child.
    """

    @classmethod
    def open(
        cls,
        path: str,
        application: Application,
        *,
        adapt: CustomizeComponents | None = None,
        clock: Clock | None = None,
    ) -> Self:
        """Start the node that a configuration file describes, and return once it has executed its log.

        `adapt` and `clock` are those of `bftkit.Node.open`. Raises `ConfigurationError` with every problem of the file,
        its genesis and its keys, or why the node cannot start.
        """
        return cls("this node", partial(Node.open, path, application, adapt=adapt, clock=clock))

    def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command, and return once the group has decided it and this node has executed it.

        Raises `Rejected`, `CommandFailed`, `Overloaded`, `OutcomeUnknown` after `timeout` seconds, and `NotReady` if
        the group has decided nothing for this node in that time.
        """
        return self._call(lambda: self._opened.submit(command, timeout=timeout))

    def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit commands in order, and return once all are executed; raises the errors of `submit`."""
        return self._call(lambda: self._opened.submit_many(commands, timeout=timeout))

    def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Continue to wait for a command that timed out; it is still executed at most once.

        Raises the errors of `submit`; an `OutcomeUnknown` with `is_final` if the result can no longer be obtained.
        """
        return self._call(lambda: self._opened.resubmit(command_id, timeout=timeout))

    def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Query the state machine; the answer reflects every command acknowledged before the call (linearizable).

        With `stale_ok` this node answers from its present state, which may be old. Raises `Rejected`, `CommandFailed`,
        and `NotReady` if there is no answer within `timeout` seconds.
        """
        return self._call(lambda: self._opened.query(request, timeout=timeout, stale_ok=stale_ok))

    def ready(self, *, timeout: float = math.inf) -> None:
        """Wait until the next read succeeds; raises `NotReady` if the node stops, or after `timeout` seconds."""

        async def wait() -> None:
            with anyio.move_on_after(timeout):
                return await self._opened.ready()
            activity = (await self._opened.status()).activity
            raise NotReady(f"the node is not ready: {activity.text if activity else 'a read has no answer'}", activity)

        self._call(wait)

    def status(self) -> NodeStatus:
        """Return the state of this node as plain values; `mode` is "frozen" for a frozen one."""
        return self._call(self._opened.status)

    def export_metrics(self, registry: "CollectorRegistry | None" = None) -> None:
        """Show this node's metrics in a registry of `prometheus_client`; see `bftkit.Node.export_metrics`."""

        async def export() -> None:
            self._opened.export_metrics(registry)

        self._call(export)

    def run_until_stopped(self) -> None:
        """Wait until the node has stopped; raises why it has failed, if it has. Ctrl-C ends the wait."""
        self._call(self._opened.run_until_stopped)
