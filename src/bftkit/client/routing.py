"""A client for several independent clusters, which routes each key to one of them (decision 0134)."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self, TypeVar, cast

import anyio
from anyio.abc import TaskStatus

from bftkit.client.client import Client
from bftkit.core.shard_router import ShardKey, ShardRouter
from bftkit.errors import ClientError, ConfigurationError, NotReady
from bftkit.host.embedding.background import BackgroundTask
from bftkit.host.embedding.home import Home
from bftkit.host.embedding.lifetime import Openable

P = ParamSpec("P")
R = TypeVar("R")


class RoutingClient(Openable):
    """A client that maps each key to one of several clusters with `ShardRouter`.

    Create it with `RoutingClient.open`. It connects to a cluster when a call first needs that cluster, so a cluster
    that is down delays only its own calls.

    The position of a cluster in the list determines its keys. Every program must therefore use the same order, and
    adding or removing a cluster assigns most keys to a cluster that does not have their rows.
    """

    def __init__(self, directories: Sequence[str | Path], options: dict[str, Any]) -> None:
        """Load the directories; `RoutingClient.open` describes the arguments.

        Args:
            directories: The client directory of each cluster.
            options: Overrides for fields of `ClientSettings`.

        Raises:
            ConfigurationError: See `open`.
        """
        if not isinstance(cast("object", directories), list | tuple) or not directories:
            raise ConfigurationError(
                f"invalid directories: {directories!r}; expected a non-empty list or tuple, in a fixed order"
            )
        self.count: int = len(directories)
        """The number of clusters."""
        self._router = ShardRouter(self.count)
        self._directories, self._options = tuple(directories), options
        self._unused = {index: Client.open(where, **options) for index, where in enumerate(directories)}
        """Clients that have not tried to connect yet. A client can try only once."""
        indices: dict[bytes, int] = {}
        for index, client in self._unused.items():
            if (first := indices.setdefault(client.cluster_id, index)) != index:
                raise ConfigurationError(
                    f"duplicate cluster: {directories[first]} and {directories[index]} belong to the same cluster"
                )
        self._connected: dict[int, Client] = {}
        self._attempts: dict[int, BackgroundTask] = {}
        """The latest attempt to connect to each cluster, which concurrent callers share."""
        self._home: Home | None = None
        self._is_closed = False

    @classmethod
    def open(cls, directories: Sequence[str | Path], **options: Any) -> Self:
        """Create a client from the client directories of several clusters.

        Args:
            directories: One directory for each cluster, as for `Client.open`, in a list or a tuple.
            **options: Overrides for fields of `ClientSettings`, which apply to each cluster separately.

        Returns:
            A client to await, or to enter with ``async with``. Entering does not wait for any cluster.

        Raises:
            ConfigurationError: The list is empty, a directory is invalid, or two directories belong to one cluster.
        """
        return cls(directories, options)

    async def __aenter__(self) -> Self:
        if self._home is not None:
            raise NotReady("this client was already opened; create a new one")
        self._home = Home("this client")
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Stop connecting, and close the client of every cluster."""
        if self._home is None or self._is_closed:
            return
        self._home.require()
        self._is_closed = True
        async with AsyncExitStack() as stack:
            for index, attempt in self._attempts.items():
                stack.push_async_callback(self._disconnect, index)
                stack.push_async_callback(attempt.cancel)

    def index_of(self, key: ShardKey) -> int:
        """Find the cluster that a key belongs to.

        Args:
            key: The key, of any type that `ShardRouter` accepts.

        Returns:
            The cluster's position in the list of directories.

        Raises:
            TypeError: The key has an unsupported type.
        """
        return self._router.index_of(key)

    async def call(
        self, key: ShardKey, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call a command or query in the cluster of a key: ``await clusters.call("eve", Bank.deposit, "eve", 5)``.

        Args:
            key: The key that selects the cluster. It is not passed to the method.
            method: The command or query.
            *args: Positional arguments of the method.
            **kwargs: Keyword arguments of the method.

        Returns:
            The method's return value.

        Raises:
            ClientError: Any error that `client` or `Client.call` raises. A note on it names the cluster.
        """
        client = await self.client(index := self.index_of(key))
        try:
            return await client.call(method, *args, **kwargs)
        except ClientError as error:
            error.add_note(f"in cluster {index} ({self._directories[index]})")
            raise

    async def client(self, index: int) -> Client:
        """Return the client of one cluster, and connect first if necessary.

        Use it for proofs, watches, `resubmit`, other timeouts, and queries of every cluster. Do not close it.

        Args:
            index: The cluster's position in the list of directories; see `index_of`.

        Returns:
            The open client, which is the same object in every call.

        Raises:
            IndexError: There is no such cluster.
            NotReady: This client is not open, or the cluster was not reached within `open_timeout_s`. The next call
                tries again.
        """
        if index not in range(self.count):
            raise IndexError(f"invalid cluster index {index!r}: expected 0 to {self.count - 1}")
        self._require_open()
        if index not in self._connected:
            attempt = self._attempts.get(index)
            if attempt is None or attempt.ended.is_set():
                attempt = self._attempts[index] = BackgroundTask(partial(self._connect, index))
                with anyio.CancelScope(shield=True):  # cancelling this caller must not fail the others
                    await attempt.start()
            await attempt.ended.wait()
            self._require_open()
            if index not in self._connected:
                raise self._connection_error(index, attempt.failure) from attempt.failure
        return self._connected[index]

    def _connection_error(self, index: int, failure: BaseException | None) -> Exception:
        text = f"cluster {index} ({self._directories[index]}): {failure or 'connecting was cancelled'}"
        return ConfigurationError(text) if isinstance(failure, ConfigurationError) else NotReady(text)

    def _require_open(self) -> None:
        if self._home is None or self._is_closed:
            raise NotReady("this client is not open: use it inside `async with`", is_final=True)
        self._home.require()

    async def _connect(self, index: int, *, task_status: TaskStatus[None]) -> None:
        task_status.started()
        client = self._unused.pop(index, None) or Client.open(self._directories[index], **self._options)
        self._connected[index] = await client

    async def _disconnect(self, index: int) -> None:
        if index in self._connected:
            await self._connected[index].close()
