"""Benchmark real node processes with network emulation and fault injection."""

import signal
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Any

import msgspec

from bftkit.admin.processes.cluster import LocalCluster
from bftkit.bench.experiment.faults import ROLES, TimedFault, check_faults
from bftkit.bench.experiment.network import Topology, even_network, fitting_options
from bftkit.bench.experiment.relay import Relay
from bftkit.bench.experiment.runner import ProcessFaults, run_load
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.percentiles import percentiles
from bftkit.bench.results import Run
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.platform import allowed_cores
from bftkit.node.safety.data_dir import raise_open_files
from bftkit.plugins import load_engine

MAX_REAL_MEMBERS = 32
"""The maximum group size for experiments with real processes.

The size is limited because each member needs a process, and the relay needs a port for each ordered pair of members.
"""
LONGEST_LINK_MS = 500
"""The maximum one-way delay for experiments with real processes.

The delay is limited because a handshake takes several round trips and times out after five seconds.
"""
RECOVERY_S = 60.0
"""Timeout for pending hot swaps, the last replies, and catching up before the safety check."""
LOOK_AHEAD_S = 0.2
"""How long before a fault the members' status is requested, in addition to one round trip."""
LATE_MS = 10.0
"""How late the relay may deliver messages before the report includes a warning."""
MEMBERS_PER_CORE = 4
CROWDED_TIMEOUT_MS = 3_000
"""The minimum leader timeout when there are more than `MEMBERS_PER_CORE` members per core.

On such a machine, a view change may take longer than the default timeout.
"""
SLOW_RETRIES = SessionPolicy(retry_after_ms=10_000, open_retry_ms=10_000)
"""Client retry policy for an oversubscribed machine.

A client resends a late request to all members, and each member batches it. On shared cores, this extra work delays the
following requests as well: with the default policy, 16 members on two cores never recovered.
"""


def is_crowded(replicas: int) -> bool:
    """Return whether this machine has too few cores to run `replicas` members with the default timeouts."""
    return replicas > MEMBERS_PER_CORE * allowed_cores()


def engine_options(spec: EngineSpec, network: Topology | None, replicas: int) -> dict[str, Any]:
    """Return engine timeouts that suit the network, extended if the machine is oversubscribed."""
    least = CROWDED_TIMEOUT_MS if is_crowded(replicas) else 0
    return {name: max(least, timeout) for name, timeout in fitting_options(spec, network).items()}


def check_real_run(replicas: int, network: Topology | None, faults: Sequence[TimedFault], seconds: float) -> None:
    """Raise ConfigurationError if an experiment cannot be run with real processes on one machine."""
    check_faults(faults, replicas, network, seconds)
    if any(fault.kind == "byzantine" for fault in faults):
        raise ConfigurationError("Byzantine faults are supported only in the simulator: use `bftkit bench simulate`")
    if replicas > MAX_REAL_MEMBERS or (network and network.longest_delay_ms > LONGEST_LINK_MS):
        raise ConfigurationError(
            f"experiment too large for real processes: got {replicas} members and "
            f"{(network.longest_delay_ms if network else 0):g} ms links, expected up to {MAX_REAL_MEMBERS} members and "
            f"{LONGEST_LINK_MS} ms; use `bftkit bench simulate`"
        )


def experiment_notes(runs: Sequence[Run], network: Topology | None) -> list[str]:
    """Return the caveats to print with the results of network or fault experiments."""
    notes = []
    if network is not None and len(network.regions) > 1:
        notes.append(
            f"members are placed in {', '.join(network.members or network.regions)} round-robin, and clients in "
            f"{network.region_of(None)}; the longest link takes {network.longest_delay_ms:g} ms one way"
        )
    if runs[0].faults:
        notes.append("CPU time, messages and bytes are measured before the first fault")
    shaped = [run for run in runs if network or run.faults]
    longer = [run for run in shaped if run.engine_options != fitting_options(load_engine(run.engine), network)]
    if longer:
        notes.append(
            f"with {min(run.replicas for run in longer)} or more members, cores were scarce: the leader timeout was at "
            f"least {CROWDED_TIMEOUT_MS / 1000:g} s and the client timeout "
            f"{SLOW_RETRIES.retry_after_ms / 1000:g} s: "
            "pauses after faults are longer for that reason"
        )
    late = (f"{run.engine} with {run.replicas}" for run in runs if (run.relay_late_p99_ms or 0) > LATE_MS)
    if names := ", ".join(dict.fromkeys(late)):
        notes.append(
            f"{names} members: this machine was too busy, and one message in 100 was over {LATE_MS:g} ms late; "
            "use a lower --rate, more cores, or `bench simulate`"
        )
    return notes


