"""Measure chains whose uplinks the kernel limits: `python -m benchmarks.shaped_uplinks SUBJECT`.

`model` checks the simulator and the relay: it makes the same run in virtual time, behind the relay, and behind the
kernel. `bftkit` and `cometbft` run an ABCI chain with the key-value store of the examples; the second needs the program
`cometbft` 0.38. `both` alternates between the two, and also runs CometBFT without its gossip of
transactions. The nodes get transactions in turn at a fixed rate, whatever they reply. Each run has a new chain, and
a figure is the median of `--repeat` runs. `model` repeats only the runs behind the kernel.

The script needs Linux with `unshare`, `nsenter`, `ip` and `tc`, and the extra `dask`. Each validator has a network
namespace with a Dask worker. `tc tbf` limits what it sends to its peers, and adds no delay but that of its queue. The
load and Dask have other links, without a limit. No namespace has a name or a way out, and all end with the script.
"""

import argparse
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPException
from itertools import count, pairwise
from math import inf
from pathlib import Path
from statistics import median
from threading import Event
from typing import Any, NamedTuple

import psutil
from distributed import Client, LocalCluster

from benchmarks.namespaces import HUB, configure, inside, isolate, new_namespace
from benchmarks.networks import ROOT, bench
from benchmarks.options import series_parser
from benchmarks.publishing import origin, report
from benchmarks.tables import caveats, markdown, rounded
from bftkit.bench.plan import RunPlan
from bftkit.bench.ports import Address
from bftkit.bench.real.machines.cluster import leased_cluster, one_for_each_machine
from bftkit.bench.real.machines.host import Host
from bftkit.bench.real.machines.machine import Machine
from bftkit.bench.real.run import run_on
from bftkit.bench.results import Run
from bftkit.chain import ValidatorConfig
from bftkit.cli.applications.abci import AbciKind
from bftkit.cli.signals import ends_on_signals
from bftkit.errors import NotReady
from bftkit.ops import create_testnet

TRANSACTION_BYTES = 4_096
BLOCK_BYTES = 1 << 20
KEYS = 16
"""The transactions overwrite so many keys, so the application's work for a block does not grow."""
START_S = 120
QUIET_WORKER = (
    "DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED=False",
    "DASK_DISTRIBUTED__ADMIN__TICK__INTERVAL=1s",
    "DASK_DISTRIBUTED__ADMIN__SYSTEM_MONITOR__INTERVAL=10s",
    "DASK_DISTRIBUTED__ADMIN__SYSTEM_MONITOR__GIL__ENABLED=False",
    "DASK_DISTRIBUTED__WORKER__MEMORY__MONITOR_INTERVAL=10s",
)
"""An idle worker would take a twentieth of a core from the validators, to watch itself."""

POLL_S = 0.1


def log(line: str) -> None:
    print(line, file=sys.stderr)


# --- The machines ------------------------------------------------------------------------------------------------


def add_machine(number: int, mbit: float, scheduler: str, stack: ExitStack) -> None:
    """Start a Dask worker in a new namespace, once that has its two links."""
    address = f"192.0.2.{number}"
    worker = [sys.executable, "-m", "distributed.cli.dask_worker", scheduler, f"--host={address}", "--nthreads=1"]
    process = new_namespace(["env", *QUIET_WORKER, *worker, "--no-nanny"], stack)
    assert process.stdin
    configure(
        [],
        f"ip link add port{number} up master bridge0 type veth peer name uplink netns {process.pid}",
        f"ip link add load{number} up type veth peer name load netns {process.pid}",
    )
    configure(
        inside(process),
        "ip link set lo up",
        "ip link set load up",
        "ip link set uplink up gso_max_segs 1",  # so that the queue and the counters see single packets
        f"ip address add {address}/32 dev uplink",
        "ip route add 192.0.2.0/24 dev uplink congctl cubic",
        f"ip route add {HUB} dev load src {address}",
        f"tc qdisc add dev uplink root tbf rate {mbit}mbit burst 16kb latency 50ms",
    )
    configure([], f"ip route add {address} dev load{number} src {HUB}")
    process.stdin.write(b"\n")


