"""A client for several independent chains, which routes each key to one of them."""

from collections.abc import Callable, Sequence
from typing import Any, Concatenate, cast

from bftkit.apps.replicated.model.calls import TypedCalls
from bftkit.core.routing.shard_router import ShardRouter
from bftkit.errors import BftkitError, ConfigurationError


class RoutingClient[C: TypedCalls]:
    """Maps each key to one of several clusters with `ShardRouter`. It neither opens nor closes them.

    The position of a cluster in the list determines its keys. Every program must therefore use the same order, and
    adding or removing a cluster assigns most keys to a cluster that does not have their rows.

    Args:
        clusters: A `Client`, `Node` or `Cluster` for each chain, in a list or a tuple.

    Attributes:
        clusters: The clusters, for watches, proofs, `resubmit`, other timeouts, and queries of every cluster.

    Raises:
        ConfigurationError: The list is empty, or has an object twice.
    """

    def __init__(self, clusters: Sequence[C]) -> None:
        listed = clusters if isinstance(clusters, list | tuple) else ()
        if not listed or not all(isinstance(each, TypedCalls) for each in listed):
            raise ConfigurationError("invalid clusters: expected a non-empty list of clients, in a fixed order")
        if len(set(listed)) < len(listed):
            raise ConfigurationError("duplicate cluster: each position needs a chain of its own")
        self.clusters: tuple[C, ...] = tuple(clusters)
        self._router = ShardRouter(len(clusters))

    def index_of(self, key: str | bytes) -> int:
        """Find the cluster that a key belongs to.

        Args:
            key: The key. A string counts as its UTF-8 encoding.

        Returns:
            The cluster's position in `clusters`.

        Raises:
            TypeError: The key has an unsupported type.
        """
        if not isinstance(cast("object", key), str | bytes):
            raise TypeError(f"a key must be a string or bytes, not a {type(key).__name__}")
        return self._router.shard_of(key.encode() if isinstance(key, str) else key)

    async def call[**P, R](
        self, key: str | bytes, method: Callable[Concatenate[Any, P], R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R:
        """Call a command or query in the cluster of a key: ``await banks.call("eve", Bank.deposit, "eve", 5)``.

        Args:
            key: The key that selects the cluster. It is not passed to the method.
            method: The command or query.
            *args: Positional arguments of the method.
            **kwargs: Keyword arguments of the method.

        Returns:
            The method's return value.

        Raises:
            BftkitError: Any error of the cluster's `call`. A note on it names the cluster.
        """
        index = self.index_of(key)
        try:
            return await self.clusters[index].call(method, *args, **kwargs)
        except BftkitError as error:
            error.add_note(f"in cluster {index}")
            raise
