"""Measure one configuration on the processes of a temporary chain."""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

from msgspec.structs import asdict, replace

from bftkit.bench.application import Call
from bftkit.bench.experiment.faults import TimedFault
from bftkit.bench.experiment.network import Topology, even_network
from bftkit.bench.experiment.runner import TIMEOUT_S, Runner
from bftkit.bench.load.generator import verdict_on
from bftkit.bench.load.measurement import Measurement, total_of
from bftkit.bench.load.workload import Ycsb
from bftkit.bench.plan import RunPlan
from bftkit.bench.real.callers import Callers, load_of
from bftkit.bench.real.client import Client, SigningClient
from bftkit.bench.real.further_generators import GIVE_UP, MEASURE, FurtherGenerators, Stage
from bftkit.bench.real.links import Links
from bftkit.bench.real.machines.host import OPEN_FILES, Host
from bftkit.bench.real.machines.machine import Machine, local_machine
from bftkit.bench.real.messages import STATUS_INTERVAL_S, Status, Streams
from bftkit.bench.real.placement import generators_on, placement_on
from bftkit.bench.real.relay import End, send_buffer_bytes
from bftkit.bench.real.testnet import Testnet
from bftkit.bench.results import Run
from bftkit.bench.traffic import traffic_figures
from bftkit.chain import EngineChoice
from bftkit.errors import NotReady
from bftkit.platform import raise_open_file_limit
lazy from bftkit.bench.real.node import class_files, growth_of

SIGNED_AHEAD_MARGIN = 2
"""How many times faster than in the warm-up the chain may become, once workers run and the generator does not sign."""
RESUME_S = 0.5
"""How long the load runs again after the generator has paused to sign."""


def run_once(plan: RunPlan, log: Callable[[str], None], directory: Path | None = None) -> Run:
    """Measure a temporary chain on this machine, with its files under `directory`. See `run_on`."""
    with local_machine(directory) as machine:
        return run_on([machine], log, plan)


def run_on(machines: Sequence[Machine], log: Callable[[str], None], plan: RunPlan) -> Run:
    """Measure a chain on some empty machines, and log the throughput of each second. The caller clears them.

    This process is the first load generator. It injects the faults, and times the pauses after them.

    Raises:
        NotReady: The validators do not start, or one of them or a relay fails.
        ConfigurationError: A machine has too little free space.
    """
    # The HTTP connections to each node of a class need as many descriptors again, and a relay may run in this process.
    raise_open_file_limit(OPEN_FILES * (1 + plan.validators * bool(plan.workload)) + 4 * plan.validators**2)
    placement = placement_on(machines, plan.validators)
    has_link_faults = any(each.kind in ("partition", "slow") for each in plan.faults)
    links = Links(placement, plan.network or (even_network() if has_link_faults else None))
    ycsb = plan.workload if isinstance(plan.workload, Ycsb) else None
    testnet = Testnet(placement, ycsb.records * ycsb.mix.record_bytes if ycsb else 0)

    config = plan.validator_config(testnet.keys)
    settings = {"leader_timeout_ms": config.leader_timeout_ms, "workers": config.workers}
    application = {"call_bytes": plan.call_bytes, "signed": plan.signed}
    if plan.network and (buffer_bytes := send_buffer_bytes(plan.network)):
        application["send_buffer_bytes"] = buffer_bytes
    if plan.workload:
        application["growth"] = growth_of(load_of(plan.workload).command_bytes, plan.rate)
    token, files = machines[0].ask(class_files, plan.workload) if plan.workload else ("", {})
    testnet.write(config.genesis, settings, application, links, files)

    _, *further = generators_on(machines, plan.generators)
    client: Client
    if plan.workload:
        client = Callers(testnet, plan.workload, token)
    else:
        client = (SigningClient if plan.signed else Client)(testnet, plan.call_bytes, Streams(0, 1 + len(further)))
    with closing(client), ThreadPoolExecutor(1, "sampler") as sampler:
        parts = plan, testnet, client, links, sampler, log
        run = (
            SharedRun(FurtherGenerators(further), *parts)
            if further
            else (ClassRun if plan.workload else RealRun)(*parts)
        )
        run.warm_up()
        return run.measure()


def costs_per_block(
    before: Mapping[int, Status], after: Mapping[int, Status], payloads: int, call_bytes: int
) -> dict[str, Any]:
    """Return the fields of `Run` for the work of all members between two sets of statuses, or none if a member is idle.

    Each member's work is divided by its own blocks, because the members report at different moments. A call carries
    the given number of `payloads`, and has `call_bytes`, which is 0 if that is unknown.
    """
    rows = []
    for member, early in before.items():
        if (late := after.get(member, early)).height <= early.height:
            return {}
        sides = ([each.calls, each.signatures, each.syncs, *each.traffic] for each in (early.counters, late.counters))
        rows.append([(last - first) / (late.height - early.height) for first, last in zip(*sides, strict=True)])
    calls, signatures, syncs, *traffic = map(sum, zip(*rows, strict=True))
    return {
        "payloads_per_block": calls / len(rows) * payloads,
        "signatures_per_block": signatures,
        "fsyncs_per_block": syncs,
        **traffic_figures(traffic, calls / len(rows) * call_bytes),
    }


