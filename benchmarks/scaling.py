"""Generate the tables in docs/explanation/scaling.md: ``uv run python -m benchmarks.scaling [--measure] [--write]``.

`--measure` runs single groups on this machine and saves the per-member cost of a command in scaling.json. It needs
Linux with `ss`. All other values are extrapolated from that file to the hardware given by the options.
"""

import argparse
import re
import subprocess
from collections.abc import Iterable, Sequence
from math import ceil
from pathlib import Path
from statistics import mean, median
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from benchmarks.groups import BULK, checked, measured
from bftkit.admin.processes.cluster import NodeProcess
from bftkit.bench.load.environment import environment
from bftkit.bench.run import ClusterSetup, RunPlan, run_once
from bftkit.core.ids import MAX_GROUPS
from bftkit.host.platform import cpu_seconds

COSTS_FILE = Path(__file__).with_suffix(".json")
PAGE = Path(__file__).parents[1] / "docs/explanation/scaling.md"
TABLE = re.compile(r"^\| (?:measured|calculated).*\n(?:\|.*\n)+", re.MULTILINE)
MACHINES = (4, 16, 100)
ENGINES = {"raft": ("Raft", 3), "pbft": ("PBFT", 4), "hotstuff": ("HotStuff", 4)}
LOADS: dict[str, dict[str, Any]] = {"bulk": {}, "calls": {"callers": 16, "outstanding": 16, "submit": "single"}}
PLANS = {
    f"{name}, {load}": replace(BULK, engine=engine, replicas=members, seconds=3.0, **settings)
    for load, settings in LOADS.items()
    for engine, (name, members) in ENGINES.items()
}


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """Resource use per command and member, averaged over a group's members."""

    members: int
    cpu_us: float
    busiest_cpu_us: float
    """CPU time per command of the busiest member."""
    client_cpu_us: float
    sent_bytes: float
    """Bytes sent to members and clients, including TLS overhead."""
    received_bytes: float
    written_bytes: float
    """Bytes written to disk, counted in whole pages."""
    syncs: float
    connections: float
    """Number of peer connections per member. Unlike the other costs, this is not per command."""


class Measured(msgspec.Struct, frozen=True):
    """The content of `COSTS_FILE`."""

    machine: dict[str, Any]
    costs: dict[str, Cost]


class Hardware(msgspec.Struct, frozen=True):
    """The machine assumed by the extrapolation. Its cores are as fast as those of the measured machine."""

    cores: int = 8
    link_mbit: int = 10_000
    disk_mb_s: int = 500
    syncs_s: int = 10_000


class Metered(ClusterSetup):
    """Samples the kernel's counters for each node process once per second during the measurement."""

    def __init__(self) -> None:
        self._nodes: list[NodeProcess] = []
        self.readings: list[list[dict[str, float]]] = []

    def host(self, directories: Sequence[Path]) -> NodeProcess:
        self._nodes.append(super().host(directories))
        return self._nodes[-1]

    def on_event(self, event: dict[str, Any]) -> None:
        # Do not sample at `measured`: clients disconnect soon after, and their sockets' counters are lost.
        if event["event"] == "progress":
            sockets = subprocess.run(["ss", "-tinpHO"], capture_output=True, text=True, check=True).stdout.splitlines()
            self.readings.append(
                [_read(node.pid, sockets) | {"commands": event["acknowledged"]} for node in self._nodes]
            )

    def for_a_command(self, name: str) -> list[float]:
        """Return each member's increase of a counter per command, excluding the first and last second."""
        pairs = zip(self.readings[0], self.readings[-2], strict=True)
        return [(late[name] - early[name]) / (late["commands"] - early["commands"]) for early, late in pairs]


def _read(pid: int, sockets: Sequence[str]) -> dict[str, float]:
    own = [line for line in sockets if f"pid={pid}," in line]
    text = " ".join([*own, Path(f"/proc/{pid}/io").read_text(encoding="ascii")])
    names = ("bytes_acked", "bytes_received", "write_bytes")
    counts = {name: sum(map(int, re.findall(rf"\b{name}: ?(\d+)", text))) for name in names}
    if (cpu_s := cpu_seconds(pid)) is None:
        raise SystemExit("a member exited during the measurement")
    return {**counts, "cpu_us": 1e6 * cpu_s, "connections": len(own)}


def measure(plan: RunPlan) -> Cost:
    """Run one group, and return its costs."""
    meter = Metered()
    run = checked(run_once(replace(plan, seconds=plan.seconds + 2), meter.on_event, setup=meter))
    return Cost(
        members=plan.replicas,
        cpu_us=mean(meter.for_a_command("cpu_us")),
        busiest_cpu_us=max(meter.for_a_command("cpu_us")),
        client_cpu_us=1e6 * measured(run.generator_cpu_share) / run.throughput_tx_s,
        sent_bytes=mean(meter.for_a_command("bytes_acked")),
        received_bytes=mean(meter.for_a_command("bytes_received")),
        written_bytes=mean(meter.for_a_command("write_bytes")),
        syncs=measured(run.fsyncs_per_block) / measured(run.commands_per_block) / plan.replicas,
        connections=mean(each["connections"] for each in meter.readings[0]) - (plan.callers or 1),
    )