class _Experiment(ProcessFaults):
    """Injects the faults for `bench run`, including the network faults that need a relay.

    The first fault, and every fault that targets a role, waits for a fresh status report (a `look` event).
    """

    def __init__(
        self, faults: Sequence[TimedFault], cluster: LocalCluster, network: Topology | None, relay: Relay
    ) -> None:
        super().__init__(faults, cluster, network)
        self._relay = relay
        with_role = [fault.at_s for fault in faults if set(ROLES) & set(fault.target.split("+"))]
        self._awaited_looks = deque(sorted({*with_role, *sorted(fault.at_s for fault in faults)[:1]}))
        ahead_s = LOOK_AHEAD_S + (network.longest_delay_ms / 500 if network else 0)
        self.looks_s = tuple(max(0.0, at_s - ahead_s) for at_s in self._awaited_looks)

    def running(self) -> ExitStack:
        self._relaying = self._stack.enter_context(self._relay.running())
        return self._stack

    def on_event(self, event: dict[str, Any]) -> None:
        super().on_event(event)
        match event["event"]:
            case "open" if any(fault.kind == "engine" for fault in self._faults):
                self._swapper()  # connect now rather than during the measurement
            case "look":
                self._awaited_looks.popleft()
            case "measuring" | "measured" as name:
                self._relay.is_timed = name == "measuring"

    def advance(self) -> bool:
        if self._relaying.done():
            raise NotReady(f"the relay failed: {self._relaying.exception()!r}") from self._relaying.exception()
        return super().advance()

    def _is_due(self, at_s: float, number: int) -> bool:
        return super()._is_due(at_s, number) and not (self._awaited_looks and self._awaited_looks[0] <= at_s)

    def _swap_options(self, engine: str) -> dict[str, Any]:
        options = engine_options(load_engine(engine), self._network, len(self._nodes))
        return {"options": options, "allow_missing": any(each.kind != "engine" for each in self._faults)}

    def _impair(self, fault: TimedFault, members: Sequence[int], *, active: bool) -> None:
        current = [(self._faults[number], targets) for number, targets in self._active.items()]
        self._relay.partitions = tuple(frozenset(targets) for each, targets in current if each.kind == "partition")
        self._relay.slow_ms = {
            member: sum(each.delay_ms for each, targets in current if member in targets)
            for member in range(len(self._nodes))
        }


def run_experiment(
    cluster: LocalCluster,
    config: LoadConfig,
    network: Topology | None,
    faults: Sequence[TimedFault],
    on_event: Callable[[dict[str, Any]], None],
) -> tuple[dict[str, dict[str, Any]], dict[str, Any]]:
    """Start and measure a cluster with one process per member.

    Return the load generator's events by name, and the additional `Run` fields of an experiment.

    Raises:
        NotReady: A node, the relay or the load generator fails.
    """
    nodes = list(cluster.nodes.values())
    raise_open_files(len(nodes) ** 2)
    with ExitStack() as stack:
        relay = stack.enter_context(closing(Relay(network or even_network())))
        if network or any(fault.kind in ("partition", "slow") for fault in faults):
            relay.route([node.directory for node in nodes])
        stack.enter_context(cluster)
        for node in nodes:
            stack.callback(node.signal, signal.SIGKILL)  # leadership transfer cannot work once the relay stops
        injector = _Experiment(faults, cluster, network, relay)
        config = msgspec.structs.replace(
            config,
            pids=tuple(cluster.pids),
            policy=SLOW_RETRIES if is_crowded(len(nodes)) else config.policy,
            awaits_links=True,
            looks_s=injector.looks_s,
            hold_s=RECOVERY_S,
            settle_s=RECOVERY_S,
        )
        events = run_load(config, on_event, injector)
    done, late_us = events["done"], relay.late_us
    done["timeline"] = [sample for sample in done["timeline"] if sample["t_s"] <= config.seconds]
    late_ms = percentiles(late_us).p99
    return events, {"events": injector.events(done["replies_ms"]), "relay_late_p99_ms": late_ms}
