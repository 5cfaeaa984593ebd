"""Render the metrics of a node, an observer or a gateway in the Prometheus text format."""

from collections.abc import Iterable, Sequence

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from bftkit.node.monitoring.histograms import Distribution


def metric_family(
    name: str, kind: str, text: str, labels: Sequence[str], series: Iterable[tuple[Sequence[str], float | Distribution]]
) -> Metric:
    """Return a counter, gauge or histogram, given the label values and the value of each series."""
    histogram = HistogramMetricFamily(name, text, labels=labels)
    single = (CounterMetricFamily if kind == "counter" else GaugeMetricFamily)(name, text, labels=labels)
    for label_values, value in series:
        if isinstance(value, Distribution):
            histogram.add_metric(label_values, value.buckets, value.total)
        else:
            single.add_metric(label_values, float(value))
    return histogram if kind == "histogram" else single


class _Collected(Collector):
    """A collector that returns precomputed metrics."""

    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def page_of_process(families: Iterable[Metric]) -> bytes:
    """Render metrics together with the `process_*` metrics of this process."""
    return generate_latest(_Collected([*ProcessCollector(registry=None).collect(), *families]))