@contextmanager
def shaped_machines(number: int, mbit: float) -> Iterator[Sequence[Machine]]:
    """Yield machines with limited uplinks. This process must have a network namespace of its own."""
    configure([], "ip link set lo up", f"ip address add {HUB}/32 dev lo", "ip link add bridge0 up type bridge")
    configure([], "ip link set bridge0 arp off")  # or it would answer for the hub, whose traffic must avoid the uplinks
    make_scheduler: Any = LocalCluster
    connect: Any = Client
    with ExitStack() as stack:
        scheduler = stack.enter_context(make_scheduler(n_workers=0, host=HUB, dashboard_address="127.0.0.1:0"))
        client = stack.enter_context(connect(scheduler))
        for each in range(1, number + 1):
            add_machine(each, mbit, scheduler.scheduler_address, stack)
        client.wait_for_workers(number, timeout=START_S)
        with leased_cluster(client, one_for_each_machine(client.nthreads()), None, log) as cluster:
            yield cluster.machines


def sent_bytes(host: Host) -> int:
    return psutil.net_io_counters(pernic=True)["uplink"].bytes_sent


# --- The check of the model --------------------------------------------------------------------------------------

MODEL_COLUMNS = ["load", "kernel kB/s", "relay kB/s", "simulated kB/s", "simulated / kernel"]
TOLERANCE = 0.2
"""The share of the kernel's throughput by which the simulator's may differ, if they are to agree."""


class ModelRuns(NamedTuple):
    """The runs of one load."""

    load: str
    kernel: Sequence[Run]
    relayed: Sequence[Run]
    simulated: Sequence[Run]

    @property
    def ratio(self) -> float:
        kernel_kb = median_kb(self.kernel)
        return median_kb(self.simulated) / kernel_kb if kernel_kb else inf


def median_kb(runs: Sequence[Run]) -> float:
    return median(run.throughput_tx_s for run in runs) * TRANSACTION_BYTES / 1_000


def measure_model(machines: Sequence[Machine], options: argparse.Namespace, offered_kb: float | None) -> ModelRuns:
    """Run the three at a rate, or else in a closed loop, which saturates the leader's uplink."""
    rate = offered_kb and 1_000 * offered_kb / TRANSACTION_BYTES
    timeout_ms = options.timeout_ms or ValidatorConfig.leader_timeout_ms  # or only the real runs might fit theirs
    plan = RunPlan(
        engine=options.engine,
        validators=len(machines),
        payload_bytes=TRANSACTION_BYTES,
        envelope=1,
        rate=rate,
        outstanding=None if rate else options.outstanding,
        seconds=options.seconds,
        depth=options.depth,
        limits={"leader_timeout_ms": timeout_ms},
    )
    words = [f"--engine={plan.engine}", f"--validators={plan.validators}", f"--seconds={plan.seconds}"]
    words += [f"--payload={TRANSACTION_BYTES}", "--envelope=1", f"--depth={plan.depth}"]
    words += [f"--limit=leader_timeout_ms={timeout_ms}", f"--uplink-mbit={options.mbit}", "--link-ms=0"]
    words.append(f"--rate={rate}" if rate else f"--outstanding={plan.outstanding}")
    kernel = []
    for _ in range(options.repeat):
        kernel.append(run_on(machines, lambda line: None, plan))
        log(f"behind the kernel: {kernel[-1].throughput_tx_s:,.0f} per second")
        for machine in machines:
            machine.ask(Host.clear)
    relayed = bench("run", *words).runs
    simulated = bench("simulate", *words).runs
    load = f"{offered_kb:g} kB/s offered" if rate else f"{plan.outstanding} in flight"
    return ModelRuns(load, kernel, relayed, simulated)