class RealRun(Runner):
    """A run with one process for each member. The `sampler` reads CPU times, which would delay calls in this thread."""

    def __init__(
        self,
        plan: RunPlan,
        testnet: Testnet,
        client: Client,
        links: Links,
        sampler: ThreadPoolExecutor,
        log: Callable[[str], None],
    ) -> None:
        super().__init__(plan, client, Random())
        self._testnet = testnet
        self._client = client
        self._links = links
        self._sampler = sampler
        self._log = log

    def _start(self) -> None:
        for member in range(self._plan.validators):
            self._testnet.start(member)
        self._client.connect(self._load)
        if not self._client.wait(TIMEOUT_S, self._client.is_complete):
            raise NotReady(f"the members did not connect to each other within {TIMEOUT_S:g} s; try fewer --validators")

    def _prepare_window(self, warm_up_calls: int) -> None:
        """Sign the calls of a closed loop now, so that the measurement leaves the CPU to the members."""
        plan, load = self._plan, self._load
        if isinstance(self._client, SigningClient) and not plan.rate:
            expected = warm_up_calls / plan.warm_up_s * (RESUME_S + plan.seconds)
            self._client.sign_ahead(load.streams, int(SIGNED_AHEAD_MARGIN * expected))
            self._client.wait(RESUME_S)

    def _submit(self, call: Call) -> None:
        self._client.submit(call)

    def _use(self, network: Topology) -> None:
        self._links.use(network)

    # --- Measuring ---------------------------------------------------------------------------------------------------

    def _costs(self, seconds: float) -> dict[str, Any]:
        client, payloads = self._client, self._plan.batching.payloads_per_call
        self._began = client.now()
        self._own_cpu_s = time.thread_time()
        self._links.time_relays(is_timed=True)
        self._watching = self._sampler.submit(self._ask_all, Host.watch_other_load)
        client.after(1, self._show_progress, self._answered())
        before = dict(client.statuses)
        answered_before = self._answered()
        early = self._sampler.submit(self._testnet.cpu_seconds)
        client.wait(seconds - STATUS_INTERVAL_S)
        after = dict(client.statuses)
        answered = self._answered() - answered_before
        late = self._sampler.submit(self._testnet.cpu_seconds)
        client.wait(TIMEOUT_S, late.done)
        used_s = late.result() - early.result()
        cpu = {"cpu_s_per_1000_tx": 1000 * used_s / answered / payloads} if answered and used_s > 0 else {}
        return cpu | costs_per_block(before, after, payloads, 0 if self._plan.workload else self._plan.call_bytes)

    def _answered(self) -> int:
        """Return the number of calls that have been answered so far."""
        return self._load.answered

    def _ask_all[T](self, function: Callable[[Host], T]) -> list[T]:
        return [machine.ask(function) for machine in self._testnet.machines]

    def _show_progress(self, before: int) -> None:
        if not self._load.has_ended:
            self._log(f"  {(self._answered() - before) * self._plan.batching.payloads_per_call:>10,} per second")
            self._client.after(1, self._show_progress, self._answered())

    def _end(self) -> None:
        self._own_share = (time.thread_time() - self._own_cpu_s) / (self._client.now() - self._began)
        self._other_shares = self._sampler.submit(self._ask_all, Host.other_load)
        self._links.time_relays(is_timed=False)
        super()._end()

    def _conditions(self) -> dict[str, Any]:
        self._watching.result()
        has_synced = all(each.counters.syncs for each in self._client.statuses.values())
        return {
            "mode": "real",
            "fsync": has_synced and all(self._ask_all(Host.has_disk)),
            "generator_cpu_share": self._own_share,
            "other_cpu_share": max(self._other_shares.result()),
            "relay_late_p99_ms": self._links.late_p99_ms(),
        }

    def _is_settled(self) -> bool:
        """Ask for the counts, which are then newer than every reply, and compare the members that report them."""
        client = self._client
        if not client.orders[0].reports_counts:
            client.orders = [replace(each, reports_counts=True) for each in client.orders]
            client.send_orders()
        hashes = [each.app_hash for each in client.statuses.values() if each.counts is not None]
        return len(hashes) == self._plan.validators and len(set(hashes)) == 1

    def _state(self) -> tuple[Mapping[int, int], bool]:
        is_equal = self._is_settled()
        self._client.wait(TIMEOUT_S, lambda: any(each.counts is not None for each in self._client.statuses.values()))
        found = {each.height: each.counts for each in self._client.statuses.values() if each.counts is not None}
        if not found:
            raise NotReady("no validator has answered after the run")
        return found[max(found)], is_equal

    # --- Faults ------------------------------------------------------------------------------------------------------

    def _leader_votes(self, member: int) -> int:
        return self._client.leader_votes(member)

    def _is_alive(self, member: int) -> bool:
        return member in self._testnet.running

    def _take_down(self, members: Sequence[int], *, kill: bool) -> None:
        for member in filter(self._is_alive, members):
            if kill:
                self._testnet.kill(member)
            else:
                self._testnet.freeze(member)

    def _revive(self, member: int) -> None:
        if self._is_alive(member):
            self._testnet.thaw(member)
        else:
            self._testnet.start(member)

    def _impair(self, fault: TimedFault, members: Sequence[int], *, active: bool) -> None:
        partitions = tuple(frozenset(targets) for _, targets in self._targets("partition"))
        slow_ms: dict[End, float] = {
            member: sum(each.delay_ms for each, targets in self._targets("slow") if member in targets)
            for member in range(self._plan.validators)
        }
        self._links.impair(partitions, slow_ms)
        for member in members:
            self._client.orders[member].equivocates = any(member in each for _, each in self._targets("equivocate"))
        self._client.send_orders()

    def _request_swap(self, engine: EngineChoice) -> None:
        for orders in self._client.orders:
            orders.engine = engine
        self._client.send_orders()

    def _newest_engine(self) -> str:
        return max(((each.height, each.engine) for each in self._client.statuses.values()), default=(0, ""))[1]


