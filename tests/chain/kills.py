"""Kill the processes of a busy chain at random moments, and check that all nodes keep one valid chain.

    python -m tests.chain.kills KILLS SEED

A kill sends SIGKILL to one, two or all of five nodes, which restart at once. Meanwhile, the stake changes, and both the
application and the configuration files swap the engine. The seed fixes the driver's choices, but not the nodes' timing.
"""

import argparse
import logging
import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import reduce
from hashlib import sha256
from pathlib import Path

import anyio
from msgspec import Struct, msgpack

from bftkit import SigningKey
from bftkit.chain import (
    Block,
    Certificate,
    Executed,
    Genesis,
    ProposalContext,
    Validator,
    read_config,
    verify_headers,
    write_genesis,
)
from bftkit.platform import die_with_parent

ENGINES = ("raft", "pbft", "hotstuff")
KEYS = [SigningKey(bytes([number + 1]) * 32) for number in range(5)]
GUEST = 4
"""The node that gains and loses power. No file has its address, which changes with every restart."""

POWERS = range(10, 15)
"""Among any four of these powers, each is less than a third of the total."""

STAKES = {KEYS[number].public_key: POWERS[number] for number in range(GUEST)}
GENESIS = Genesis("kills", STAKES, depth=2, block_interval_ms=40)
"""The interval leaves a file's request the time to succeed between two swaps of the application, on any machine."""

STAKE_BLOCKS, GUEST_BLOCKS, SWAP_BLOCKS = 4, 12, 70
"""Number of blocks after which the application changes the powers, adds or removes the guest, and swaps the engine."""

EDIT_BLOCKS = 10
"""Number of blocks that an engine orders before the driver asks for another engine."""

KILLS_PER_CHECK = 5
"""Number of kills after which every node must commit a new block."""

LIMIT_S = 120
"""How long the driver waits for a condition."""

FORBIDDEN_EVENTS = {"equivocation", "invalid-message", "peer-malformed", "refused-block", "refused-own-block"}
FORBIDDEN_EVENTS |= {"result-changed", "split-votes"}
EXPECTED_REFUSALS = ("its leader's term is over",)
"""The one reason to refuse a correct validator's block: a leader that was down or slow has misjudged the time."""


# --- A node ----------------------------------------------------------------------------------------------------------


class Result(Struct, frozen=True):
    """The application's result for a block, in a form that can be stored."""

    height: int = 0
    app_hash: bytes = b""
    validators: dict[bytes, int] | None = None
    engine: str | None = None

    def executed(self) -> Executed:
        return Executed(self.height, self.app_hash, validators=self.validators, engine=self.engine)


class Record(Struct, frozen=True):
    """Everything that the application stores for one height."""

    hash: bytes
    block: Block
    certificate: Certificate
    result: Result
    committed_at: float
    """When this node's application committed the block, in Unix seconds."""


def connect(home: Path) -> sqlite3.Connection:
    return sqlite3.connect(home / "ledger.db", timeout=LIMIT_S, check_same_thread=False)


def read_records(home: Path, after: int = 0) -> list[Record]:
    with closing(connect(home)) as database:
        rows = database.execute("SELECT record FROM blocks WHERE height > ? ORDER BY height", (after,))
        return [msgpack.decode(data, type=Record) for (data,) in rows]