def model_table(loads: Sequence[ModelRuns]) -> str:
    rows = []
    for each in loads:
        cells = map(model_cell, (each.kernel, each.relayed, each.simulated))
        rows.append([each.load, *cells, "-" if each.ratio == inf else f"{each.ratio:.2f}"])
    return markdown(MODEL_COLUMNS, rows)


def model_cell(runs: Sequence[Run]) -> str:
    verdict = "" if all(run.is_safe for run in runs) else " (NOT SAFE)"
    return f"{median_kb(runs):,.0f}{caveats(*runs)}{verdict}"


def model_verdict(loads: Sequence[ModelRuns]) -> str:
    if apart := [each.load for each in loads if abs(each.ratio - 1) > TOLERANCE]:
        return f"The simulator differs from the kernel by more than {TOLERANCE:.0%} with {' and with '.join(apart)}."
    return f"The simulator is within {TOLERANCE:.0%} of the kernel at each of these loads."


# --- The ABCI chains ---------------------------------------------------------------------------------------------


class Node(NamedTuple):
    machine: Machine
    peer: Address
    rpc: Address
    application: Address


def start_application(host: Host, port: int) -> None:
    program = ROOT / "examples" / "abci_app.py"
    host.start("application", [sys.executable, program, str(port), host.directory / "application", "--no-jail"])


def start_node(host: Host, files: dict[str, bytes], command: Sequence[str]) -> None:
    """Write a home, and run a command that ends with the home's path."""
    host.write({f"home/{name}": content for name, content in files.items()})
    host.start("node", [*command, host.directory / "home"])


def files_in(home: Path) -> dict[str, bytes]:
    return {str(path.relative_to(home)): path.read_bytes() for path in home.rglob("*") if path.is_file()}


def start_bftkit(nodes: Sequence[Node], scratch: Path, options: argparse.Namespace) -> None:
    limits = {"block": {"max_bytes": str(BLOCK_BYTES), "max_gas": "-1"}}
    genesis = json.dumps({"chain_id": "shaped", "genesis_time": "2025-01-01T00:00:00Z", "consensus_params": limits})
    (file := scratch / "genesis.json").write_text(genesis, encoding="utf-8")
    pace = {"engine": options.engine, "block_interval_ms": options.pause_ms}
    homes = create_testnet(scratch / "net", AbciKind(), {"genesis_json": str(file)}, validators=len(nodes), **pace)
    for node, home in zip(nodes, homes, strict=True):
        home.edit(
            listen=str(node.peer),
            seeds=[str(other.peer) for other in nodes if other is not node],
            monitor=None,
            application={"abci": f"tcp://{node.application}", "rpc": str(node.rpc)},
        )
        if options.timeout_ms:
            home.edit(leader_timeout_ms=options.timeout_ms)
        node.machine.ask(start_node, files_in(home.path), [sys.executable, "-m", "bftkit", "node", "run"])


def start_cometbft(nodes: Sequence[Node], scratch: Path, options: argparse.Namespace, *, gossips: bool = True) -> None:
    def cometbft(*words: str) -> str:
        return subprocess.check_output(["cometbft", *words], text=True).strip()

    cometbft("testnet", f"--v={len(nodes)}", f"--o={scratch}", f"--home={scratch}")
    homes = [scratch / f"node{index}" for index in range(len(nodes))]
    peers = [
        f"{cometbft('show-node-id', f'--home={home}')}@{node.peer}" for node, home in zip(nodes, homes, strict=True)
    ]
    settings = ["P2P_PEX=false", "P2P_SEEDS=", "P2P_SEND_RATE=1000000000", "P2P_RECV_RATE=1000000000"]
    settings.append(f"CONSENSUS_TIMEOUT_COMMIT={options.pause_ms}ms")
    if options.timeout_ms:
        settings.append(f"CONSENSUS_TIMEOUT_PROPOSE={options.timeout_ms}ms")
    if not gossips:
        settings.append("MEMPOOL_BROADCAST=false")
    variables = [f"CMT_{each}" for each in (*settings, *options.cometbft)]
    for node, home, own in zip(nodes, homes, peers, strict=True):
        files = files_in(home)
        genesis = json.loads(files["config/genesis.json"])
        genesis["consensus_params"]["block"]["max_bytes"] = str(BLOCK_BYTES)
        files["config/genesis.json"] = json.dumps(genesis).encode()
        words = [f"--p2p.laddr=tcp://{node.peer}", f"--rpc.laddr=tcp://{node.rpc}"]
        words += [f"--proxy_app=tcp://{node.application}"]
        words += [f"--p2p.persistent_peers={','.join(each for each in peers if each != own)}"]
        node.machine.ask(start_node, files, ["env", *variables, "cometbft", "start", *words, "--home"])


