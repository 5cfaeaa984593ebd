"""A damaged database gives no wrong answer, loses no acknowledged command, and is repaired from the peers."""

import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from bftkit.admin import swap_engine
from bftkit.client.reconfigure import SwapRequest
from bftkit.errors import ClientError, StateDamaged, StorageError
from bftkit.host.storage.sqlite import SqliteDatabase
from bftkit.host.storage.wal.segment import SUFFIX as SEGMENT_SUFFIX
from bftkit.node.state import in_database
from tests.node.state.clusters import ENGINES, INTERVAL, PATIENCE_S, TUNING, Bank, OnDisk, snapshot_position, until
from tests.portions import one_in

pytestmark = pytest.mark.anyio

PAGE = 4_096
NOTE = "note " * 40


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


def flip(path: Path, offset: int, bit: int = 0) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= 1 << bit
    path.write_bytes(data)


def pages_of(database: Path, kinds: tuple[int, ...]) -> list[int]:
    """Return the offsets of the pages of some kinds: https://www.sqlite.org/fileformat2.html §1.6."""
    data = database.read_bytes()
    return [offset for offset in range(PAGE, len(data), PAGE) if data[offset] in kinds]


def in_header(database: Path, random: Random) -> None:
    flip(database, random.randrange(32 if random.random() < 0.5 else 108), random.randrange(8))


def in_schema(database: Path, random: Random) -> None:
    flip(database, random.randrange(database.read_bytes().index(b"tableblobs") - 8, PAGE), random.randrange(8))


def in_page(kinds: tuple[int, ...], database: Path, random: Random) -> None:
    """Flip a bit in the header, the cell pointers or the cells of a page."""
    page = random.choice(pages_of(database, kinds))
    header = database.read_bytes()[page : page + 8]
    cells, content = int.from_bytes(header[3:5]), min(int.from_bytes(header[5:7]), PAGE - 1)
    offset = random.randrange(12 + 2 * cells) if random.random() < 0.4 else random.randrange(content, PAGE)
    flip(database, page + min(offset, PAGE - 1), random.randrange(8))