class SharedRun(RealRun):
    """A run whose load is shared by several generators, each of which times its own calls."""

    def __init__(self, further: FurtherGenerators, *parts: Any) -> None:
        super().__init__(*parts)
        self._further = further
        self._most_calls = 0

    def _start(self) -> None:
        super()._start()
        self._further.start(self._plan, self._testnet)
        self._check_generators()
        self._client.wait(self._plan.first_patience_s, lambda: self._further.have_reached(Stage.WARM))

    def _check_generators(self) -> None:
        self._client.after(STATUS_INTERVAL_S, self._check_generators)
        self._further.check()

    def _answered(self) -> int:
        """Return the members' count, because the other generators report only at the end."""
        self._most_calls = max([self._most_calls, *(each.counters.calls for each in self._client.statuses.values())])
        return self._most_calls

    def _costs(self, seconds: float) -> dict[str, Any]:
        self._further.order(MEASURE)
        return super()._costs(seconds)

    def _measurement(self) -> Measurement:
        """Let all generators close their windows before any fault is undone."""
        own = super()._measurement()

        def have_measured() -> bool:
            return self._further.have_reached(Stage.MEASURED)

        if not own.unanswered:  # otherwise, their calls have waited as long as these
            self._client.wait(self._plan.patience_s, have_measured)
        self._further.order(GIVE_UP)
        if not self._client.wait(self._plan.seconds + TIMEOUT_S, have_measured):
            raise NotReady("a load generator has not reported; check that its machine reaches all validators")
        return total_of([own, *(each.measurement for each in self._further.reports if each.measurement)])

    def _has_calls_in_flight(self) -> bool:
        return super()._has_calls_in_flight() or any(each.in_flight for each in self._further.refresh())

    def _verdict(self) -> dict[str, Any]:
        reports = self._further.reports
        own = Streams(0, 1 + len(reports)).on_chain
        counts, is_equal = self._state()
        next_calls = [*map(own, enumerate(self._load.streams)), *(call for each in reports for call in each.next_calls)]
        in_flight = {*map(own, self._load.in_flight), *(call for each in reports for call in each.in_flight)}
        size = self._plan.batching.payloads_per_call
        return asdict(verdict_on(next_calls, in_flight, counts, size, is_equal=is_equal))

    def _conditions(self) -> dict[str, Any]:
        busiest = max(self._own_share, *(each.cpu_share for each in self._further.reports))
        return super()._conditions() | {"generator_cpu_share": busiest}


class ClassRun(RealRun):
    """A run in which each member is a node of a replicated class."""

    _client: Callers
    _last_height: int | None = None

    def _start(self) -> None:
        super()._start()
        self._client.open()
        if isinstance(workload := self._plan.workload, Ycsb):
            self._log(f"  loading {workload.records:,} records")
        self._client.complete(self._client.workload.load(self._client.nodes))

    def _costs(self, seconds: float) -> dict[str, Any]:
        self._client.ledger.measure()
        return super()._costs(seconds) | {"payloads_per_block": None}

    def _is_settled(self) -> bool:
        """Return whether all nodes have the last block of the load. The timers of a class may never let them rest.

        Their states are then equal, because a node stops if its result differs from the certified one.
        """
        super()._is_settled()  # asks for statuses that are newer than every reply
        heights = [each.height for each in self._client.statuses.values() if each.counts is not None]
        if len(heights) < self._plan.validators:
            return False
        self._last_height = self._last_height or max(heights)
        return min(heights) >= self._last_height

    def _check_safety(self, *, is_stalled: bool) -> dict[str, Any]:
        """Take the figures of the calls first, so that they leave out what only the end of the faults answers."""
        advice = "give the class a @sample_command with calls that it accepts, or use --command"
        figures = self._client.ledger.figures(advice)
        return figures | super()._check_safety(is_stalled=is_stalled)

    def _verdict(self) -> dict[str, Any]:
        client = self._client
        return {
            "equal_state": self._is_settled(),
            "unknown": len(self._load.in_flight),
            **client.complete(client.workload.verdict(client.nodes)),
        }