class System(NamedTuple):
    title: str
    start: Callable[[Sequence[Node], Path, argparse.Namespace], None]
    offered_kb: float


def systems_of(options: argparse.Namespace) -> list[System]:
    """Return what to measure. CometBFT's gossip is the first thing to fill the uplinks as the load rises."""
    systems = []
    if options.subject != "bftkit":
        systems += [System("CometBFT", start_cometbft, each) for each in options.cometbft_kb or options.offered_kb]
    if options.subject == "both":
        quiet = partial(start_cometbft, gossips=False)
        systems.append(System("CometBFT, no gossip", quiet, options.no_gossip_kb or max(options.offered_kb)))
    if options.subject != "cometbft":
        systems += [System(f"bftkit, {options.engine}", start_bftkit, each) for each in options.offered_kb]
    return systems


def call(node: Node, method: str, **parameters: str) -> dict[str, Any]:
    """Return the result of a node's RPC, or nothing after an error such as a full mempool or a closed port."""
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters})
    with closing(HTTPConnection(*node.rpc, timeout=10)) as connection:
        try:
            connection.request("POST", "/", body)
            return dict(json.load(connection.getresponse()).get("result", {}))
        except OSError, HTTPException:
            return {}


def height_of(node: Node) -> int:
    return int(call(node, "status").get("sync_info", {}).get("latest_block_height", 0))


def peers_of(node: Node) -> int:
    return int(call(node, "net_info").get("n_peers", 0))


class AbciLoad:
    """Offers transactions, and notes when each node first reports each height. All times are this process's."""

    def __init__(self, nodes: Sequence[Node], offered_kb: float) -> None:
        self._nodes = nodes
        self._interval_s = TRANSACTION_BYTES / (1_000 * offered_kb)
        self._began = time.monotonic()
        self._enough = Event()
        self.reached_at: list[list[float]] = [[] for _ in nodes]
        """For each node, the time of each block, starting with block 1."""
        self.refused: int = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(self._nodes) + 1) as threads:
            work = [threads.submit(self._offer), *(threads.submit(self._watch, at) for at in range(len(self._nodes)))]
            try:
                yield
            finally:
                self._enough.set()
        for each in work:
            each.result()

    def due(self, number: int) -> float:
        return self._began + number * self._interval_s

    def _offer(self) -> None:
        with ThreadPoolExecutor(16 * len(self._nodes)) as callers:
            replies = []
            for number in count():
                if self._enough.wait(self.due(number) - time.monotonic()):
                    break
                replies.append(callers.submit(self._send, number))
            callers.shutdown(cancel_futures=True)
        self.refused = sum(each.cancelled() or not each.result() for each in replies)

    def _send(self, number: int) -> bool:
        transaction = (b"%d=%d," % (number % KEYS, number) + os.urandom(TRANSACTION_BYTES))[:TRANSACTION_BYTES]
        node = self._nodes[number % len(self._nodes)]
        return call(node, "broadcast_tx_sync", tx=b64encode(transaction).decode()).get("code") == 0

    def _watch(self, index: int) -> None:
        times = self.reached_at[index]
        while not self._enough.wait(POLL_S):
            height = height_of(self._nodes[index])
            times += [time.monotonic()] * (height - len(times))


