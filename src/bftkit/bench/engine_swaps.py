"""Engine swaps under load: request them, and measure what clients notice.

`run_swaps` is one run of `bftkit bench swap`. The demonstration uses `Swapper` as well.
"""

import time
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any, Self

import msgspec
from anyio.from_thread import start_blocking_portal

from bftkit.admin.operator import Operator
from bftkit.admin.processes.cluster import LocalCluster, temporary_testnet
from bftkit.bench.load.environment import syncs_to_disk
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.bench.load.tally import APPLICATION
from bftkit.bench.report.summary import MILLISECONDS, all_synced, all_use_tls, observed
from bftkit.bench.results import Latency, RunEvent, SwapFigures, Swaps
from bftkit.client.reconfigure import EpochRecord, SwapRequest
from bftkit.core.quorum import Quorum
from bftkit.errors import NotReady
from bftkit.plugins import installed_engines, load_engine

ENGINES = ("hotstuff", "pbft", "raft")
"""Engines to swap among, in order of preference."""
WARM_UP_S = 0.5
BETWEEN_S = 1.7
"""From the start of an epoch to the next request. The next swap then starts more than 2 s after this one, which is how
far `commit_gap_ms` looks."""
FALL_BACK_S = 60.0
"""How long a new engine may commit nothing before the cluster returns to the old one; never reached here."""
AFTER_S = 2.0
"""How long the load continues after the last swap."""
TIMEOUT_S = 60.0
"""How long a swap, or an event of the load generator, may take beyond what is planned."""


class Swap(msgspec.Struct, frozen=True):
    """A completed engine swap. Times are the machine's monotonic clock, in seconds."""

    before: str
    record: EpochRecord
    asked_at: float
    live_at: float

    def figures(self, replies_ms: list[int]) -> SwapFigures:
        """Return the swap as an entry of `each`. `replies_ms` are the times at which clients got replies."""
        return SwapFigures(
            before=self.before,
            to=self.record.engine,
            sealed_at=self.record.sealed_at,
            pause_ms=self.record.pause_ms,
            handover_ms=self.record.handover_ms,
            commit_gap_ms=commit_gap_ms(replies_ms, int(self.live_at * 1000)),
        )


class Swapper:
    """An operator of the cluster that works in a background thread. Use it as a context manager."""

    def __init__(self, where: Path) -> None:
        self._where = where
        self._stack = ExitStack()
        self._requested: list[Future[Swap]] = []

    def __enter__(self) -> Self:
        with self._stack:
            self._portal = self._stack.enter_context(start_blocking_portal())
            opened = self._portal.wrap_async_context_manager(Operator.open(self._where))
            self._operator = self._stack.enter_context(opened)
            # Everything is open, so `with` must not close it. After an error above, it does.
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *details: Any) -> None:
        for request in self._requested:
            request.cancel()  # no effect on completed ones
        self._stack.__exit__(*details)

    def start(
        self,
        engine: str,
        *,
        allow_missing: bool = False,
        fall_back_after_s: float = 0.0,
        options: dict[str, Any] | None = None,
    ) -> "Future[Swap]":
        """Request a swap to an engine. The future returns the completed swap, or raises why there was none."""
        request = SwapRequest(
            engine=engine,
            options=options or {},
            allow_downgrade=True,
            allow_missing=allow_missing,
            fall_back_after_s=fall_back_after_s,
        )
        self._requested.append(self._portal.start_task_soon(self._swap, request))
        return self._requested[-1]

    async def _swap(self, request: SwapRequest) -> Swap:
        operator = self._operator
        await operator.refresh()
        before, asked_at = operator.genesis.config.engine, time.monotonic()
        record = await operator.swap(request)
        live_at = time.monotonic()
        return Swap(before, await operator.with_pause(record), asked_at, live_at)


# --- Which engines to swap to ---------------------------------------------------------------------------------------


def successor_of(engine: str, replicas: int) -> str | None:
    """Return another engine that tolerates a fault with so many replicas; None if there is none."""
    return next((name for name in ENGINES if name != engine and _tolerates_a_fault(name, replicas)), None)


def _tolerates_a_fault(engine: str, replicas: int) -> bool:
    if engine not in installed_engines():
        return False
    spec = load_engine(engine)
    return replicas >= spec.min_members and Quorum.of(spec.fault_model, replicas).faults > 0


def through_all_pairs(replicas: int) -> list[str]:
    """Return a cyclic route on which each engine follows each engine once, itself included.

    That is a de Bruijn sequence of order 2.
    """
    names = [name for name in ENGINES if _tolerates_a_fault(name, replicas)]
    return [
        each
        for place, name in enumerate(names)
        for each in (name, *(one for later in names[place + 1 :] for one in (name, later)))
    ]


# --- One run of `bench swap` ----------------------------------------------------------------------------------------


class SwapPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What to measure."""

    route: Sequence[str]
    """Engines to swap through, again and again. The cluster starts with the first."""
    count: int = 5
    replicas: int = 4
    payload_bytes: int = 128
    outstanding: int = 6400


def run_swaps(plan: SwapPlan, on_swap: Callable[[Swap], None], directory: Path | None = None) -> Swaps:
    """Swap the engine of a temporary cluster `plan.count` times under load, and return the figures.

    NotReady if the cluster does not start, Rejected if it rejects a swap.
    """
    with temporary_testnet(
        "swap", directory, replicas=plan.replicas, engine=plan.route[0], application=APPLICATION
    ) as net:
        config = load_for(plan, net)
        with LocalCluster(net), LoadProcess(config) as load:
            _wait_for_event(load, time.monotonic() + TIMEOUT_S, "measuring")
            with Swapper(net) as swapper:
                swaps = []
                for number in range(plan.count):
                    engine = plan.route[(number + 1) % len(plan.route)]
                    # A cluster rejects a request that changes nothing. Where the engine stays, this option differs.
                    request = swapper.start(engine, fall_back_after_s=FALL_BACK_S + number)
                    while not request.done():
                        load.next_event(0.02)
                    swaps.append(request.result())
                    on_swap(swaps[-1])
                    until = swaps[-1].live_at + (BETWEEN_S if number + 1 < plan.count else AFTER_S)
                    while (left := until - time.monotonic()) > 0:
                        load.next_event(left)
            # The load was planned for slow swaps. After quick ones it is still being measured.
            _wait_for_event(load, time.monotonic() + config.seconds + TIMEOUT_S, "measured")
            load.enough()
            _wait_for_event(load, time.monotonic() + TIMEOUT_S, "done")
            return _figures(plan, swaps, load.events, on_disk=syncs_to_disk(net))


def load_for(plan: SwapPlan, net: Path) -> LoadConfig:
    """Return a load that continues until `LoadProcess.enough`, however long the swaps take."""
    return LoadConfig(
        client=str(net),
        payload_bytes=plan.payload_bytes,
        outstanding=plan.outstanding,
        warm_up_s=WARM_UP_S,
        seconds=max(1.0, AFTER_S * plan.count),
        sessions=min(plan.replicas, 4),
        hold_s=TIMEOUT_S * plan.count,
    )


def _wait_for_event(load: LoadProcess, deadline: float, name: str) -> None:
    while name not in load.events:
        if time.monotonic() > deadline:
            raise NotReady(f"the load generator has not reported {name!r} in time")
        load.next_event(0.1)


def _figures(plan: SwapPlan, swaps: Sequence[Swap], events: dict[str, dict[str, Any]], *, on_disk: bool) -> Swaps:
    done, measured, began = events["done"], events["measured"], events["measuring"]["at"]
    each = [swap.figures(done["replies_ms"]) for swap in swaps]
    gaps = sorted(figures.commit_gap_ms for figures in each)
    return Swaps(
        before=plan.route[0],
        to=plan.route[1],
        pairs=len({(swap.before, swap.record.engine) for swap in swaps}),
        replicas=plan.replicas,
        swaps=len(swaps),
        commit_gap_ms=Latency(*(quantile(gaps, share) for share in (0.5, 0.99, 0.999, 1.0))),
        median_commit_latency_ms=measured["p50"],
        **observed(events),
        events=[
            RunEvent(swap.live_at - began, "swap", found.to, found.commit_gap_ms)
            for swap, found in zip(swaps, each, strict=True)
        ],
        tls=all_use_tls(done["status"]),
        fsync=on_disk and all_synced(measured["before"], done["status"]),
        each=each,
    )


def quantile(ordered: Sequence[int], share: float) -> int:
    """Return the least of some sorted values that is greater than or equal to this share of them."""
    return ordered[max(0, -(-round(share * 100) * len(ordered) // 100) - 1)]


def commit_gap_ms(replies_ms: Sequence[int], event_ms: int) -> int:
    """Return the longest interval between replies from 1 s before an event to 2 s after it.

    `replies_ms` is sorted. Both ends of that window count as replies, so a pause that outlasts it is returned as 3 s.
    """
    begin, end = event_ms - MILLISECONDS, event_ms + 2 * MILLISECONDS
    marks = [begin, *replies_ms[bisect_left(replies_ms, begin) : bisect_right(replies_ms, end)], end]
    return max(later - earlier for earlier, later in pairwise(marks))


def longest_pause_ms(replies_ms: Sequence[int], event_ms: int) -> int | None:
    """Return the longest interval between replies that overlaps the window of `commit_gap_ms`, in full length.

    None if no reply ended such an interval.
    """
    begin, end = event_ms - MILLISECONDS, event_ms + 2 * MILLISECONDS
    pauses = [later - earlier for earlier, later in pairwise(replies_ms) if later > begin and earlier < end]
    return max(pauses, default=None)
