"""Run nodes of `Journal` as processes, with disks, TLS between them, and the HTTP API."""

import logging
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import anyio
import msgspec

from bftkit import Client, Genesis, Node, SigningKey, ValidatorConfig
from bftkit.apps.replicated.http import HttpConfig, TokenFile, serve
from bftkit.chain.network import sockets, tls
from tests.apps.replicated.processes.journal import Journal, Upgraded
from tests.house.sources import ROOT
from tests.ports import choose_ports

KEYS = [SigningKey(bytes([number]) * 32) for number in range(1, 6)]
SENTRIES = 2
"""For each hidden node."""
ACCOUNTS = "acme", "bank"
"""The nodes alternate between these."""
CLERK = SigningKey(b"clerk".ljust(32))
"""A call key of the first account that no node has."""
PATIENCE_S = 120
"""A timeout that no correct run reaches."""


class Layout(msgspec.Struct, frozen=True):
    """The chain, of which the first nodes are the validators, and the others are full nodes."""

    validators: int = 4
    full_nodes: int = 1
    engine: str = "pbft"
    majority_engines: tuple[str, ...] = ()
    readers: int = 0
    """The number of WebSockets for which each node needs further room."""
    is_proxied: bool = False
    """Whether the nodes reach each other only through `Links`."""
    in_namespaces: bool = False
    """Whether each node has its own network namespace and address."""
    hidden: tuple[int, ...] = ()
    """The nodes behind sentries. Those are further processes, which belong to no account and serve no clients."""
    keep_blocks: int = 100_000

    @property
    def size(self) -> int:
        return self.validators + self.full_nodes

    @property
    def processes(self) -> int:
        return self.size + SENTRIES * len(self.hidden)

    def sentries(self, index: int) -> range:
        if index not in self.hidden:
            return range(0)
        first = self.size + SENTRIES * self.hidden.index(index)
        return range(first, first + SENTRIES)

    def site(self, index: int) -> list[int]:
        """Return a node and its sentries."""
        return [index, *self.sentries(index)]

    def host(self, index: int) -> str:
        return f"10.0.{index}.2" if self.in_namespaces else "127.0.0.1"

    def genesis(self) -> Genesis:
        keys = [key.public_key.hex() for key in KEYS]
        accounts = {ACCOUNTS[0]: [*keys[::2], CLERK.public_key.hex()], ACCOUNTS[1]: keys[1::2]}
        return Genesis(
            "journal",
            {key.public_key: 1 for key in KEYS[: self.validators]},
            engine=self.engine,
            majority_engines=self.majority_engines,
            app_state={"accounts": accounts},
        )


class Nodes:
    """The processes of one chain. Each ends when its standard input closes, so none outlives this one."""

    def __init__(self, home: Path, layout: Layout) -> None:
        self.home, self.layout, self.all = home, layout, range(layout.size)
        self.sentries = range(layout.size, layout.processes)
        self.ports = choose_ports(3 * layout.size)
        """The ports for the peers, then those for HTTP, and then those of the proxies."""
        self.urls = [f"http://{layout.host(index)}:{self.ports[layout.size + index]}" for index in self.all]
        tokens = TokenFile(home / "tokens.json")
        self.tokens = [tokens.add(each, each, "read", "write", "relay", "govern") for each in ACCOUNTS]
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.version = 1
        """The newest version of the class in the nodes that start from now on."""

    def start(self, *indices: int) -> None:
        for index in indices:
            arguments = msgspec.json.encode([str(self.home), self.layout, index, self.ports.start, self.version])
            with (self.home / f"{index}.log").open("ab") as log:
                command = [sys.executable, "-m", __name__, arguments.decode()]
                if self.layout.in_namespaces:
                    command = ["ip", "netns", "exec", f"node{index}", *command]
                self.running[index] = subprocess.Popen(
                    command, cwd=ROOT, stdin=subprocess.PIPE, stderr=log, start_new_session=True
                )

    def kill(self, *indices: int) -> None:
        for index in indices:
            self.running[index].kill()
        for index in indices:
            self.running.pop(index).communicate()

    async def stop(self, index: int) -> None:
        """Let a node shut down in order."""
        process = self.running[index]
        process.stdin.close()
        with anyio.fail_after(PATIENCE_S):
            while process.poll() is None:
                await anyio.sleep(0.02)
        del self.running[index]
        assert process.returncode == 0, f"node {index} has not stopped cleanly:\n{self.log(index)[-4_000:]}"

    @contextmanager
    def frozen(self, index: int) -> Iterator[None]:
        self.running[index].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.running[index].send_signal(signal.SIGCONT)

    def client(self, index: int, *, fails_over: bool = False) -> Client:
        """Return a client with a token for one node, and perhaps for the other nodes of its account after it."""
        others = self.urls[index % 2 :: 2] if fails_over else []
        return Client([self.urls[index], *others], self.tokens[index % 2])

    def require_alive(self) -> None:
        for index, process in self.running.items():
            assert process.poll() is None, f"node {index} has exited:\n{self.log(index)[-4_000:]}"

    def log(self, index: int) -> str:
        return (self.home / f"{index}.log").read_text(errors="replace")

    async def until(self, condition, what: str) -> None:
        with anyio.move_on_after(PATIENCE_S):
            while not condition():
                self.require_alive()
                await anyio.sleep(0.02)
            return
        raise AssertionError(f"no {what} within {PATIENCE_S} s")

    async def wait_until_up(self, indices: list[int]) -> None:
        """Wait until some nodes have started, which needs no quorum."""
        for index in indices:
            async with self.client(index) as client:
                await client.status(timeout=PATIENCE_S)

    async def wait_until_current(self) -> None:
        """Wait until each running node that serves clients answers a fresh query."""
        running = [each for each in self.all if each in self.running]
        await self.wait_until_up(running)
        for index in running:
            async with self.client(index) as client:
                await client.within(PATIENCE_S).call(Journal.length)


