"""Read the metrics of one node for any thread: only the node's event loop touches its parts, between two turns."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import anyio.lowlevel

from bftkit.host.embedding.forks import fork_count
from bftkit.node.monitoring.metrics import METRICS, Series
from bftkit.node.view import NodeView
from bftkit.replication.replica.settings import ReplicaSettings

MetricValues = dict[str, Series]
"""All values of a node at one moment, by the name of the metric; empty if the node does not run."""


class MetricsSource:
    """The metrics of one run of one node."""

    def __init__(self, settings: ReplicaSettings) -> None:
        config = settings.genesis.config
        self.labels: tuple[str, str, str] = config.cluster, str(config.group), settings.name
        """The values of `NODE_LABELS`."""
        self.before_start: MetricValues = {}
        """The values until `open`."""
        self._node: NodeView | None = None
        self._has_stopped = False
        self._forks = fork_count()

    def open(self, node: NodeView) -> None:
        """Take the parts of the node; call it in the node's event loop."""
        loop: Any = anyio.lowlevel.current_token().native_token
        # Trio's method, or that of asyncio. anyio has none that returns before the loop has made the call.
        self._call_soon: Callable[..., object] = getattr(loop, "run_sync_soon", None) or loop.call_soon_threadsafe
        self._thread = threading.get_ident()
        self._node = node

    def close(self) -> None:
        """Release the parts of a node that has stopped."""
        self._node, self._has_stopped = None, True

    @property
    def has_ended(self) -> bool:
        """Return whether the node has stopped, or runs in the parent of this process."""
        return self._has_stopped or self._forks != fork_count()

    def request(self) -> Future[MetricValues]:
        """Begin to read the values, from any thread; in that of the event loop they are there at once."""
        future = Future[MetricValues]()
        if self._node is None:
            future.set_result({} if self._has_stopped else self.before_start)
        elif threading.get_ident() == self._thread:
            self._read(future)
        else:
            try:
                self._call_soon(self._read, future)
            except RuntimeError:  # the event loop has ended
                future.set_result({})
        return future

    def _read(self, future: Future[MetricValues]) -> None:
        if not future.set_running_or_notify_cancel():
            return
        node = self._node
        try:
            future.set_result({} if node is None else {metric.name: metric.read(node) for metric in METRICS})
        except Exception as error:  # for the thread that collects; trio would end the program's event loop
            future.set_exception(error)
