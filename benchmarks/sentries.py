"""Compare the block rate behind sentries with that of direct links: `python -m benchmarks.sentries`.

Four validators and eight full nodes each have a network namespace. Behind sentries, a firewall lets a validator
exchange packets only with its own two full nodes. With direct links, it lets all pass. In both runs, the full nodes
are killed and restarted in turn, one for each validator at most. The last run behind sentries must then survive a
validator's crash and a hot swap, and no validator may have tried to reach any other address.

The script needs Linux with `unshare`, `nsenter`, `ip` and `nft`, and the extra `cli`.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median

from benchmarks.namespaces import HUB, configure, inside, isolate, new_namespace
from benchmarks.networks import ROOT
from benchmarks.options import series_parser
from benchmarks.publishing import origin, report
from benchmarks.tables import markdown
from bftkit import Block, Certificate, Executed, ProposalContext, Validator
from bftkit.chain import StatusDocument
from bftkit.cli.applications import kind_for
from bftkit.cli.signals import ends_on_signals
from bftkit.errors import NotReady
from bftkit.ops import Home, create_testnet, fetch_status

VALIDATORS, SENTRIES = 4, 2
PAYLOAD = bytes(16 << 10)
PORT, MONITOR_PORT = 26_656, 26_659
PATIENCE_S = 180


class Busy:
    """An application that always has a block, and whose state is its height."""

    def __init__(self, file: Path) -> None:
        self._file = file

    async def tip(self) -> int:
        return self._file.stat().st_size if self._file.exists() else 0

    async def propose(self, context: ProposalContext) -> bytes:
        return PAYLOAD

    async def validate(self, block: Block, pending: object) -> bool:
        return True

    async def execute(self, block: Block) -> Executed:
        return Executed(block.height)

    async def commit(self, block: Block, certificate: Certificate) -> None:
        with self._file.open("ab") as file:
            file.write(b".")


def open_node(home: Home) -> Validator:
    return Validator(home.config(), home.key(), Busy(home.path / "height"))


def ip_of(index: int) -> str:
    return f"192.0.2.{index + 1}"


def sentries_of(validator: int) -> range:
    return range(VALIDATORS + SENTRIES * validator, VALIDATORS + SENTRIES * (validator + 1))


class Chain:
    """The nodes, with the validators first."""

    def __init__(self, directory: Path, stack: ExitStack, pause_ms: int, *, is_hidden: bool) -> None:
        application = {"factory": "benchmarks.sentries:open_node", "python_path": str(ROOT)}
        sizes = {"validators": VALIDATORS, "sentries": SENTRIES}
        self.homes = create_testnet(directory, kind_for(application), application, **sizes, block_interval_ms=pause_ms)
        self._namespaces = [self._add_namespace(index, stack) for index in range(len(self.homes))]
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        stack.callback(self._kill_all)
        seeds = [f"{ip_of(index)}:{PORT}" for index in range(VALIDATORS, len(self.homes))]
        for index, home in enumerate(self.homes):
            home.edit(monitor=f"{ip_of(index)}:{MONITOR_PORT}", seeds=[], allowed_peers=[], sentries=None)
            home.edit(listen=f"{ip_of(index)}:{PORT}")
        for index, home in enumerate(self.homes[:VALIDATORS]):
            own = [f"{ip_of(each)}:{PORT}" for each in sentries_of(index)]
            if is_hidden:
                home.edit(listen=None, sentries=own, seeds=seeds[::SENTRIES])
                self._restrict(index)
            else:
                home.edit(seeds=[*own, *seeds[::SENTRIES]])
        for index in range(len(self.homes)):
            self.start(index)

    def _add_namespace(self, index: int, stack: ExitStack) -> list[str]:
        holder = new_namespace(["true"], stack)
        configure([], f"ip link add port{holder.pid} up master bridge0 type veth peer name uplink netns {holder.pid}")
        address = f"ip address add {ip_of(index)}/24 dev uplink"
        configure(inside(holder), "ip link set lo up", "ip link set uplink up", address)
        return inside(holder)

    def _restrict(self, validator: int) -> None:
        """Let a validator dial only its sentries, and answer only this script's questions."""
        allowed = ", ".join(map(ip_of, sentries_of(validator)))
        rules = f"""table ip wall {{
            counter strays {{}}
            chain in {{
                type filter hook input priority 0; policy drop;
                ip saddr {{ {allowed} }} tcp sport {PORT} accept
                ip saddr {HUB} tcp dport {MONITOR_PORT} accept
            }}
            chain out {{
                type filter hook output priority 0; policy drop;
                ip daddr {{ {allowed} }} tcp dport {PORT} accept
                ip daddr {HUB} tcp sport {MONITOR_PORT} accept
                counter name strays
            }}
        }}"""
        subprocess.run([*self._namespaces[validator], "nft", "-f", "-"], input=rules, text=True, check=True)

    def stray_packets(self, validator: int) -> int:
        found = subprocess.check_output([*self._namespaces[validator], "nft", "--json", "list", "counters"])
        return int(json.loads(found)["nftables"][-1]["counter"]["packets"])

    def start(self, index: int) -> None:
        home = self.homes[index]
        command = [*self._namespaces[index], sys.executable, "-m", "bftkit", "node", "run", str(home.path)]
        with home.log_file.open("ab") as log:
            self._processes[index] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, index: int) -> None:
        process = self._processes.pop(index)
        process.kill()
        process.wait()

    def _kill_all(self) -> None:
        for index in list(self._processes):
            self.kill(index)

    def status(self, index: int) -> StatusDocument:
        return fetch_status(self.homes[index])

    def expect(self, what: str, condition: Callable[[StatusDocument], bool], nodes: range) -> None:
        ends = time.monotonic() + PATIENCE_S
        while time.monotonic() < ends:
            with suppress(NotReady):
                if all(condition(self.status(index)) for index in nodes):
                    return
            time.sleep(0.25)
        raise NotReady(f"not within {PATIENCE_S} s: {what}\n{self.homes[nodes[0]].log_file.read_text()[-3_000:]}")


