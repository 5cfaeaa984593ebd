"""State machines that keep their state in a database of their own: nothing is lost, restored or executed twice."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import anyio
import pytest

from bftkit import Cluster
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.external_state import _SESSION
from bftkit.app.execution.state_machine import StateMachine
from bftkit.batteries.sqlite_kv import SqliteKeyValue
from bftkit.core.epoch import Limits
from bftkit.errors import ApplicationError, ConfigurationError
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.testing.checks.tagged_machine import TaggedMachine
from bftkit.testing.faults import plan as nemesis
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim import node
from tests.replication.replica.parts import genesis_of
from tests.replication.replica.schedules import run_range

# --- In simulated groups, which crash at any moment ------------------------------------------------------------------


class Database:
    """What a member has committed, which no crash takes back."""

    def __init__(self) -> None:
        self.height = 0
        self.state: bytes | None = None
        self.notes: dict[str, bytes] = {}


class LastingMachine(TaggedMachine):
    """A machine of the simulator with a database, of which each member has one in all its lives."""

    databases: dict[int, Database]
    counts: Counter[str]

    def __init__(self, machine: StateMachine, member: int) -> None:
        super().__init__(machine)
        self._database = self.databases.setdefault(member, Database())
        self.restore = self._restore

    def _restore(self, data: bytes) -> None:
        self.machine.restore(data)
        self._database.height = 0
        self.counts["restored"] += 1

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        database = self._database
        database.height, database.state = height, self.machine.snapshot()
        merged = {**database.notes, **notes}
        database.notes = {name: note for name, note in merged.items() if note is not None}
        self.counts["committed"] += 1

    def last_commit(self) -> Mapping[str, bytes]:
        if self._database.state is not None:
            self.machine.restore(self._database.state)
            self.counts["recalled"] += 1
        return self._database.notes


MOMENTS = tuple(
    f"application.{moment}" for moment in ("before_commit", "after_commit", "after_apply", "after_snapshot")
)
CRASHES = Profile(
    duration_ms=3_000, clients=3, envelopes=30, crashes=3, power_cuts=1, failpoints=8, checkpoint_interval=2,
    snapshot_positions=6, segment_bytes=4_096, swaps=1,
)  # fmt: skip


def run_lasting(monkeypatch, first: int, count: int, **how) -> tuple[Counter[str], Counter[str]]:
    """Run seeds whose honest members have databases; return what these did, and which faults happened."""
    done: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    monkeypatch.setattr(nemesis, "_DRAWN", MOMENTS)
    for seed in range(first, first + count):
        kind = type("Lasting", (LastingMachine,), {"databases": {}, "counts": done})

        def make(machine, *arguments, observer, kind=kind, **options):
            if observer is not None:
                machine = kind(machine.machine, observer._member)
            return Executor(machine, *arguments, observer=observer, **options)

        monkeypatch.setattr(node, "Executor", make)
        (outcome,) = run_range(seed, 1, replicas=4, **how)
        faults.update(outcome.faults_hit)
    return done, faults


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
@pytest.mark.quick("raft")
def test_whenever_a_member_crashes_it_goes_on_from_its_last_commit(engine, monkeypatch):
    done, faults = run_lasting(monkeypatch, 0, 1, engine=engine, profile=CRASHES)
    assert done["recalled"] > 5
    assert any("_commit" in name for name in faults)


@pytest.mark.full
@pytest.mark.parametrize(
    ("broken", "says"),
    [
        ("bftkit.node.body_cache:BodyCache.sync", "but the log ends at"),
        ("bftkit.app.execution.sessions:SessionTable.load_each", "another"),
        ("bftkit.app.execution.external_state:DurableState.restored", "does not follow"),
    ],
)
def test_what_is_left_out_is_noticed(broken, says, monkeypatch):
    monkeypatch.setattr(broken.replace(":", "."), lambda *_: None)
    with pytest.raises(AssertionError, match=says):
        run_lasting(monkeypatch, 0, 3, engine="pbft", profile=CRASHES)


@pytest.mark.slow
@pytest.mark.parametrize("profile", [CRASHES, "crash", "disk", "all"])
@pytest.mark.parametrize("engine", ["pbft", "raft", "hotstuff"])
def test_many_schedules(engine, profile, monkeypatch):
    run_lasting(monkeypatch, 1_000, 20, engine=engine, profile=profile)


# --- In real nodes ---------------------------------------------------------------------------------------------------


class Store(SqliteKeyValue):
    """Counts what it is asked for."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.asked: Counter[str] = Counter()
        self.committed = 0

    def apply(self, command: bytes) -> bytes:
        self.asked["apply"] += 1
        return super().apply(command)

    def restore(self, data: bytes) -> None:
        self.asked["restore"] += 1
        super().restore(data)

    def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
        super().commit(height, notes)
        self.committed = height


