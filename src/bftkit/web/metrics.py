"""The gateway's Prometheus metrics.

A request only updates plain numbers, which are rendered at the scrape, as in a node. No label value comes from a
request: routes are labelled with their templates, so a peer cannot create new series.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Message

from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.node.monitoring.exposition import metric_family, page_of_process
from bftkit.node.monitoring.histograms import Distribution, Histogram
from bftkit.web.guard import ConcurrencyLimit
from bftkit.web.page.sampler import ClusterSampler
from bftkit.web.peer_socket import ConnectionEnd
from bftkit.web.problems import ProblemCode

NO_ROUTE = "none"
"""The `route` label of a request that matched no route, or was answered before routing."""

_NS = 1_000_000_000
_LATENCY_BOUNDS = [round(step * 10**power) for power in range(6, 11) for step in (1, 2.5, 5)]
"""Bucket bounds in nanoseconds, from 1 ms to 50 s."""
_HANDSHAKE_STATUS = {"websocket.accept": 101, "websocket.close": 403}


class ConnectionCounts:
    """The connection limit and counters of one listening socket."""

    def __init__(self, limit: int) -> None:
        self.limit: int = limit
        self.open: int = 0
        self.ended: dict[ConnectionEnd, int] = dict.fromkeys(ConnectionEnd, 0)


class GatewayMetrics:
    """The numbers behind a gateway's `/metrics`."""

    def __init__(
        self,
        client: Client,
        sampler: ClusterSampler,
        limits: Mapping[str, ConcurrencyLimit],
        problems: Counter[ProblemCode],
    ) -> None:
        self.connections: ConnectionCounts | None = None
        """The counters of `serving`, or None if another ASGI server runs the gateway."""
        self.requests: Counter[tuple[str, int]] = Counter()
        self.latencies: dict[str, Histogram] = defaultdict(lambda: Histogram(_LATENCY_BOUNDS))
        self.problems: Counter[ProblemCode] = problems
        self.replays: int = 0
        self.app: ASGIApp = Router([Route("/metrics", self.respond)], redirect_slashes=False)
        """An application that serves only `/metrics`, without authorization."""
        self._client = client
        self._sampler = sampler
        self._limits = limits

    def record(self, route: str, first: Message, problem: ProblemCode | None, latency_ns: int) -> None:
        """Count a request, given the first ASGI message of its response."""
        self.requests[route, first.get("status") or _HANDSHAKE_STATUS[first["type"]]] += 1
        self.latencies[route].record(latency_ns)
        if problem is not None:
            self.problems[problem] += 1
        self.replays += (b"idempotent-replayed", b"true") in first.get("headers", ())

    def usage(self) -> dict[str, tuple[int, int]]:
        """Return the current use and the limit of each resource."""
        own = {} if self.connections is None else {"connections": (self.connections.open, self.connections.limit)}
        return own | {name: (limit.taken, limit.most) for name, limit in self._limits.items()}

    def can_decide(self) -> bool:
        """Return whether the group could commit at the latest poll."""
        return self._sampler.overview is not None and self._sampler.overview.can_decide

    def reachable(self) -> int:
        """Return the number of members that answered the latest poll."""
        seen = self._sampler.overview
        return sum(member.role != "down" for member in seen.members) if seen else 0

    def is_ready(self) -> bool:
        """Return whether the gateway's observer is ready, or the group could commit at the latest poll."""
        return self.can_decide() or ClientInternals(self._client).has_ready_observer

    async def respond(self, _: Request) -> Response:
        """Render the metrics without waiting for the cluster."""
        await self._sampler.start()
        families = (
            metric_family(each.name, each.kind, each.text, each.labels, each.read(self).items())
            for each in GATEWAY_METRICS
        )
        return Response(page_of_process(families), media_type="text/plain; version=0.0.4")


class GatewayMetric(NamedTuple):
    """The definition of a gateway metric."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    text: str
    read: Callable[[GatewayMetrics], Mapping[tuple[str, ...], float | Distribution]]
    labels: tuple[str, ...] = ()


GATEWAY_METRICS = (
    GatewayMetric(
        "bftkit_gateway_requests_total",
        "counter",
        "Requests answered. A stream counts when it begins.",
        lambda it: {(route, str(status)): count for (route, status), count in it.requests.items()},
        ("route", "status"),
    ),
    GatewayMetric(
        "bftkit_gateway_request_duration_seconds",
        "histogram",
        "Time from a request's headers to the start of its response.",
        lambda it: {(route,): histogram.distribution(_NS) for route, histogram in it.latencies.items()},
        ("route",),
    ),
    GatewayMetric(
        "bftkit_gateway_problems_total",
        "counter",
        "Requests that were refused or failed, and streams that ended with an error.",
        lambda it: {(code.name.lower(),): it.problems[code] for code in ProblemCode},
        ("code",),
    ),
    GatewayMetric(
        "bftkit_gateway_idempotent_replays_total",
        "counter",
        "Responses that repeated the outcome of an earlier command.",
        lambda it: {(): it.replays},
    ),
    GatewayMetric(
        "bftkit_gateway_in_use",
        "gauge",
        "Open `connections` and `streams`, distinct `watches`, and `calls` and `anonymous_calls` in flight.",
        lambda it: {(name,): used for name, (used, _) in it.usage().items()},
        ("resource",),
    ),
    GatewayMetric(
        "bftkit_gateway_limit",
        "gauge",
        "The limit on `bftkit_gateway_in_use`.",
        lambda it: {(name,): limit for name, (_, limit) in it.usage().items()},
        ("resource",),
    ),
    GatewayMetric(
        "bftkit_gateway_connections_ended_total",
        "counter",
        "Connections evicted at the `limit`, `idle` without a complete request, `stalled` with unread output, "
        "ended by `malformed` input, or otherwise `closed`.",
        lambda it: {(end.value,): count for end, count in it.connections.ended.items()} if it.connections else {},
        ("reason",),
    ),
    GatewayMetric("bftkit_gateway_ready", "gauge", "1 if `/readyz` succeeds.", lambda it: {(): it.is_ready()}),
    GatewayMetric(
        "bftkit_gateway_group_up",
        "gauge",
        "1 if the group was able to commit at the gateway's latest poll.",
        lambda it: {(): it.can_decide()},
    ),
    GatewayMetric(
        "bftkit_gateway_members_reachable",
        "gauge",
        "Members that answered the gateway's latest poll.",
        lambda it: {(): it.reachable()},
    ),
)
"""All gateway metrics, in the order used by `/metrics` and the reference documentation."""