def measure_all(repeat: int) -> Measured:
    """Measure all plans in alternation, and return the median of each cost."""
    machine = environment(Path.cwd())
    rounds = [{name: asdict(measure(plan)) for name, plan in PLANS.items()} for _ in range(repeat)]
    costs = {
        name: {key: float(f"{median(each[name][key] for each in rounds):.3g}") for key in Cost.__struct_fields__}
        for name in PLANS
    }
    about = {key: machine[key] for key in ("cpu", "cores", "python", "load_average")} | {"runs": repeat}
    return Measured(about, msgspec.convert(costs, dict[str, Cost], strict=False))


def groups_for(cost: Cost, machines: int, hardware: Hardware) -> int:
    """Return the maximum number of groups for which every member has a dedicated core."""
    return min(MAX_GROUPS, machines * hardware.cores // cost.members)


def limits(cost: Cost, machines: int, hardware: Hardware) -> dict[str, float]:
    """Return the commands a second that each resource allows, if keys, members and leaders are spread evenly."""
    groups = groups_for(cost, machines, hardware)
    # The fullest machine takes part in this share of all commands.
    share = ceil(groups * cost.members / machines) / groups
    return {
        "groups" if groups == MAX_GROUPS else "cores": groups * 1e6 / cost.busiest_cpu_us,
        "link": hardware.link_mbit * 1e6 / 8 / max(cost.sent_bytes, cost.received_bytes) / share,
        "disk": hardware.disk_mb_s * 1e6 / cost.written_bytes / share,
        "syncs": hardware.syncs_s / cost.syncs / share,
    }


def tables(costs: dict[str, Cost], hardware: Hardware) -> list[str]:
    """Return the page's tables in Markdown, in their order."""
    measured, needed, reached, clients = [], [], [], []
    for name, cost in costs.items():
        measured.append([name, *map(_rounded, asdict(cost).values())])
        alone = 1e6 / cost.busiest_cpu_us
        uses = (8e-6 * max(cost.sent_bytes, cost.received_bytes), 1e-6 * cost.written_bytes, cost.syncs)
        needed.append([name, _rounded(alone), *(_rounded(hardware.cores * alone * each) for each in uses)])
        lowest = [min((rate, why) for why, rate in limits(cost, count, hardware).items()) for count in MACHINES]
        reached.append([name, *(f"{_rounded(rate)} ({why})" for rate, why in lowest)])
        if name.startswith("PBFT"):
            clients.append([f"{name}: cores of clients", *(_rounded(r * cost.client_cpu_us / 1e6) for r, _ in lowest)])
    pbft = costs["PBFT, bulk"]
    groups = [groups_for(pbft, count, hardware) for count in MACHINES]
    counts: dict[str, Sequence[float]] = {
        "PBFT groups": groups,
        "connections of a machine to others": [
            ceil(each * pbft.members / count) * pbft.connections for each, count in zip(groups, MACHINES, strict=True)
        ],
        "connections of a client that uses all groups": [each * pbft.members for each in groups],
        "bulk: commands in flight": [each * BULK.outstanding for each in groups],
        "calls: callers": [each * LOADS["calls"]["callers"] for each in groups],
    }
    sizes = "|".join(f"{count} machines" for count in MACHINES)
    return [
        _table("measured|members|CPU µs|busiest|client|bytes sent|received|written|syncs|connections", measured),
        _table("calculated|commands/s of a group|Mbit/s of a machine|its disk, MB/s|its syncs/s", needed),
        _table(f"calculated, commands/s|{sizes}", reached),
        _table(f"calculated|{sizes}", [[name, *(f"{n:,.0f}" for n in row)] for name, row in counts.items()] + clients),
    ]


def _rounded(value: float) -> str:
    """Return a number with two significant digits."""
    return f"{float(f'{value:.2g}'):,.12g}"


def _table(head: str, rows: Iterable[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(row)} |\n" for row in (head.split("|"), *rows))
    return "".join([first, f"|---|{'--:|' * head.count('|')}\n", *others])


def saved_costs() -> dict[str, Cost]:
    """Return the costs of the last measurement."""
    return msgspec.json.decode(COSTS_FILE.read_bytes(), type=Measured).costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--measure", action="store_true")
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--write", action="store_true", help="replace the page's tables, for the default hardware")
    for name, default in asdict(Hardware()).items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=default, help=f"default: {default}")
    options = parser.parse_args()
    if options.measure:
        COSTS_FILE.write_bytes(msgspec.json.format(msgspec.json.encode(measure_all(options.repeat))) + b"\n")
    if options.write:
        new = iter(tables(saved_costs(), Hardware()))
        PAGE.write_text(TABLE.sub(lambda _: next(new), PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    print(*tables(saved_costs(), msgspec.convert(vars(options), Hardware)), sep="\n")


if __name__ == "__main__":
    main()
