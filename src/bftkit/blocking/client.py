"""A blocking client for programs without an event loop."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Self

from bftkit.blocking.loop_thread import LoopThread
from bftkit.client.client import Client
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.receipt import CommandId, Receipt, unknown_if_closed
from bftkit.protocol.reconfig.trust import TrustAnchor


class BlockingClient(LoopThread[Client]):
    """A thread-safe, blocking client for a cluster.

    All methods raise `NotReady` after `close` or in a forked child process. A child process must open its own client.
    """

    @classmethod
    def open(cls, where: str | Path, **options: Any) -> Self:
        """Connect to a cluster.

        Args:
            where: A directory written by `testnet new`, or its `client` subdirectory.
            **options: Overrides for fields of `ClientSettings`.

        Returns:
            The connected client.

        Raises:
            ConfigurationError: The files are missing or invalid.
            NotReady: The cluster could not be reached in time.
        """
        return cls("this client", partial(Client.open, where, **options))

    @property
    def public_key(self) -> bytes:
        """The public key that `caller()` returns in this client's commands."""
        return self._opened.public_key

    @property
    def trust_anchor(self) -> TrustAnchor:
        """The newest epoch that this client has verified, with which another cluster can verify this cluster's rows."""
        return self._opened.trust_anchor

    @property
    def cluster_id(self) -> bytes:
        """The 32-byte ID that signed transactions for this cluster must name."""
        return self._opened.cluster_id

    def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command and wait until enough replicas agree on its result.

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
        """
        return self._call(lambda: self._opened.submit(command, timeout=timeout))

    def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit several commands in order.

        This is much faster than calling `submit` for each.

        If any command fails, the first failure is raised once all commands have an outcome.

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
            Overloaded: The replicas are too busy to accept the query.
        """
        return self._call(lambda: self._opened.query(request, timeout=timeout, stale_ok=stale_ok))

    def read(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> QueryResult:
        """Query the state machine like `query`, and also report the height that was read.

        Args:
            request: The encoded query.
            timeout: Maximum time to wait, in seconds.
            stale_ok: Whether to accept an answer from a state that may be out of date.

        Returns:
            The answer and the height of the state.

        Raises:
            Rejected: The state machine rejected the query.
            CommandFailed: The query raised an exception other than `Rejected`.
            NotReady: No answer arrived in time.
            Overloaded: The replicas are too busy to accept the query.
        """
        return self._call(lambda: self._opened.read(request, timeout=timeout, stale_ok=stale_ok))
