"""Compare four ABCI nodes with four of CometBFT 0.38 on one application: `python -m benchmarks.cometbft`.

The script needs CometBFT's programs `cometbft` and `abci-cli`, whose `kvstore` is the application of both sides.
Each run has a new chain, which gets the loads in turn, and the two sides alternate. CPU time is that of the nodes,
without the applications and the callers. Neither side pauses between blocks, or makes blocks while it is idle.
"""

import asyncio
import json
import shutil
import subprocess
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import count
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from benchmarks.networks import new_chain
from benchmarks.options import series_parser
from benchmarks.programs import running
from benchmarks.publishing import origin, report
from benchmarks.tables import markdown, rounded
from bftkit.apps.abci.home import AbciHome, host_and_port
from bftkit.bench.environment import total_cpu_seconds
from bftkit.bench.plan import WARM_UP_S
from bftkit.bench.ports import reserve_ports
from bftkit.cli.applications.abci import AbciKind
from bftkit.cli.signals import ends_on_signals

NODES = 4
LOADS = ("broadcast_tx_commit", 1), ("broadcast_tx_commit", 60), ("broadcast_tx_sync", 60)
"""The methods with their numbers of callers. Only the last may leave a queue behind."""
START_S = 60
SETTINGS = {
    "CONSENSUS_CREATE_EMPTY_BLOCKS": "false",
    "CONSENSUS_TIMEOUT_COMMIT": "0s",
    "CONSENSUS_SKIP_TIMEOUT_COMMIT": "true",
    "CONSENSUS_PEER_GOSSIP_SLEEP_DURATION": "5ms",
    "P2P_FLUSH_THROTTLE_TIMEOUT": "1ms",
    "P2P_SEND_RATE": "1000000000",
    "P2P_RECV_RATE": "1000000000",
    "LOG_LEVEL": "error",
}
"""CometBFT's settings that differ from its defaults, which suit a public network."""

Address = tuple[str, int]
Figures = tuple[float, float, float]
"""Committed transactions a second, the median latency of a call in ms, and the CPU time for a transaction in ms."""


class RunningNode(NamedTuple):
    pid: int
    rpc: Address


Starter = Callable[[Path, ExitStack], list[RunningNode]]
"""Starts the nodes of one side and their applications, which run until the stack closes."""


def start_application(address: str, directory: Path, index: int, stack: ExitStack) -> None:
    options = f"--address={address}", f"--persist={directory}/application{index}"
    stack.enter_context(running(["abci-cli", "kvstore", *options], directory))


def start_bftkit(directory: Path, stack: ExitStack) -> list[RunningNode]:
    pace = {"block_interval_ms": 0, "empty_block_interval_ms": None}
    chain = stack.enter_context(new_chain(AbciKind(), {}, validators=NODES, **pace))
    settings = [AbciHome(home.path).settings() for home in chain.homes]
    for index, each in enumerate(settings):
        start_application(each.address, directory, index, stack)
    chain.start()
    return [
        RunningNode(chain.pid(home), host_and_port(each.rpc)) for home, each in zip(chain.homes, settings, strict=True)
    ]


def start_cometbft(directory: Path, stack: ExitStack) -> list[RunningNode]:
    def run(*words: str) -> str:
        return subprocess.check_output(["cometbft", *words], text=True).strip()

    run("testnet", f"--v={NODES}", f"--o={directory}/nodes", f"--home={directory}/nodes")
    homes = [f"--home={directory}/nodes/node{index}" for index in range(NODES)]
    ports = reserve_ports(3 * NODES, stack)
    peers = [f"{run('show-node-id', home)}@127.0.0.1:{port}" for home, port in zip(homes, ports, strict=False)]
    variables = {f"CMT_{name}": value for name, value in SETTINGS.items()}
    for index, port in enumerate(ports[NODES : 2 * NODES]):
        start_application(f"tcp://127.0.0.1:{port}", directory, index, stack)
    nodes = []
    for index, home in enumerate(homes):
        peer, application, rpc = ports[index::NODES]
        others = ",".join(peers[:index] + peers[index + 1 :])
        addresses = {"p2p.laddr": peer, "proxy_app": application, "rpc.laddr": rpc}
        options = [f"--{name}=tcp://127.0.0.1:{port}" for name, port in addresses.items()]
        command = ["cometbft", "start", home, f"--p2p.persistent_peers={others}", *options]
        nodes.append(RunningNode(stack.enter_context(running(command, directory, variables)), ("127.0.0.1", rpc)))
    return nodes


