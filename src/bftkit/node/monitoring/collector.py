"""Export node metrics through `prometheus_client`.

This module is loaded lazily, so that a node without metrics does not import `prometheus_client`.
"""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import wait
from functools import partial
from weakref import WeakKeyDictionary

from prometheus_client import REGISTRY, CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from bftkit.errors import ConfigurationError
from bftkit.node.monitoring.client_costs import COST_METRICS, ClientCosts
from bftkit.node.monitoring.exposition import metric_family, page_of_process
from bftkit.node.monitoring.metrics import LIVE, METRICS, NODE_LABELS, NodeMetric
from bftkit.node.monitoring.metrics_source import MetricsSource, MetricValues

SCRAPE_TIMEOUT_S = 2.0
"""How long a scrape waits for the nodes' event loops.

A node that times out reports only `bftkit_live 0`.
"""

_Labels = tuple[str, str]


class NodeCollector(Collector):
    """Collects the metrics of all nodes that share a Prometheus registry.

    The nodes need a shared collector because a registry allows only one collector per metric name.
    """

    def __init__(self) -> None:
        self._sources: dict[_Labels, MetricsSource] = {}
        self._lock = threading.Lock()

    def add(self, source: MetricsSource) -> None:
        """Include a node's metrics until the node stops.

        Raises:
            ConfigurationError: Another running node has the same labels.
        """
        with self._lock:
            self._drop_ended()
            if self._sources.setdefault(source.labels, source) is not source:
                cluster, name = source.labels
                raise ConfigurationError(
                    f"duplicate metrics for node {name} of cluster {cluster}; use a separate registry for each node"
                )

    def _drop_ended(self) -> None:
        self._sources = {labels: source for labels, source in self._sources.items() if not source.has_ended}

    def describe(self) -> Iterator[Metric]:
        """Yield every metric without values, so that the registry can detect duplicate names."""
        return (_family(metric, {}) for metric in METRICS)

    def collect(self) -> Iterator[Metric]:
        """Yield the current values of all running nodes."""
        with self._lock:
            self._drop_ended()
            sources = list(self._sources.values())
        futures = {source.labels: source.request() for source in sources}
        wait(futures.values(), SCRAPE_TIMEOUT_S)
        late: MetricValues = {LIVE.name: {(): 0}}
        nodes = {labels: late if future.cancel() else future.result() for labels, future in futures.items()}
        return (family for metric in METRICS if (family := _family(metric, nodes)).samples)


def _family(metric: NodeMetric, nodes: dict[_Labels, MetricValues]) -> Metric:
    names = NODE_LABELS + metric.labels
    series = [
        (of_node + own, value)
        for of_node, values in nodes.items()
        for own, value in values.get(metric.name, {}).items()
    ]
    return metric_family(metric.name, metric.kind, metric.text, names, series)


_collectors = WeakKeyDictionary[CollectorRegistry, NodeCollector]()
_registering = threading.Lock()


def export(source: MetricsSource, registry: CollectorRegistry | None) -> None:
    """Add a node's metrics to `registry`, or to the global registry if `registry` is None.

    See `bftkit.Node.export_metrics`.
    """
    registry = REGISTRY if registry is None else registry
    if not isinstance(registry, CollectorRegistry):
        raise ConfigurationError(f"registry must be a prometheus_client.CollectorRegistry, not {registry!r}")
    with _registering:
        collector = _collectors.get(registry)
        if collector is None:
            collector = NodeCollector()
            try:
                registry.register(collector)
            except ValueError as error:
                raise ConfigurationError(f"metric name conflict in the registry: {error}") from error
            _collectors[registry] = collector
    collector.add(source)


def page_of(source: MetricsSource) -> Callable[[], bytes]:
    """Return a function that renders node and process metrics in the Prometheus text format."""
    registry = CollectorRegistry()
    export(source, registry)
    ProcessCollector(registry=registry)
    return partial(generate_latest, registry)


def page_of_observer(labels: dict[str, str], values: list[tuple[str, str, float]], costs: ClientCosts) -> bytes:
    """Render observer and process metrics.

    `values` holds each metric's name, help text and value.
    """
    names, own = [*labels], [*labels.values()]
    families = [
        metric_family(name, "counter" if name.endswith("_total") else "gauge", text, names, [(own, value)])
        for name, text, value in values
    ]
    for name, text, field in COST_METRICS:
        series = [([*own, *client], value) for client, value in costs.totals(field).items()]
        families.append(metric_family(f"bftkit_observer_{name}", "counter", text, [*names, "client"], series))
    return page_of_process(families)
