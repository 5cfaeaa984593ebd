"""The metrics of a node's HTTP servers."""

from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from prometheus_client import Counter, Gauge

from bftkit.apps.replicated.http.problems import ProblemCode
from bftkit.chain import Validator


class HttpMetrics:
    """The sums over all servers of one node. The validator serves them, so they reach the monitor port too."""

    def __init__(self, validator: Validator) -> None:
        self.responses: Counter = Counter(
            "bftkit_http_responses", "The responses, as `ok` or by the problem's code.", ["code"], registry=None
        )
        for code in ("ok", ProblemCode.DEFECT.name.lower()):
            self.responses.labels(code)
        self._open: list[tuple[Sized, Sized]] = []
        connections = Gauge("bftkit_http_connections", "The open connections.", registry=None)
        websockets = Gauge("bftkit_http_websockets", "The open WebSockets.", registry=None)
        connections.set_function(self._total(0))
        websockets.set_function(self._total(1))
        validator.add_metrics(self.responses, connections, websockets)

    def _total(self, index: int) -> Callable[[], int]:
        return lambda: sum(len(each[index]) for each in self._open)

    @contextmanager
    def counting(self, connections: Sized, websockets: Sized) -> Iterator[None]:
        """Count the open connections and WebSockets of a server while it runs."""
        self._open = [*self._open, entry := (connections, websockets)]
        try:
            yield
        finally:
            self._open = [each for each in self._open if each is not entry]


_metrics: WeakKeyDictionary[Validator, HttpMetrics] = WeakKeyDictionary()


def metrics_of(validator: Validator) -> HttpMetrics:
    """Return the node's metrics, which its first server creates."""
    return _metrics.get(validator) or _metrics.setdefault(validator, HttpMetrics(validator))
