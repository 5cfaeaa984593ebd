"""A blocking node interface for programs without an event loop."""

import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Self

import anyio

from bftkit.app.typed.machine import Application
from bftkit.blocking.loop_thread import LoopThread
from bftkit.client.receipt import CommandId, Receipt, unknown_if_closed
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import NotReady
from bftkit.host.clock import Clock
from bftkit.node.components import CustomizeComponents
from bftkit.node.node import Node

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry


class BlockingNode(LoopThread[Node]):
    """A thread-safe, blocking interface to a running group member.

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
        """Start a node and wait until it has replayed its log.

        Args:
            path: The node's configuration file.
            application: The application to replicate.
            adapt: Customizes the node's components; see `bftkit.Node.open`.
            clock: The node's clock. Defaults to the system clock.

        Returns:
            The running node.

        Raises:
            ConfigurationError: The configuration, genesis or keys are invalid, or the node cannot start.
        """
        return cls("this node", partial(Node.open, path, application, adapt=adapt, clock=clock))

    def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command, and return once the group has decided it and this node has executed it.

        Args:
            command: The encoded command.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The command's receipt.

        Raises:
            Rejected: The state machine or the replicas rejected a command.
            CommandFailed: The state machine raised an exception other than `Rejected`.
            Overloaded: A command was not accepted. Retry after `retry_after` seconds.
            OutcomeUnknown: No result arrived in time. Call `resubmit` to keep waiting.
            NotReady: The group decided nothing for this node within the timeout.
        """
        return self._call(lambda: self._opened.submit(command, timeout=timeout))

    def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit several commands in order and wait until all are executed.

        Args:
            commands: The encoded commands.
            timeout: Maximum time to wait, in seconds.

        Returns:
            One receipt per command, in order.

        Raises:
            Rejected: The state machine or the replicas rejected a command.
            CommandFailed: The state machine raised an exception other than `Rejected`.
            Overloaded: A command was not accepted. Retry after `retry_after` seconds.
            OutcomeUnknown: No result arrived in time. Call `resubmit` to keep waiting.
            NotReady: The group decided nothing for this node within the timeout.
        """
        return self._call(lambda: self._opened.submit_many(commands, timeout=timeout))

    def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Resume waiting for a command that timed out.

        The command is still executed at most once.

        This can raise the same errors as `submit`.

        Args:
            command_id: The identifier from the `OutcomeUnknown` error.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The command's receipt.

        Raises:
            OutcomeUnknown: There is still no result. If `is_final` is set, it can no longer be obtained.
        """
        with unknown_if_closed(command_id):
            return self._call(lambda: self._opened.resubmit(command_id, timeout=timeout))

    def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Run a linearizable query, whose answer reflects every command acknowledged before the call.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.
            stale_ok: Whether to accept an answer from a state that may be out of date.

        Returns:
            The encoded answer.

        Raises:
            Rejected: The state machine rejected the query.
            CommandFailed: The query raised an exception other than `Rejected`.
            NotReady: No answer arrived in time.
        """
        return self._call(lambda: self._opened.query(request, timeout=timeout, stale_ok=stale_ok))

    def ready(self, *, timeout: float = math.inf) -> None:
        """Wait until the node can serve reads.

        Args:
            timeout: Maximum time to wait, in seconds.

        Raises:
            NotReady: The node stopped, or the timeout expired.
        """

        async def wait() -> None:
            with anyio.move_on_after(timeout):
                return await self._opened.ready()
            activity = (await self._opened.status()).activity
            raise NotReady(f"the node is not ready: {activity.text if activity else 'a test read timed out'}", activity)

        self._call(wait)

    def status(self) -> NodeStatus:
        """Report this node's status.

        Returns:
            The status as plain values. `mode` is "frozen" if the node is frozen.
        """
        return self._call(self._opened.status)

    def export_metrics(self, registry: "CollectorRegistry | None" = None) -> None:
        """Export this node's metrics through `prometheus_client` (see `bftkit.Node.export_metrics`).

        Args:
            registry: The registry to use. Defaults to the global registry.
        """

        async def export() -> None:
            self._opened.export_metrics(registry)

        self._call(export)

    def run_until_stopped(self) -> None:
        """Wait until the node stops, and raise its error if it failed.

        Ctrl-C cancels the wait.
        """
        self._call(self._opened.run_until_stopped)