class Connection:
    """One HTTP connection for JSON-RPC. A full client would take more of the cores than the nodes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer, self.close = reader, writer, writer.close

    @classmethod
    async def open(cls, address: Address) -> Connection:
        async with asyncio.timeout(START_S):
            while True:
                with suppress(ConnectionRefusedError):
                    return cls(*await asyncio.open_connection(*address))
                await asyncio.sleep(0.1)

    async def call(self, method: str, **parameters: str) -> dict[str, Any]:
        """Return the result, or nothing after an error such as a full mempool."""
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": parameters}).encode()
        self._writer.write(b"POST / HTTP/1.1\r\nhost: node\r\ncontent-length: %d\r\n\r\n%s" % (len(body), body))
        head = (await self._reader.readuntil(b"\r\n\r\n")).lower()
        reply = await self._reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        return dict(json.loads(reply).get("result", {}))

    async def committed(self) -> int:
        return int(json.loads((await self.call("abci_info"))["response"]["data"])["size"])


async def load(nodes: list[RunningNode], numbers: Iterator[int], method: str, callers: int, seconds: int) -> Figures:
    latencies = list[float]()

    async def send(address: Address) -> None:
        with closing(await Connection.open(address)) as connection:
            while True:
                began, transaction = time.monotonic(), b"%016d=%111d" % (number := next(numbers), number)
                if await connection.call(method, tx=b64encode(transaction).decode()):
                    latencies.append(time.monotonic() - began)
                else:
                    await asyncio.sleep(0.05)

    async def counters() -> tuple[int, float, float]:
        with closing(await Connection.open(nodes[0].rpc)) as connection:  # the nodes close idle connections
            return await connection.committed(), time.monotonic(), total_cpu_seconds(node.pid for node in nodes)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(send(nodes[index % NODES].rpc)) for index in range(callers)]
        async with asyncio.timeout(START_S):
            while not latencies or (await counters())[0] < 10:
                await asyncio.sleep(0.1)
        await asyncio.sleep(WARM_UP_S)
        before = await counters()
        latencies.clear()
        await asyncio.sleep(seconds)
        done, took, cpu_s = (late - early for early, late in zip(before, await counters(), strict=True))
        for task in tasks:
            task.cancel()
    return done / took, 1_000 * median(latencies), 1_000 * cpu_s / done


def measure(start: Starter, seconds: int) -> list[Figures]:
    with ends_on_signals(), TemporaryDirectory(prefix="bftkit-cometbft-") as directory, ExitStack() as stack:
        nodes, numbers = start(Path(directory), stack), count()
        return [asyncio.run(load(nodes, numbers, method, callers, seconds)) for method, callers in LOADS]


def main() -> None:
    parser = series_parser(__doc__, seconds=5)
    options = parser.parse_args()
    if missing := [name for name in ("cometbft", "abci-cli") if not shutil.which(name)]:
        parser.error(f"these programs are missing: {', '.join(missing)}")
    rows = []
    sides = start_cometbft, start_bftkit
    rounds = [[measure(start, options.seconds) for start in sides] for _ in range(options.repeat)]
    for number, (method, callers) in enumerate(LOADS):
        pairs = [[side[number] for side in each] for each in rounds]
        ratios = [[ours / theirs for theirs, ours in zip(*pair, strict=True)] for pair in pairs]
        columns: list[Any] = [*zip(*pairs, strict=True), ratios]
        cells = [" / ".join(rounded(median(figure)) for figure in zip(*runs, strict=True)) for runs in columns]
        rows.append([f"`{method}`", str(callers), *cells])
    version = subprocess.check_output(["cometbft", "version"], text=True).strip()
    table = markdown(["method", "callers", "CometBFT", "bftkit with PBFT", "ratio"], rows)
    report("cometbft", table, origin(options.repeat, f"CometBFT {version}"), publish=options.publish)


if __name__ == "__main__":
    main()
