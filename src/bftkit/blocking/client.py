"""The client for programs without an event loop."""

from collections.abc import Sequence
from copy import copy
from functools import partial
from pathlib import Path
from typing import Any, Self

from bftkit.blocking.loop_thread import LoopThread
from bftkit.client.client import Client
from bftkit.client.ordered_reads import QueryResult
from bftkit.client.receipt import CommandId, Receipt
from bftkit.core.shard_router import ShardKey


class BlockingClient(LoopThread[Client]):
    """A client of a cluster; any number of threads may use it at the same time.

    All methods raise `NotReady` after `close`, and in a forked child: open another client there.
    """

    @classmethod
    def open(cls, where: str | Path, **options: Any) -> Self:
        """Connect to the cluster that a folder written by `testnet new` (or its `client` folder) describes.

        `options` override fields of `ClientSettings`. Raises `ConfigurationError` if the files cannot be used, and
        `NotReady` if the cluster is not reached in time.
        """
        return cls("this client", partial(Client.open, where, **options))

    @property
    def public_key(self) -> bytes:
        """Return the key that `caller()` returns in the commands of this client."""
        return self._opened.public_key

    @property
    def groups(self) -> Sequence[Self]:
        """What `group` returns for each number."""
        return [self.group(each.group_number or 0) for each in self._opened.groups]

    def group(self, number: int) -> Self:
        """Return one group, as `bftkit.Client.group`. It shares this client's thread: closing either closes both."""
        one = copy(self)
        one._opened = self._opened.group(number)
        return one

    def group_of(self, key: ShardKey) -> int:
        """Return the number of a key's group."""
        return self._opened.group_of(key)

    def submit(self, command: bytes, *, timeout: float = 10.0) -> Receipt:
        """Submit one command, and return its result once enough replicas have sent it.

        Raises:
            Rejected: the state machine or the replicas refuse the command, for the reason in words; see there.
            CommandFailed: the state machine has raised another exception.
            Overloaded: the command was not accepted; try again after `retry_after` seconds.
            OutcomeUnknown: there was no result within `timeout` seconds; `resubmit` continues to wait for it.
        """
        return self._call(lambda: self._opened.submit(command, timeout=timeout))

    def submit_many(self, commands: Sequence[bytes], *, timeout: float = 10.0) -> list[Receipt]:
        """Submit commands and return their results, both in order; much faster than one call for each.

        Raises as `submit` does, for the first command that failed, after all others have their outcome too.
        """
        return self._call(lambda: self._opened.submit_many(commands, timeout=timeout))

    def resubmit(self, command_id: CommandId, *, timeout: float = 10.0) -> Receipt:
        """Continue to wait for a command that timed out; it is still executed at most once.

        Raises as `submit` does; an `OutcomeUnknown` with `is_final` if the result can no longer be obtained.
        """
        return self._call(lambda: self._opened.resubmit(command_id, timeout=timeout))

    def query(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> bytes:
        """Query the state machine; the answer reflects every command acknowledged before the call (linearizable).

        With `stale_ok` it may be arbitrarily old. Raises `Rejected`, `CommandFailed`, `Overloaded`, and `NotReady` if
        there was no answer within `timeout` seconds.
        """
        return self._call(lambda: self._opened.query(request, timeout=timeout, stale_ok=stale_ok))

    def read(self, request: bytes, *, timeout: float = 5.0, stale_ok: bool = False) -> QueryResult:
        """Query the state machine as `query` does; return the answer with the height of the state."""
        return self._call(lambda: self._opened.read(request, timeout=timeout, stale_ok=stale_ok))
