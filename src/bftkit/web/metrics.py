"""The gateway's Prometheus metrics.

A request only updates plain numbers, which are rendered at the scrape, as in a node. No label value comes from a
request: routes are labelled with their templates and users with the names of valid tokens, so a peer cannot
create new series.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

from starlette.types import Message

from bftkit.client.client import Client
from bftkit.client.internals import ClientInternals
from bftkit.node.monitoring.exposition import metric_family, page_of_process
from bftkit.node.monitoring.histograms import Distribution, Histogram
from bftkit.web.page.sampler import ClusterSampler
from bftkit.web.problems import ProblemCode
from bftkit.web.users import Quota, User

NO_ROUTE = "none"
"""The `route` label of a request that matched no route, or was answered before routing."""

_NS = 1_000_000_000
_LATENCY_BOUNDS = [round(step * 10**power) for power in range(6, 11) for step in (1, 2.5, 5)]
"""Bucket bounds in nanoseconds, from 1 ms to 50 s."""
_HANDSHAKE_STATUS = {"websocket.accept": 101, "websocket.close": 403}


class GatewayMetrics:
    """The numbers behind a gateway's `/metrics`."""

    def __init__(
        self,
        client: Client,
        sampler: ClusterSampler,
        quotas: Sequence[Quota],
        users: Mapping[str, User],
        problems: Counter[ProblemCode],
    ) -> None:
        self.quotas: Sequence[Quota] = quotas
        self.users: Mapping[str, User] = users
        self.requests: Counter[tuple[str, int]] = Counter()
        self.latencies: dict[str, Histogram] = defaultdict(lambda: Histogram(_LATENCY_BOUNDS))
        self.problems: Counter[ProblemCode] = problems
        self.replays: int = 0
        self._client = client
        self._sampler = sampler

    def record(self, route: str, first: Message, problem: ProblemCode | None, latency_ns: int) -> None:
        """Count a request, given the first ASGI message of its response."""
        self.requests[route, first.get("status") or _HANDSHAKE_STATUS[first["type"]]] += 1
        self.latencies[route].record(latency_ns)
        if problem is not None:
            self.problems[problem] += 1
        self.replays += (b"idempotent-replayed", b"true") in first.get("headers", ())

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

    def render(self) -> bytes:
        """Render the metrics without waiting for the cluster."""
        families = (
            metric_family(each.name, each.kind, each.text, each.labels, each.read(self).items())
            for each in GATEWAY_METRICS
        )
        return page_of_process(families)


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
        "Open `streams`, units of `watches`, and `calls` and `anonymous_calls` in flight.",
        lambda it: {(quota.name,): quota.taken for quota in it.quotas},
        ("resource",),
    ),
    GatewayMetric(
        "bftkit_gateway_limit",
        "gauge",
        "The limit on `bftkit_gateway_in_use`. One user may hold half.",
        lambda it: {(quota.name,): quota.most for quota in it.quotas},
        ("resource",),
    ),
    GatewayMetric(
        "bftkit_gateway_user_in_use",
        "gauge",
        "Each user's part of `bftkit_gateway_in_use`.",
        lambda it: {(user.name, quota.name): held for quota in it.quotas for user, held in quota.by_user.items()},
        ("user", "resource"),
    ),
    GatewayMetric(
        "bftkit_gateway_user_requests_total",
        "counter",
        "Requests of each user, including refused requests.",
        lambda it: {(name,): user.requests for name, user in it.users.items()},
        ("user",),
    ),
    GatewayMetric(
        "bftkit_gateway_user_seconds_total",
        "counter",
        "The gateway's CPU time for each user, plus the time for which a member has run the user's queries and "
        "watches. It does not include the execution of commands.",
        lambda it: {(name,): user.seconds for name, user in it.users.items()},
        ("user",),
    ),
    GatewayMetric(
        "bftkit_gateway_user_limited_total",
        "counter",
        "How often a user was refused for its `rate` or a resource, delayed for its `time` or its `reads`, "
        "dropped as a `slow_reader`, or had a query `interrupted`.",
        lambda it: {(name, limit): count for name, user in it.users.items() for limit, count in user.limited.items()},
        ("user", "limit"),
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