def in_pointer_map(database: Path, random: Random) -> None:
    """Flip a bit in the second page, which has the type and the parent of each later page in five bytes (§1.8)."""
    assert database.read_bytes()[PAGE : PAGE + 5] == b"\1\0\0\0\0", "the first entry describes the table's root"
    entries = min(database.stat().st_size // PAGE - 2, PAGE // 5)
    flip(database, PAGE + random.randrange(5 * entries), random.randrange(8))


def in_free_list(database: Path, random: Random) -> None:
    """Free some pages, and corrupt their list, often so that it names a page that is in use (§1.5)."""
    with closing(sqlite3.connect(database, isolation_level=None)) as connection:
        added = connection.execute("INSERT INTO blobs (data) VALUES (zeroblob(?))", (4 * PAGE,)).lastrowid
        connection.execute("DELETE FROM blobs WHERE number = ?", (added,))
    data = bytearray(database.read_bytes())
    trunk = (int.from_bytes(data[32:36]) - 1) * PAGE
    leaves = int.from_bytes(data[trunk + 4 : trunk + 8])
    assert trunk > 0 < leaves
    if random.random() < 0.5:
        flip(database, trunk + random.randrange(8 + 4 * leaves), random.randrange(8))
    else:
        data[trunk + 8 : trunk + 12] = (random.choice(pages_of(database, (13,))) // PAGE + 1).to_bytes(4)
        database.write_bytes(data)


def zeroed_page(database: Path, random: Random) -> None:
    with database.open("r+b") as file:
        file.seek(random.randrange(0, database.stat().st_size, PAGE))
        file.write(bytes(PAGE))


def cut_off(database: Path, random: Random) -> None:
    database.write_bytes(
        database.read_bytes()[: random.randrange(0, database.stat().st_size, random.choice((1, PAGE)))]
    )


def put_in_place(copy: Path, database: Path) -> None:
    for file in copy.glob("*.sqlite*"):
        shutil.copy(file, database.with_suffix(file.suffix))


def in_wal(database: Path, random: Random) -> None:
    """Leave the files as a killed node does, with a flipped bit in the write-ahead log of SQLite, or less of it."""
    put_in_place(database.parents[2] / "killed", database)
    wal = database.with_suffix(".sqlite-wal")
    if random.random() < 0.7:
        flip(wal, random.randrange(wal.stat().st_size), random.randrange(8))
    else:
        cut_off(wal, random)


def older_copy(database: Path, random: Random) -> None:
    put_in_place(random.choice(sorted(database.parents[2].glob("older-*"))), database)


def of_another_member(database: Path, random: Random) -> None:
    put_in_place(database.parents[2] / random.choice(("n0", "n2")) / "state", database)


def deleted(database: Path, random: Random) -> None:
    database.unlink()


def deleted_dir(database: Path, random: Random) -> None:
    shutil.rmtree(database.parent)


def in_program_file(database: Path, random: Random) -> None:
    program = database.with_name("program")
    flip(program, random.randrange(program.stat().st_size), random.randrange(8))


DAMAGE: dict[str, tuple[Callable[[Path, Random], None], int]] = {
    "header": (in_header, 24),
    "schema": (in_schema, 18),
    "inner page": (partial(in_page, (5,)), 24),
    "leaf": (partial(in_page, (13,)), 30),
    "pointer map": (in_pointer_map, 15),
    "wal": (in_wal, 18),
    "zeroed page": (zeroed_page, 21),
    "cut off": (cut_off, 12),
    "older copy": (older_copy, 9),
    "another member's": (of_another_member, 6),
    "deleted": (deleted, 3),
    "deleted directory": (deleted_dir, 3),
    "program file": (in_program_file, 3),
    "free list": (in_free_list, 15),
}
CASES = [
    pytest.param(kind, seed, marks=() if seed == ENGINES.index("raft") and place % 2 else pytest.mark.slow)
    for place, (kind, (_, count)) in enumerate(DAMAGE.items())
    for seed in range(count)
]


class Stopped(NamedTuple):
    """A cluster that has run, and its files at the end."""

    disks: OnDisk
    directory: Path
    deposits: int


async def run_and_stop(directory: Path, engine: str) -> Stopped:
    """Run a cluster, and copy the state of n1 at several moments."""
    disks = OnDisk(directory, 3 if engine == "raft" else 4, engine)
    async with disks.cluster as cluster:
        await disks.open(500, NOTE)
        for number in range(3):
            await cluster.stop("n1")
            shutil.copytree(directory / "n1/state", directory / f"older-{number}")
            await cluster.start("n1")
            await disks.deposit(7)
            await disks.settle()
        await until(lambda: snapshot_position(disks["n1"]))
        await disks["n1"].runtime.apply_loop.call(shutil.copytree, directory / "n1/state", directory / "killed")
    return Stopped(disks, directory, disks.deposits)


@pytest.fixture(scope="module")
def stopped() -> dict[str, Stopped]:
    """The clusters that tests have needed so far, by engine."""
    return {}


@pytest.mark.full
@pytest.mark.parametrize(("kind", "seed"), CASES)
async def test_damage_loses_nothing_and_gives_no_wrong_answer(stopped, kind, seed, tmp_path, tmp_path_factory):
    # Each engine meets each kind of damage; further cases take the engine that costs least.
    engine = ENGINES[seed] if seed < len(ENGINES) else "raft"
    if engine not in stopped:
        stopped[engine] = await run_and_stop(tmp_path_factory.mktemp(engine), engine)
    disks, original, disks.deposits = stopped[engine]
    disks.directory = shutil.copytree(original, tmp_path / "cluster")
    DAMAGE[kind][0](disks.database("n1"), Random(f"{kind} {seed}"))

    async def run() -> None:
        async with disks.cluster as cluster:
            runtime = disks["n1"].runtime
            if kind.startswith("deleted"):
                assert "fetches it from other members" in runtime.damage
            await disks.deposit(INTERVAL)
            try:
                await disks.check("n1")
            except (AssertionError, ClientError):
                if runtime.failure is not None:
                    await cluster.stop("n1")  # raises the failure
                raise

    try:
        await run()
    except StateDamaged:
        # Damage outside of the present rows can show in any commit, even while the node starts or stops.
        assert list(disks.directory.glob("n1/state/*.damaged"))
        await run()
    shutil.rmtree(disks.directory)


async def test_damage_that_the_last_commit_finds_is_repaired_at_the_next_start(tmp_path, monkeypatch):
    def fail(*arguments):
        raise StateDamaged("database disk image is malformed")

    monkeypatch.setattr(in_database.StateInDatabase, "upkeep", lambda self: False)
    monkeypatch.setattr(in_database, "COMMIT_AFTER_MS", 10**9)
    disks = OnDisk(tmp_path, 1, "raft", interval=128)
    async with disks.cluster as cluster:
        await disks.open(10)
        with monkeypatch.context() as patch:
            patch.setattr(SqliteDatabase, "commit", fail)
            with pytest.raises(StateDamaged):
                await cluster.stop("n0")
        assert "marked as damaged" in (await cluster.start("n0")).runtime.damage
        await disks.check("n0")


def test_there_are_two_hundred_kinds():
    assert len(CASES) >= 200


async def lose_state(disks: OnDisk, name: str) -> None:
    await disks.cluster.stop(name)
    disks.database(name).unlink()
    assert "fetches it" in (await disks.cluster.start(name)).runtime.damage


async def snapshots_behind_the_stable_checkpoint(disks: OnDisk) -> None:
    """Run until all members have a snapshot, and a later stable checkpoint."""
    await disks.open(100)
    while True:
        await disks.deposit()
        await disks.settle()
        nodes = disks.cluster.nodes
        if all(0 < snapshot_position(node) < node.runtime.replica.checkpoints.stable.position for node in nodes):
            return


@pytest.mark.parametrize("engine", one_in(3, ENGINES))
async def test_an_idle_cluster_takes_a_snapshot_for_a_member_without_a_state(tmp_path, engine):
    disks = OnDisk(tmp_path, engine=engine)
    async with disks.cluster:
        await snapshots_behind_the_stable_checkpoint(disks)
        for name in ("n1", "n0"):
            await lose_state(disks, name)
            await disks.check(name)
        await disks.deposit(node=disks["n0"])


@pytest.mark.parametrize("is_away", one_in(2, [True, False]))
@pytest.mark.parametrize(
    ("engine", "following"),
    [
        ("pbft", "hotstuff"),
        *(pytest.param(*pair, marks=pytest.mark.slow) for pair in (("hotstuff", "raft"), ("raft", "pbft"))),
    ],
)
async def test_a_state_is_repaired_across_a_change_of_the_engine(tmp_path, engine, following, is_away):
    disks = OnDisk(tmp_path, engine=engine)
    async with disks.cluster as cluster:
        await snapshots_behind_the_stable_checkpoint(disks)
        if is_away:
            await cluster.stop("n3")
        await swap_engine(disks["n0"], SwapRequest(engine=following, allow_downgrade=True, allow_missing=True))
        if not is_away:
            await until(lambda: disks["n3"].runtime.settings.epoch)
            await cluster.stop("n3")
        disks.database("n3").unlink()
        await cluster.start("n3")
        await disks.check("n3")
        await disks.deposit(node=disks["n3"])


async def test_a_member_without_a_snapshot_executes_its_log_again(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster as cluster:
        await disks.open(10)
        await disks.deposit(INTERVAL)
        await cluster.stop("n0")
        disks.database("n0").write_bytes(b"rubbish" * 100)
        assert "executes its log again" in (await cluster.start("n0")).runtime.damage
        await disks.check("n0")


async def test_a_group_of_one_refuses_to_start_and_keeps_its_file(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster as cluster:
        await snapshots_behind_the_stable_checkpoint(disks)
        await cluster.stop("n0")
        database = disks.database("n0")
        intact = database.read_bytes()
        database.write_bytes(damaged := intact.replace(b"x" * 200, b"y" * 200))
        for _ in range(2):
            with pytest.raises(
                StorageError, match=r"the state cannot be used .* no other member has a copy; restore a"
            ):
                await cluster.start("n0")
            assert database.read_bytes() == damaged
        database.write_bytes(intact)
        await cluster.start("n0")
        await disks.check("n0")


def damage_last_row(database: Path) -> None:
    """Change the note of one account that the scan reaches late, in every version."""
    with closing(sqlite3.connect(database)) as connection, connection:
        blobs = connection.execute("SELECT number, data FROM blobs WHERE instr(data, ?)", (b"x" * 200,)).fetchall()
        last = max(key for key in map(Bank.accounts.row_of, range(1_000)) if any(key in data for _, data in blobs))
        for number, data in blobs:
            if last in data:
                changed = data.replace(b"x" * 200, b"y" * 200)
                connection.execute("UPDATE blobs SET data = ? WHERE number = ?", (changed, number))


@pytest.mark.parametrize("finder", one_in(2, ["command", "query", "scan", "chunk"]))
async def test_damage_that_a_running_node_finds_stops_it_and_the_next_start_repairs_it(tmp_path, monkeypatch, finder):
    monkeypatch.setattr(in_database, "FIRST_SCAN_BYTES", 1)
    monkeypatch.setattr(in_database, "SCAN_EVERY_MS", 1 if finder == "scan" else 10**9)
    disks = OnDisk(tmp_path, 3, "raft")
    async with disks.cluster as cluster:
        await snapshots_behind_the_stable_checkpoint(disks)
        await cluster.stop("n1")
        damage_last_row(disks.database("n1"))
        node = await cluster.start("n1")
        assert not node.runtime.damage
        if finder == "command":
            with pytest.raises(ClientError):
                await node.within(PATIENCE_S).call(Bank.audit)
        elif finder == "query":
            with pytest.raises(ClientError) as refusal:
                await node.within(PATIENCE_S).call(Bank.totals)
            assert "NotReady" in refusal.typename
        elif finder == "chunk":
            await disks.settle()
            cluster.network.disconnect("n0", "n2")
            await lose_state(disks, "n2")
        await until(node.runtime.ended.is_set)
        cluster.network.heal()
        with pytest.raises(StateDamaged):
            await cluster.stop("n1")
        assert "marked as damaged by an earlier run" in (await cluster.start("n1")).runtime.damage
        await disks.check("n1")
        assert await disks["n1"].within(PATIENCE_S).call(Bank.audit) == disks.deposits
        assert not list(tmp_path.glob("n1/state/*.damaged"))


async def test_a_group_of_one_without_its_snapshot_files_keeps_its_database(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft", tuning=replace(TUNING, max_log_bytes=1 << 17))
    async with disks.cluster as cluster:
        await disks.open(10)
        # What the recovery makes of a trimmed log depends on its first records.
        for _ in range(6):
            first = min(tmp_path.glob(f"n0/log/*{SEGMENT_SUFFIX}"))
            while first.exists():
                await disks.deposit()
            await cluster.stop("n0")
            (tmp_path / "n0/snapshots").rename(tmp_path / "aside")
            before = disks.database("n0").read_bytes()
            with pytest.raises(StorageError, match=r"no other member has a copy; restore a backup|out-of-order commit"):
                await cluster.start("n0")
            assert disks.database("n0").read_bytes() == before
            (tmp_path / "aside").replace(tmp_path / "n0/snapshots")
            await cluster.start("n0")
        await disks.check("n0")