class Lone:
    """A group of one, whose state machine is opened anew with each of its lives."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "state.sqlite"
        self.store: Store | None = None
        self.cluster = Cluster.in_memory(1, self.open, engine="solo", limits=Limits(checkpoint_interval=2))
        self.cluster.tuning = ReplicaTuning(snapshot_positions=4)

    def open(self) -> Store:
        if self.store is not None:
            self.store.database.close()
        self.store = Store(self.path)
        return self.store

    async def add(self, times: int) -> int:
        """Add one so many times; return the sum."""
        value = b"0"
        for _ in range(times):
            value = (await self.cluster.nodes[0].submit(b"sum 1")).result
        return int(value)

    async def restart(self) -> Counter[str]:
        """Start the node again when all is committed; return what its new machine is asked for."""
        with anyio.fail_after(60):
            executor = self.cluster.nodes[0].runtime.apply_loop.executor
            while self.store.committed != executor.height:
                await anyio.sleep(0.005)
        await self.cluster.stop("n0")
        await self.cluster.start("n0")
        return self.store.asked


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_new_life_restores_nothing_and_applies_nothing_again(tmp_path):
    lone = Lone(tmp_path)
    async with lone.cluster:
        assert await lone.add(11) == 11
        assert lone.cluster.nodes[0].runtime.replica.serving.snapshot is not None
        asked = await lone.restart()
        assert await lone.add(1) == 12
        assert asked == {"apply": 1}


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_database_that_is_gone_is_built_again(tmp_path):
    lone = Lone(tmp_path)
    async with lone.cluster:
        await lone.add(11)
        await lone.cluster.stop("n0")
        lone.store.database.close()
        for file in tmp_path.iterdir():
            file.unlink()
        await lone.cluster.start("n0")
        assert await lone.add(1) == 12
        assert lone.store.asked["restore"] == 1
        asked = await lone.restart()
        assert await lone.add(1) == 13
        assert asked == {"apply": 1}


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_database_of_another_cluster_is_refused(tmp_path):
    lone = Lone(tmp_path)
    async with lone.cluster:
        await lone.add(3)
    lone.store.database.close()
    with pytest.raises(ConfigurationError, match="belongs to another cluster"):
        await Lone(tmp_path).cluster.__aenter__()


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_database_that_is_ahead_of_the_log_is_refused(tmp_path):
    """The log was restored from a backup, the database was not."""
    lone = Lone(tmp_path)
    async with lone.cluster:
        await lone.add(1)
        await lone.cluster.stop("n0")
        storage = lone.cluster._storages["n0"]
        files = {path: bytes(content) for path, content in storage._files.items()}
        await lone.cluster.start("n0")
        await lone.add(1)
        await lone.cluster.stop("n0")
        storage._files = {path: bytearray(content) for path, content in files.items()}
        with pytest.raises(ConfigurationError, match="remove the database"):
            await lone.cluster.start("n0")


def test_a_damaged_session_in_the_database_is_named():
    class Damaged(SqliteKeyValue):
        def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
            self.notes = {**notes, _SESSION: b"nonsense"}

        def last_commit(self) -> Mapping[str, bytes]:
            return self.notes

    durable = Executor(Damaged(), genesis_of(), lambda *_: True).durable
    durable.commit()
    durable.load_commit()
    with pytest.raises(ApplicationError, match="corrupt commit notes"):
        durable.resume(0)


def test_a_machine_that_cannot_commit_or_recall_is_named():
    class Broken(SqliteKeyValue):
        def commit(self, height: int, notes: Mapping[str, bytes | None]) -> None:
            raise OSError("no disk")

        def last_commit(self) -> Mapping[str, bytes]:
            return {"place": b"nonsense"}

    durable = Executor(Broken(), genesis_of(), lambda *_: True).durable
    with pytest.raises(ApplicationError, match="cannot commit height 0: OSError"):
        durable.commit()
    with pytest.raises(ApplicationError, match="corrupt commit notes"):
        durable.load_commit()