@contextmanager
def started(layout: Layout, home: Path | None = None) -> Iterator[Nodes]:
    """Start all nodes, by default in a temporary directory."""
    with tempfile.TemporaryDirectory() as temporary:
        nodes = Nodes(home or Path(temporary), layout)
        try:
            nodes.start(*nodes.all, *nodes.sentries)
            yield nodes
        except Exception:
            sys.stderr.writelines(f"--- node {index}\n{nodes.log(index)[-3_000:]}" for index in nodes.all)
            raise
        finally:
            nodes.kill(*nodes.running)


async def connect_as(index: int, address: str):
    """Connect to a proxy, and send it this node's index. All nodes have one IP address, and TLS hides their keys."""
    return await sockets.connect(address, bytes([index]))


def network_settings(layout: Layout, index: int, port: int) -> dict:
    """Return the settings by which a node or a sentry finds its peers."""
    advertised = port + 2 * layout.size * layout.is_proxied
    addresses = [f"{layout.host(each)}:{advertised + each}" for each in range(layout.processes)]
    own = {"listen": f"{layout.host(index)}:{port + index}", "advertise": addresses[index]}
    if index >= layout.size:
        return own | {"sentry_for": [KEYS[each].public_key for each in layout.hidden if index in layout.sentries(each)]}
    if index in layout.hidden:
        own = {"sentries": [addresses[each] for each in layout.sentries(index)]}
    entrances = [each for other in range(layout.size) if other != index for each in layout.sentries(other) or [other]]
    return own | {"seeds": [addresses[each] for each in entrances], "allowed_peers": [key.public_key for key in KEYS]}


async def run_node(home: str, layout: Layout, index: int, port: int, version: int) -> None:
    if layout.is_proxied:
        tls.connect = partial(connect_as, index)
    settings = network_settings(layout, index, port)
    config = ValidatorConfig(layout.genesis(), Path(home, str(index)), workers=0, **settings)
    journal = Journal() if version == 1 else Upgraded()
    if index >= layout.size:
        async with Node(config, SigningKey(bytes([index + 1]) * 32), journal, keep_blocks=layout.keep_blocks):
            await anyio.wait_readable(sys.stdin.fileno())
        return
    http = HttpConfig(
        f"{layout.host(index)}:{port + layout.size + index}",
        tokens=Path(home, "tokens.json"),
        max_connections=512 + layout.readers,
        max_requests=256 + layout.readers,
    )
    async with Node(config, KEYS[index], journal, keep_blocks=layout.keep_blocks) as node, serve(node, http):
        await anyio.wait_readable(sys.stdin.fileno())


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    anyio.run(run_node, *msgspec.json.decode(sys.argv[1], type=tuple[str, Layout, int, int, int]))