def numbers_in(node: Node, height: int) -> set[int]:
    if not (found := call(node, "block", height=str(height))):
        raise NotReady(f"{node.rpc} does not return block {height}")
    return {int(b64decode(each).partition(b"=")[2].partition(b",")[0]) for each in found["block"]["data"]["txs"] or ()}


class Figures(NamedTuple):
    """The result of one ABCI chain. If it has committed nothing, its latency and its bytes are infinite."""

    committed_kb_s: float
    longest_gap_s: float
    median_latency_s: float
    wire_bytes_per_byte: float
    refused: int
    cpu_percent: float
    """Of all cores, and of all processes on this machine."""


def measure_chain(machines: Sequence[Machine], options: argparse.Namespace, system: System) -> Figures:
    """Measure a new chain. A block counts when the first node has it, and only its transactions have a latency."""
    nodes = []
    for machine in machines:
        peer, rpc, application = machine.ask(Host.reserve, 3)
        nodes.append(Node(machine, peer, rpc, application._replace(host="127.0.0.1")))
        machine.ask(start_application, application.port)
    with tempfile.TemporaryDirectory() as scratch:
        system.start(nodes, Path(scratch), options)
    wait_until_ready(nodes)

    load = AbciLoad(nodes, system.offered_kb)
    with load.running():
        time.sleep(options.warm_up)
        sent_before = sum(machine.ask(sent_bytes) for machine in machines)
        began = time.monotonic()
        cpu_percent = psutil.cpu_percent(interval=options.seconds)
        ended = time.monotonic()
        sent = sum(machine.ask(sent_bytes) for machine in machines) - sent_before

    block_times, committed_at = list[float](), dict[int, float]()
    for index in range(max(map(len, load.reached_at))):
        first, source = min((times[index], at) for at, times in enumerate(load.reached_at) if index < len(times))
        if began <= first <= ended:
            block_times.append(first)
            committed_at = dict.fromkeys(numbers_in(nodes[source], index + 1), first) | committed_at
    for machine in machines:
        machine.ask(Host.check)
        machine.ask(Host.clear)
    size = len(committed_at) * TRANSACTION_BYTES
    return Figures(
        committed_kb_s=size / (ended - began) / 1_000,
        longest_gap_s=max(late - early for early, late in pairwise([began, *block_times, ended])),
        median_latency_s=median(at - load.due(number) for number, at in committed_at.items()) if size else inf,
        wire_bytes_per_byte=sent / size if size else inf,
        refused=load.refused,
        cpu_percent=cpu_percent,
    )


def wait_until_ready(nodes: Sequence[Node]) -> None:
    """Wait until each node has two blocks and all its peers. A quorum makes blocks before the last node has dialled."""
    ends = time.monotonic() + START_S
    while not all(height_of(node) >= 2 and peers_of(node) == len(nodes) - 1 for node in nodes):
        for node in nodes:
            node.machine.check()
        if time.monotonic() > ends:
            raise NotReady(f"the nodes have not connected and made two blocks in {START_S} s")
        time.sleep(POLL_S)


ABCI_COLUMNS = [
    "system",
    "offered kB/s",
    "committed kB/s",
    "longest gap s",
    "median latency s",
    "wire bytes per byte",
    "refused",
    "CPU %",
]


def abci_row(title: str, offered_kb: float, runs: Sequence[Figures]) -> list[str]:
    """Return the medians, and the range of the throughput, because a chain may stall in only some runs."""
    committed_kb, gap_s, latency_s, wire_bytes, refused, cpu_percent = map(median, zip(*runs, strict=True))
    rates = [run.committed_kb_s for run in runs]
    spread = f" ({min(rates):,.0f} to {max(rates):,.0f})" if len(runs) > 1 else ""
    return [
        title,
        f"{offered_kb:g}",
        f"{committed_kb:,.0f}{spread}",
        f"{gap_s:.1f}",
        "-" if latency_s == inf else f"{latency_s:.1f}",
        "-" if wire_bytes == inf else rounded(wire_bytes),
        f"{refused:,.0f}",
        f"{cpu_percent:.0f}",
    ]