class Ledger:
    """An application that always has a payload, and that stops its process if a height is skipped or repeated."""

    def __init__(self, home: Path) -> None:
        self._database = connect(home)
        row = self._database.execute("SELECT record FROM blocks ORDER BY height DESC LIMIT 1").fetchone()
        self._result = msgpack.decode(row[0], type=Record).result if row else Result()
        """The result of the last executed block."""
        self._committed = self._result.height

    def tip(self) -> int:
        return self._committed

    def _app_hash_after(self, blocks: Sequence[Block]) -> bytes:
        return reduce(lambda before, block: sha256(before + block.payload).digest(), blocks, self._result.app_hash)

    def propose(self, context: ProposalContext) -> bytes:
        # The time makes each proposal unique, so a node that forgets its vote can equivocate.
        return self._app_hash_after(context.pending) + sha256(b"%d" % context.time_ms).digest() * 32

    def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        return block.payload.startswith(self._app_hash_after(pending))

    def execute(self, block: Block) -> Executed:
        height, validators, engine = block.height, None, None
        assert height - 1 == self._result.height == self._committed, f"execute got {height} after {self._result.height}"
        if height % STAKE_BLOCKS == 0:
            keys = KEYS if height // GUEST_BLOCKS % 2 else KEYS[:GUEST]
            powers = random.Random(height).sample(POWERS, len(keys))
            validators = {key.public_key: power for key, power in zip(keys, powers, strict=True)}
        if height % SWAP_BLOCKS == STAKE_BLOCKS:  # every second swap coincides with a change of stake
            engine = ENGINES[ENGINES.index(block.header.engine.name) - 1]
        self._result = Result(height, self._app_hash_after([block]), validators, engine)
        return self._result.executed()

    def commit(self, block: Block, certificate: Certificate) -> None:
        assert block.height == self._result.height == self._committed + 1, f"commit got height {block.height}"
        assert certificate.result.app_hash == self._result.app_hash, f"block {block.height} has another result"
        record = Record(block.hash, block, certificate, self._result, time.time())
        with self._database:
            self._database.execute("INSERT INTO blocks VALUES (?, ?)", (block.height, msgpack.encode(record)))
        self._committed = block.height


def serve(directory: str, number: int, parent: int) -> None:
    """Run one node until it is killed."""
    die_with_parent(parent)
    home = Path(directory)

    async def run() -> None:
        validator = Validator(read_config(home / "node.toml"), KEYS[number], Ledger(home))
        logging.getLogger(__name__).info("starting", extra={"event": "starting"})
        async with validator:
            await anyio.sleep_forever()

    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s event=%(event)s %(message)s", defaults={"event": "log"}))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
    anyio.run(run)


# --- The driver ------------------------------------------------------------------------------------------------------


class Node:
    """A node's files and its current process."""

    def __init__(self, directory: Path, genesis: Genesis, number: int, port: int, seed_port: int) -> None:
        self.number, self.home = number, directory / f"node{number}"
        self.log = self.home / "node.log"
        self.process: subprocess.Popen | None = None
        self._addresses = f'listen = "127.0.0.1:{port}"\nseeds = ["127.0.0.1:{seed_port}"]\n'
        self._addresses += f'allowed_peers = ["{KEYS[GUEST].public_key.hex()}"]\n'
        self.home.mkdir()
        self.log.touch()
        write_genesis(genesis, self.home / "genesis.toml")
        self.configure(genesis.engine)
        with closing(connect(self.home)) as database:
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("CREATE TABLE blocks (height INTEGER PRIMARY KEY, record BLOB NOT NULL)")

    def configure(self, engine: str) -> None:
        draft = self.home / "node.toml.new"
        draft.write_text(f'{self._addresses}engine = "{engine}"\n')
        draft.replace(self.home / "node.toml")

    def start(self) -> None:
        code = f"from tests.chain.kills import serve; serve({str(self.home)!r}, {self.number}, {os.getpid()})"
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-c", code], cwd=Path(__file__).parents[2], stdout=log, stderr=log
            )

    def height(self) -> int:
        with closing(connect(self.home)) as database:
            return int(database.execute("SELECT coalesce(max(height), 0) FROM blocks").fetchone()[0])

    def events(self) -> list[str]:
        """Return the logged events of all runs, except for the expected refusals."""
        logged = re.findall(r" event=(\S+) (.*)", self.log.read_text())
        return [event for event, text in logged if not any(reason in text for reason in EXPECTED_REFUSALS)]


