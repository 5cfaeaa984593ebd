"""Run a load on node processes behind a relay, with faults."""

import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from functools import cache
from typing import Any

import msgspec

from bftkit.admin.processes.cluster import LocalCluster
from bftkit.bench.engine_swaps import Swapper
from bftkit.bench.experiment.faults import TimedFault, check_faults
from bftkit.bench.experiment.injector import ProcessFaults, look_times
from bftkit.bench.experiment.network import Topology, even_network, fitting_options
from bftkit.bench.experiment.relay import Relay
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.bench.results import Run
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.platform import allowed_cores
from bftkit.node.safety.data_folder import raise_open_files
from bftkit.plugins import load_engine

MOST_MEMBERS = 32
"""Each has a process, and the relay has a port for each ordered pair."""
LONGEST_LINK_MS = 500
"""A handshake takes several round trips, and members allow it five seconds."""
RECOVERY_S = 60.0
"""How long members may take for a swap, for the last replies, and to catch up for the verdict."""
START_AND_END_S = 360.0
POLL_S = 0.02
LATE_MS = 10.0
"""If the relay is later than this, the results get a note."""
MEMBERS_PER_CORE = 4
CROWDED_TIMEOUT_MS = 3_000
"""With more members for each core, a view change may otherwise take longer than the timeout for it."""
PATIENT = SessionPolicy(retry_after_ms=10_000, open_retry_ms=10_000)
"""For the clients of such members. A client sends a late request to all members, and each puts it into
a batch. On shared cores that makes the next requests late too: 16 members on two cores never recovered."""


def is_crowded(replicas: int) -> bool:
    """Return whether this machine has too few cores for so many members with the usual timeouts."""
    return replicas > MEMBERS_PER_CORE * allowed_cores()


def engine_options(spec: EngineSpec, network: Topology | None, replicas: int) -> dict[str, Any]:
    """Return the timeouts that fit the network, or longer ones on a crowded machine."""
    least = CROWDED_TIMEOUT_MS if is_crowded(replicas) else 0
    return {name: max(least, timeout) for name, timeout in fitting_options(spec, network).items()}


def check_real_run(replicas: int, network: Topology | None, faults: Sequence[TimedFault], seconds: float) -> None:
    """Raise ConfigurationError for an experiment that processes on one machine cannot carry out."""
    check_faults(faults, replicas, network, seconds)
    if any(fault.kind == "byzantine" for fault in faults):
        raise ConfigurationError("Byzantine members exist only in the simulator: use `bftkit bench simulate`")
    if replicas > MOST_MEMBERS or (network and network.longest_delay_ms > LONGEST_LINK_MS):
        raise ConfigurationError(
            f"real runs with a network or faults take up to {MOST_MEMBERS} members and links of {LONGEST_LINK_MS} ms: "
            "use `bftkit bench simulate`"
        )


def experiment_notes(runs: Sequence[Run], network: Topology | None) -> list[str]:
    """Return what a reader of runs with a network or faults must know."""
    notes = []
    if network is not None and len(network.regions) > 1:
        notes.append(
            f"members stand in {', '.join(network.members or network.regions)} in turn, and clients in "
            f"{network.region_of(None)}; the longest link takes {network.longest_delay_ms:g} ms one way"
        )
    if runs[0].faults:
        notes.append("processor time, messages and bytes are those before the first fault")
    shaped = [run for run in runs if network or run.faults]
    longer = [run for run in shaped if run.engine_options != fitting_options(load_engine(run.engine), network)]
    if longer:
        notes.append(
            f"from {min(run.replicas for run in longer)} members on, cores were few, so leaders had a timeout of at "
            f"least {CROWDED_TIMEOUT_MS / 1000:g} s and clients one of {PATIENT.retry_after_ms / 1000:g} s: "
            "pauses after faults are longer for that reason"
        )
    late = (f"{run.engine} with {run.replicas}" for run in runs if (run.relay_late_p99_ms or 0) > LATE_MS)
    if names := ", ".join(dict.fromkeys(late)):
        notes.append(
            f"{names} members: this machine was too busy, and one message in 100 was over {LATE_MS:g} ms late; "
            "use a lower --rate, more cores, or `bench simulate`"
        )
    return notes


def run_experiment(
    cluster: LocalCluster,
    config: LoadConfig,
    network: Topology | None,
    faults: Sequence[TimedFault],
    on_event: Callable[[dict[str, Any]], None],
) -> tuple[dict[str, dict[str, Any]], dict[str, Any]]:
    """Start and measure a new cluster with a process for each member; NotReady if one fails, or the run does not end.

    Return the load generator's events by name, and the fields that an experiment adds to a `Run`.
    """
    nodes = list(cluster.nodes.values())
    raise_open_files(len(nodes) ** 2)
    with ExitStack() as stack:
        relay = stack.enter_context(closing(Relay(network or even_network())))
        if network or any(fault.kind in ("partition", "slow") for fault in faults):
            relay.route([node.folder for node in nodes])
        stack.enter_context(cluster)
        for node in nodes:
            stack.callback(node.signal, signal.SIGKILL)  # without links, a leader could not hand over
        config = msgspec.structs.replace(
            config,
            pids=tuple(cluster.pids),
            policy=PATIENT if is_crowded(len(nodes)) else config.policy,
            awaits_links=True,
            looks_s=look_times(faults, network),
            hold_s=RECOVERY_S,
            settle_s=RECOVERY_S,
        )
        load = stack.enter_context(LoadProcess(config))
        relaying = stack.enter_context(relay.running())  # after all forks: it is a thread
        swapper = cache(lambda: stack.enter_context(Swapper(cluster.directory)))
        engines = [fault.target for fault in faults if fault.kind == "engine"]
        options = {name: engine_options(load_engine(name), network, len(nodes)) for name in engines}
        injector, is_ending = ProcessFaults(faults, network, nodes, relay, swapper=swapper, options=options), False
        deadline = time.monotonic() + config.alone_s + config.seconds + START_AND_END_S
        while "done" not in load.events:
            if time.monotonic() > deadline:
                raise NotReady("the load generator did not finish in time")
            if relaying.done():
                raise NotReady(f"the relay has failed: {relaying.exception()!r}") from relaying.exception()
            if event := load.next_event(POLL_S):
                injector.on_event(event)
                if event["event"] != "progress" or "measured" not in load.events:
                    on_event(event)
                relay.is_timed = "measuring" in load.events and "measured" not in load.events
            if injector.advance() and not is_ending:
                is_ending = True
                load.enough()
    done, late_us = load.events["done"], relay.late_us
    done["timeline"] = [sample for sample in done["timeline"] if sample["t_s"] <= config.seconds]
    late_ms = late_us.quantile(0.99) / 1000 if late_us.count else None
    return load.events, {"events": injector.events(done["replies_ms"]), "relay_late_p99_ms": late_ms}