def abci_table(machines: Sequence[Machine], options: argparse.Namespace) -> str:
    runs: dict[System, list[Figures]] = {system: [] for system in systems_of(options)}
    for system in list(runs) * options.repeat:
        figures = measure_chain(machines, options, system)
        log(" | ".join(abci_row(system.title, system.offered_kb, [figures])))
        runs[system].append(figures)
    return markdown(ABCI_COLUMNS, [abci_row(system.title, system.offered_kb, each) for system, each in runs.items()])


# --- The command line --------------------------------------------------------------------------------------------


def parse_options() -> argparse.Namespace:
    parser = series_parser(__doc__, seconds=40)
    parser.set_defaults(repeat=1)
    parser.add_argument("subject", choices=["model", "bftkit", "cometbft", "both"])
    parser.add_argument("--engine", default="pbft")
    parser.add_argument("--validators", type=int, default=7, choices=range(2, 33), metavar="2..32")
    parser.add_argument("--mbit", type=float, default=8, help="each validator's uplink")
    parser.add_argument("--offered-kb", type=float, nargs="+", default=[40, 100], help="kB a second, to all together")
    parser.add_argument("--cometbft-kb", type=float, nargs="+", help="CometBFT's loads, if they are to differ")
    parser.add_argument("--no-gossip-kb", type=float, help="its load without gossip, instead of the highest")
    parser.add_argument("--timeout-ms", type=int, help="for a leader's proposal, instead of each system's default")
    parser.add_argument("--outstanding", type=int, default=16, help="the calls in flight in the last row of `model`")
    parser.add_argument("--depth", type=int, default=1, help="for `model`")
    parser.add_argument("--pause-ms", type=int, default=1_000, help="between the blocks of an ABCI chain")
    parser.add_argument("--warm-up", type=float, default=10, help="in seconds, for an ABCI chain")
    parser.add_argument("--cometbft", action="append", default=[], help="a setting, such as MEMPOOL_SIZE=500")
    options = parser.parse_args()
    if min(*options.offered_kb, options.mbit, options.seconds, options.repeat) <= 0:
        parser.error("--offered-kb, --mbit, --seconds and --repeat must be positive")
    if options.publish and options.subject not in ("model", "both"):
        parser.error("--publish needs the subject model or both")
    programs = ["unshare", "nsenter", "ip", "tc"]
    if options.subject in ("cometbft", "both"):
        programs.append("cometbft")
    if missing := [name for name in programs if not shutil.which(name)]:
        parser.error(f"these programs are missing: {', '.join(missing)}")
    return options


def main() -> None:
    options = parse_options()
    isolate("benchmarks.shaped_uplinks")
    with ends_on_signals(), shaped_machines(options.validators, options.mbit) as machines:
        if options.subject == "model":
            loads = [measure_model(machines, options, each) for each in (*options.offered_kb, None)]
            paragraphs = [model_table(loads), model_verdict(loads)]
        else:
            paragraphs = [abci_table(machines, options)]
    programs = []
    if options.subject in ("cometbft", "both"):
        programs.append(f"CometBFT {subprocess.check_output(['cometbft', 'version'], text=True).strip()}")
    words = shlex.join(word for word in sys.argv[1:] if word != "--publish")
    source = f"{origin(options.repeat, *programs)}\nCommand: `uv run python -m benchmarks.shaped_uplinks {words}`"
    name = "uplinks-model" if options.subject == "model" else f"uplinks-{options.validators}"
    report(name, *paragraphs, source, publish=options.publish)


if __name__ == "__main__":
    main()