class Cluster:
    """Five nodes, and the chain as the driver has read it from them."""

    def __init__(self, directory: Path, genesis: Genesis) -> None:
        from tests.ports import choose_ports  # a node does not need it, and starts sooner without it

        ports = [*choose_ports(GUEST), 0]
        self.genesis = genesis
        self.nodes = [
            Node(directory, genesis, number, port, ports[(number + 1) % GUEST]) for number, port in enumerate(ports)
        ]
        self.records: list[Record] = []
        self._configured, self._edited_at = genesis.engine, 0

    def kill(self, nodes: list[Node]) -> None:
        """Kill the running nodes among these at the same moment, and wait until their processes have ended."""
        running = [node for node in nodes if node.process is not None]
        for node in running:
            node.process.kill()
        codes = {node.number: node.process.wait() for node in running}
        for node in running:
            node.process = None
        assert set(codes.values()) <= {-signal.SIGKILL}, f"a node has exited by itself; the exit codes are {codes}"

    def restart(self, nodes: list[Node]) -> None:
        self.kill(nodes)
        for node in nodes:
            node.start()

    def kill_during_startup(self, node: Node, delay_s: float) -> None:
        """Restart a node, and kill it again soon after it has begun to open its data directory."""
        self.kill([node])
        starts = node.events().count("starting")
        node.start()
        self.wait_until(lambda: node.events().count("starting") > starts, f"node {node.number} to start", 0.01)
        time.sleep(delay_s)
        self.restart([node])

    def wait_until(self, condition: Callable[[], bool], what: str, interval_s: float = 0.1) -> None:
        deadline = time.monotonic() + LIMIT_S
        while not condition():
            for node in self.nodes:
                assert node.process.poll() is None, f"node {node.number} has exited with {node.process.returncode}"
            assert time.monotonic() < deadline, f"waited {LIMIT_S} s for {what}"
            time.sleep(interval_s)

    def wait_for_growth(self) -> int:
        """Wait until every node has a block that no node has now, and return that block's height."""
        height = max(node.height() for node in self.nodes) + 1
        self.wait_until(lambda: all(node.height() >= height for node in self.nodes), f"all nodes to reach {height}")
        return height

    def request_swap(self) -> None:
        """Read the new blocks, and name another engine in all files if a swap has ended the previous request."""
        for node in self.nodes:
            self.records += read_records(node.home, after=len(self.records))
        results = [record.certificate.result for record in self.records]
        swap = next((result for result in reversed(results) if result.next_engine), None)
        if swap is not None and self._edited_at < swap.height <= len(results) - EDIT_BLOCKS:
            choices = [engine for engine in ENGINES if engine not in (self._configured, swap.next_engine.name)]
            self._configured = min(choices, key=[record.block.header.engine.name for record in self.records].count)
            self._edited_at = len(results)
            for node in self.nodes:
                node.configure(self._configured)


@contextmanager
def new_cluster(genesis: Genesis = GENESIS) -> Iterator[Cluster]:
    """Create a cluster, and end its processes afterwards. On a failure, print the logs and keep the directory."""
    directory = Path(tempfile.mkdtemp(prefix="bftkit-kills-"))
    cluster = Cluster(directory, genesis)
    try:
        yield cluster
    except BaseException:
        for node in cluster.nodes:
            lines = node.log.read_text().splitlines()[-25:]
            sys.stderr.write("\n".join([f"--- node {node.number} at height {node.height()}", *lines, ""]))
        sys.stderr.write(f"The nodes' files are kept in {directory}\n")
        raise
    finally:
        for process in filter(None, (node.process for node in cluster.nodes)):
            process.kill()
            process.wait()
    shutil.rmtree(directory)


def run_kills(cluster: Cluster, kills: int, seed: int) -> int:
    """Start the nodes, kill them so many times, and stop them. Return a height that all reached after the last kill."""
    rng, nodes = random.Random(seed), cluster.nodes
    weights = {1: 13, 2: 3, len(nodes): 1, None: 3}  # by the number of victims; None is one node during its startup
    plan = [*weights, *rng.choices(list(weights), list(weights.values()), k=kills)][:kills]
    rng.shuffle(plan)
    cluster.restart(nodes)
    for done, victims in enumerate(plan):
        if done % KILLS_PER_CHECK == 0:
            cluster.wait_for_growth()
        cluster.request_swap()
        time.sleep(rng.uniform(0, 1))
        if victims is None:
            cluster.kill_during_startup(rng.choice(nodes), rng.uniform(0, 0.1))
        else:
            cluster.restart(rng.sample(nodes, victims))
    return finish(cluster)