@contextmanager
def running_chain(pause_ms: int, *, is_hidden: bool) -> Iterator[Chain]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        stack.callback(configure, [], "ip neighbour flush dev bridge0")  # the next chain has other interfaces
        chain = Chain(Path(directory, "net"), stack, pause_ms, is_hidden=is_hidden)
        chain.expect("all follow the chain", lambda each: each.is_ready and each.height > 2, range(len(chain.homes)))
        chain.expect("all validators vote", lambda each: each.crash_margin == 1, range(VALIDATORS))
        yield chain


def blocks_per_second(chain: Chain, seconds: float) -> float:
    """Measure while each full node is killed once. The other sentry of its validator has had time to return."""
    victims = [sentries_of(validator)[number] for number in range(SENTRIES) for validator in range(VALIDATORS)]
    first, began = chain.status(0).height, time.monotonic()
    for count, victim in enumerate(victims, start=1):
        chain.kill(victim)
        chain.start(victim)
        time.sleep(max(0, began + seconds * count / len(victims) - time.monotonic()))
    return (chain.status(0).height - first) / (time.monotonic() - began)


def survive_a_crash_and_a_swap(chain: Chain) -> None:
    chain.kill(0)
    others, height = range(1, VALIDATORS), chain.status(1).height
    chain.expect("blocks without a validator", lambda each: each.height > height + 10, others)
    for index in others:
        chain.homes[index].edit(engine="hotstuff")
    chain.expect("the swap", lambda each: each.engine == "hotstuff", others)
    chain.start(0)
    height = chain.status(1).height
    chain.expect("its return", lambda each: each.height > height + 10 and each.crash_margin == 1, range(VALIDATORS))
    if strays := sum(map(chain.stray_packets, range(VALIDATORS))):
        raise NotReady(f"the validators have sent {strays} packets past their sentries")


def measure(pause_ms: int, options: argparse.Namespace) -> list[str]:
    rates: dict[bool, list[float]] = {False: [], True: []}
    for is_hidden in list(rates) * options.repeat:
        with running_chain(pause_ms, is_hidden=is_hidden) as chain:
            rates[is_hidden].append(blocks_per_second(chain, options.seconds))
            print(f"{'behind sentries' if is_hidden else 'direct'}: {rates[is_hidden][-1]:.1f}", file=sys.stderr)
            if len(rates[True]) == options.repeat:
                survive_a_crash_and_a_swap(chain)
    direct, hidden = map(median, rates.values())
    return [f"{pause_ms} ms", f"{direct:.1f}", f"{hidden:.1f}", f"{hidden / direct:.0%}"]


def main() -> None:
    parser = series_parser(__doc__, seconds=16)
    parser.add_argument("--pause-ms", type=int, nargs="+", default=[200, 0], help="the chain's block_interval_ms")
    options = parser.parse_args()
    if missing := [name for name in ("unshare", "nsenter", "ip", "nft") if not shutil.which(name)]:
        parser.error(f"these programs are missing: {', '.join(missing)}")
    isolate("benchmarks.sentries")
    configure([], "ip link set lo up", "ip link add bridge0 up address 02:00:00:00:00:01 type bridge")
    configure([], f"ip address add {HUB}/24 dev bridge0")
    with ends_on_signals():
        rows = [measure(pause_ms, options) for pause_ms in options.pause_ms]
    table = markdown(["pause between blocks", "direct, blocks/s", "behind sentries, blocks/s", "share"], rows)
    source = f"{origin(options.repeat)}\nCommand: `uv run python -m benchmarks.sentries`"
    report("sentries", table, source, publish=options.publish)


if __name__ == "__main__":
    main()
