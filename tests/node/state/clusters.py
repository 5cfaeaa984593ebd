"""A bank on tables, and a cluster in this process whose members keep it in real files."""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import msgspec

from bftkit import Cluster, Node, Replicated, Table, command, query
from bftkit.core.epoch import Limits
from bftkit.errors import StorageFull
from bftkit.host.storage.files import FileStorage
from bftkit.node.components import NodeComponents
from bftkit.node.failpoints.storage import FailpointStorage
from bftkit.replication.replica.settings import ReplicaTuning

INTERVAL = 4
PATIENCE_S = 60.0
ENGINES = ("pbft", "raft", "hotstuff")

TUNING = ReplicaTuning(
    progress_ms=20,
    sync_grace_ms=20,
    fetch_retry_ms=20,
    snapshot_positions=16,
    snapshot_chunk_bytes=16_384,
    served_log_bytes=0,
)
NO_SNAPSHOTS = msgspec.structs.replace(TUNING, snapshot_positions=1_000_000)


@dataclass
class Account:
    note: str
    balance: int = 0


class Bank(Replicated, name="bank"):
    accounts: Table[int, Account]
    deposits: int = 0

    @command
    def open(self, count: int, note: str) -> None:
        for number in range(count):
            self.accounts[number] = Account(note)

    @command
    def deposit(self, number: int, reference: str = "") -> int:
        self.accounts[number].balance += 1
        self.deposits += 1
        return self.deposits

    @command
    def audit(self) -> int:
        try:
            return sum(account.balance for account in self.accounts.values())
        except BaseException:
            return -1

    @query
    def totals(self) -> tuple[int, int, int]:
        balances = [account.balance for account in self.accounts.values()]
        return len(balances), sum(balances), self.deposits


async def until(condition: Callable[[], object], patience_s: float = PATIENCE_S) -> None:
    """Wait until a condition holds."""
    with anyio.move_on_after(patience_s):
        while not condition():
            await anyio.sleep(0.005)
        return
    raise AssertionError("it has not happened in time")


def snapshot_position(node: Node) -> int:
    """Return the position of the snapshot that a node offers; 0 without one."""
    held = node.runtime.replica.serving.snapshot
    return 0 if held is None else held[0].position


class OnDisk:
    """A cluster with a data directory for each member. Enter `cluster` to run it, any number of times."""

    def __init__(
        self,
        directory: Path,
        members: int = 4,
        engine: str = "pbft",
        program: type[Replicated] = Bank,
        *,
        interval: int = INTERVAL,
        tuning: ReplicaTuning = TUNING,
    ) -> None:
        self.directory = directory
        self.program = program
        """What a node runs from its next start on."""
        self.settings: dict[str, Any] = {}
        """Fields of `NodeComponents` for the next starts."""
        self.hits: dict[str, Counter[str]] = defaultdict(Counter)
        """How often each member has reached each failpoint."""
        self.full: set[str] = set()
        """Failpoints at which the disks have no space."""
        self.deposits = 0
        """Acknowledged deposits."""
        self.accounts = 0
        limits = Limits(checkpoint_interval=interval)
        self.cluster = Cluster.in_memory(
            members, self._make_program, engine=engine, limits=limits, adapt=self._on_files
        )
        self.cluster.tuning = tuning

    def _make_program(self) -> Replicated:
        return self.program()

    def _on_files(self, parts: NodeComponents) -> NodeComponents:
        hits = self.hits[parts.settings.name]

        def hit(name: str) -> None:
            hits[name] += 1
            if name in self.full:
                raise StorageFull(f"no space at {name}")

        storage = FailpointStorage(FileStorage(self.directory / parts.settings.name), hit)
        return msgspec.structs.replace(parts, storage=storage, hit=hit, **self.settings)

    def __getitem__(self, name: str) -> Node:
        return next(node for node in self.cluster.nodes if node.name == name)

    def database(self, name: str) -> Path:
        """Return the database of a member."""
        (path,) = (self.directory / name / "state").glob("[ab].sqlite")
        return path

    async def open(self, count: int, note: str = "x" * 200) -> None:
        """Open so many accounts."""
        await self.cluster.within(PATIENCE_S).call(Bank.open, count, note)
        self.accounts = count

    async def deposit(self, times: int = 1, node: Node | None = None) -> None:
        """Make deposits, and check that each is executed once, after all earlier ones."""
        for _ in range(times):
            made = await (node or self.cluster).within(PATIENCE_S).call(Bank.deposit, self.deposits % self.accounts)
            assert made == self.deposits + 1
            self.deposits = made

    async def settle(self) -> None:
        """Wait until all running members have executed all decisions, and their last checkpoint is stable."""

        def is_settled() -> bool:
            replicas = [node.runtime.replica for node in self.cluster.nodes]
            assert not [node.runtime.failure for node in self.cluster.nodes if node.runtime.failure]
            last = max(replica.commits.position for replica in replicas)
            return all(
                replica.commits.executed == last
                and replica.checkpoints.stable.position >= last - last % replica.commits.interval
                for replica in replicas
            )

        await until(is_settled)

    async def roots(self) -> set[bytes]:
        """Return the state roots of the running members, once they have settled."""
        await self.settle()
        return {(await node.runtime.apply_loop.roots())[1] for node in self.cluster.nodes}

    async def check(self, name: str) -> None:
        """Check that a member has every acknowledged deposit once, and the root of the others."""
        assert len(await self.roots()) == 1
        totals = await self[name].within(PATIENCE_S).call(Bank.totals)
        assert totals == (self.accounts, self.deposits, self.deposits)