def finish(cluster: Cluster) -> int:
    """Wait until the chain covers all cases, and stop the nodes. Return a height that all have reached."""

    def is_covered() -> bool:
        cluster.request_swap()
        return not missing_cases(cluster.records)

    cluster.wait_for_growth()
    cluster.wait_until(is_covered, "every engine, both kinds of swap, and the guest's arrival, vote and departure")
    height = cluster.wait_for_growth()
    cluster.kill(cluster.nodes)
    return height


# --- The checks ------------------------------------------------------------------------------------------------------


def missing_cases(records: list[Record]) -> list[str]:
    """Return the cases that a campaign must cover, but that these records do not show."""
    guest = KEYS[GUEST].public_key
    blocks, results = [record.block for record in records], [record.certificate.result for record in records]
    has_power = [guest in result.next_validators for result in results if result.next_validators]
    cases = {
        "a swap by file": any(block.swap_requests for block in blocks),
        "a swap by the application": any(each.result.engine and not each.block.swap_requests for each in records),
        "a vote of the guest": any(guest in block.last_certificate.signers for block in blocks),
        "the guest's departure": True in has_power and False in has_power[has_power.index(True) :],
    } | {engine: any(block.header.engine.name == engine for block in blocks) for engine in ENGINES}
    return [case for case, has_happened in cases.items() if not has_happened]


def check(cluster: Cluster, height: int) -> list[Record]:
    """Check the ledgers and logs of the stopped nodes, which must all have reached a height. Return the chain."""
    ledgers = [read_records(node.home) for node in cluster.nodes]
    longest = max(ledgers, key=len)
    for node, records in zip(cluster.nodes, ledgers, strict=True):
        name = f"node {node.number}"
        assert len(records) >= height, f"{name} has {len(records)} blocks instead of {height}"
        for expected, (own, other) in enumerate(zip(records, longest, strict=False), start=1):
            assert own.block.height == expected, f"{name} has block {own.block.height} in place of {expected}"
            assert (own.hash, own.result) == (other.hash, other.result), f"{name} disagrees at height {expected}"
            assert own.block.matches_header(), f"block {expected} of {name} does not match its header"
            assert not own.block.evidence, f"block {expected} contains {own.block.evidence}"
        trusted = verify_headers(cluster.genesis, [(record.block.header, record.certificate) for record in records])
        assert trusted.header.hash == records[-1].hash, f"{name} has stored another hash than the certified one"
        faults = FORBIDDEN_EVENTS.intersection(node.events())
        assert not faults, f"{name} has logged {sorted(faults)}"
    chain = longest[:height]
    assert not missing_cases(chain), f"the chain lacks {missing_cases(chain)}"
    return chain


def campaign(kills: int, seed: int) -> str:
    """Run and check a campaign, and return its summary."""
    began = time.monotonic()
    with new_cluster() as cluster:
        records = check(cluster, run_kills(cluster, kills, seed))
    return summary(kills, records, time.monotonic() - began)


def summary(kills: int, records: list[Record], seconds: float) -> str:
    swaps = sum(record.certificate.result.next_engine is not None for record in records)
    by_file = sum(bool(record.block.swap_requests) for record in records)
    changes = sum(record.certificate.result.next_validators is not None for record in records)
    return (
        f"{kills} kills, {len(records)} blocks, {swaps} swaps ({by_file} by file), {changes} changes of stake, "
        f"{seconds:.0f} seconds"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kills", type=int)
    parser.add_argument("seed", type=int)
    arguments = parser.parse_args()
    sys.stdout.write(campaign(arguments.kills, arguments.seed) + "\n")
