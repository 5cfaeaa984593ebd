"""Count what each client costs a node, and name the most expensive clients in the metrics and the log.

A node does not give hostile clients equal shares. Its operator finds them here, and revokes them (decision 0136).
"""

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Iterable

import msgspec

from bftkit.core.fair_share import authority_of
from bftkit.host.log_lines import log_event

_LOGGER = logging.getLogger("bftkit.node")

PERIOD_MS = 5_000
"""Interval at which the clients are ranked and the metrics are updated."""
LOG_MS = 60_000
"""Minimum interval between two log lines of one level about the clients of one authority."""
NAMED_CLIENTS = 32
"""Maximum number of clients with their own series. The others of each authority are summed as ``AUTHORITY/*``."""
KEYS_KEPT = 8_192
"""Number of recent connections whose public key is kept with the name in their certificate."""


class Cost(msgspec.Struct, gc=False):
    """What a client has caused at a node."""

    seconds: float = 0.0
    """The time spent on its input and requests, and in application code."""
    requests: int = 0
    refusals: int = 0
    """The requests and connections that were invalid, forbidden or beyond a limit."""

    def add(self, other: "Cost") -> None:
        """Add another cost to this one."""
        self.seconds += other.seconds
        self.requests += other.requests
        self.refusals += other.refusals

    @property
    def weight(self) -> float:
        """The largest of the three measures, as a multiple of the value in `NOTABLE`."""
        return max(self.seconds / NOTABLE.seconds, self.requests / NOTABLE.requests, self.refusals / NOTABLE.refusals)


NOTABLE = Cost(seconds=0.25, requests=5_000, refusals=50)
"""The cost of an authority's clients in one period from which the most expensive of them is logged."""

COST_METRICS = (
    ("client_seconds_total", "Time spent on the client's requests and in application code for it.", "seconds"),
    ("client_requests_total", "Requests received from the client.", "requests"),
    ("client_refusals_total", "Requests and connections that were invalid, forbidden or beyond a limit.", "refusals"),
)
"""The name without its prefix, the help text and the field of `Cost` for each metric."""


class ClientCosts:
    """The costs of a node's clients, by the name in their certificate."""

    def __init__(self) -> None:
        self.current: defaultdict[bytes, Cost] = defaultdict(Cost)
        """The costs in the current period. The node's parts add to them."""
        self._named: dict[bytes, Cost] = {}
        """The totals of the clients that were most recently among the expensive ones, which come last."""
        self._others = defaultdict[bytes, Cost](Cost)
        """The totals of all other clients, by authority."""
        self._holders = OrderedDict[bytes, bytes]()
        self._logged_at: dict[tuple[bytes, int], int] = {}

    def note_key(self, public_key: bytes, holder: bytes) -> None:
        """Record the name under which a key has connected. Timers and ordered reads carry only the key."""
        self._holders.pop(public_key, None)
        self._holders[public_key] = holder
        if len(self._holders) > KEYS_KEPT:
            self._holders.popitem(last=False)

    def holder_of(self, public_key: bytes) -> bytes:
        """Return the name under which a key last connected, or else the key in hexadecimal."""
        return self._holders.get(public_key) or public_key.hex().encode()

    def totals(self, field: str) -> dict[tuple[str, ...], float]:
        """Return one measure of the completed periods, by the label of its series."""
        costs = self._named | {b"%s/*" % authority: cost for authority, cost in self._others.items()}
        return {(holder.decode(),): getattr(cost, field) for holder, cost in costs.items()}

    def end_period(self, node: str, now_ms: int) -> None:
        """Add the current period to the totals, and log the most expensive client of each notable authority."""
        ranked = sorted(self.current.items(), key=lambda each: each[1].weight)
        self.current = defaultdict(Cost)
        for holder, cost in ranked[:-NAMED_CLIENTS]:
            (self._named.get(holder) or self._others[authority_of(holder)]).add(cost)
        for holder, cost in ranked[-NAMED_CLIENTS:]:
            self._named[holder] = total = self._named.pop(holder, None) or Cost()
            total.add(cost)
        self._named = dict(list(self._named.items())[-NAMED_CLIENTS:])
        self._log(ranked, node, now_ms)

    def _log(self, ranked: Iterable[tuple[bytes, Cost]], node: str, now_ms: int) -> None:
        sums, worst = defaultdict[bytes, Cost](Cost), dict[bytes, tuple[bytes, Cost]]()
        for holder, cost in ranked:
            sums[authority_of(holder)].add(cost)
            worst[authority_of(holder)] = holder, cost
        for authority, total in sums.items():
            level = logging.WARNING if total.refusals >= NOTABLE.refusals else logging.INFO
            if total.weight >= 1 and now_ms - self._logged_at.get((authority, level), -LOG_MS + now_ms) >= LOG_MS:
                self._logged_at[authority, level] = now_ms
                name, cost = worst[authority][0].decode(), worst[authority][1]
                text = f"the most expensive client in the last {PERIOD_MS // 1_000} s was {name}: {_described(cost)}"
                if 2 * cost.weight < total.weight:
                    text += f"; all clients of its authority: {_described(total)}"
                log_event(_LOGGER, level, node, "expensive_client", text, client=name, **msgspec.structs.asdict(cost))


def _described(cost: Cost) -> str:
    return f"{cost.seconds:.2f} s of work, {cost.requests:,} requests, {cost.refusals:,} refused"
