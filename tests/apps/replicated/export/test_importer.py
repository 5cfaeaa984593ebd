"""Handwritten files: what they create, and what is refused."""

import gzip
import math
from codecs import BOM_UTF8
from contextlib import closing
from uuid import UUID

import anyio
import pytest

from bftkit import (
    Cluster,
    ConfigurationError,
    Genesis,
    Node,
    SigningKey,
    StorageError,
    ValidatorConfig,
    command,
)
from bftkit.apps.replicated import Limits, migration
from bftkit.apps.replicated.export import files
from bftkit.apps.replicated.export.importer import RowImporter
from bftkit.apps.replicated.node.state import DATABASE_FILE
from bftkit.chain import MemoryDatabase, MemoryNetwork, MemoryStorage
from tests.apps.replicated.export.shop import END, HEADER, Shop, cluster_from, first_app_hash, order, write_lines

LATER = "2999-01-01T00:00:00Z"
SOLD = {"field": "sold", "value": 0}
TIMER = {"timer": 5, "due": LATER, "command": "remind", "arguments": {"name": "ann"}}
ENTRY = {"table": "entries", "key": "a", "value": "b"}
KEY = ["", "", 0, str(UUID(int=1)), "2030-01-02", LATER, "1", "SMALL", []]
KEYED = {"table": "keyed", "key": KEY, "value": None}

REFUSED = {
    "empty": ([], "1: missing header"),
    "no header": ([order(1), END], "1: missing header"),
    "older format": ([{"format": "bftkit export 1"}], "1: .*export 1"),
    "other format": ([{"format": "bftkit export 3"}], "1: .*export 3"),
    "truncated": ([HEADER, order(1)], "2: truncated file"),
    "lost line": ([HEADER, order(1), "", END | {"lines": 2}], "4: wrong number .* expected 2, found 1"),
    "added line": ([HEADER, ENTRY, END | {"lines": 0}], "3: wrong number .* expected 0, found 1"),
    "cut line": ([HEADER, "", '{"table": "or'], "3: invalid or truncated JSON"),
    "after the end": ([HEADER, END, order(1)], "3: unexpected line"),
    "two headers": ([HEADER, HEADER], "2: unexpected second header"),
    "time after 9999": ([HEADER | {"time": "9999-12-31T23:00:00-02:00"}, END], "1: time out of range"),
    "due before year 1": ([HEADER, TIMER | {"due": "0001-01-01T00:00:00+02:00"}, END], "2: time out of range"),
    "no object": ([HEADER, "[]"], "2: unknown kind of line"),
    "deep": ([HEADER, "[" * 100_000], "2: "),
    "unknown member": ([HEADER, order(1, extra=1)], "2: .*unknown field `extra`"),
    "unknown table": ([HEADER, order(1, table="bftkit.timers")], "2: unknown table 'bftkit.timers'"),
    "table as field": ([HEADER, SOLD | {"field": "orders"}], "2: unknown plain field 'orders'"),
    "unknown attribute": ([HEADER, order(1, value={"x": 1})], "2: invalid value for orders: .*`x`"),
    "wrong key": ([HEADER, order(1, key=1.5)], "2: invalid key for orders"),
    "enum name": ([HEADER, KEYED], "2: invalid key for keyed: Invalid enum value 'SMALL': expected one of 's'"),
    "duplicate key": ([HEADER, order(1), order(2, key="1"), END], "3: duplicate key 1 in orders"),
    "unique index": ([HEADER, order(1), order(1, key=2), END], "3: .*unique index on orders"),
    "duplicate field": ([HEADER, SOLD, SOLD, END], "3: duplicate value for the field sold"),
    "duplicate timer": ([HEADER, TIMER, TIMER, END], "3: duplicate timer number 5"),
    "large row": ([HEADER, ENTRY | {"value": "x" * 1_000}], "2: .*max_row_bytes"),
    "high limit": ([HEADER | {"limits": {"max_row_bytes": 1_001}}], r"1: .*Limits\(max_row_bytes=1001\)"),
    "unknown limit": ([HEADER | {"limits": {"max_rows": 1}}], "1: unknown limit 'max_rows'"),
    "high generation": ([HEADER | {"generation": 901}], "1: .*generation"),
    "large key": ([HEADER, ENTRY | {"key": "x" * Limits().max_key_bytes}], "2: .*max_key_bytes"),
    "unknown command": ([HEADER, TIMER | {"command": "totals"}], "2: unknown or retired command"),
    "wrong argument": ([HEADER, TIMER | {"arguments": {}}], "2: .*`name`"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_bad_file_is_refused_with_its_line_number(case):
    lines, words = REFUSED[case]
    with pytest.raises(ConfigurationError, match=f"shop.jsonl, line {words}"):
        anyio.run(first_app_hash, cluster_from(lines, limits=Limits(max_row_bytes=1_000)))


@pytest.mark.anyio
async def test_a_file_may_have_a_byte_order_mark_but_must_be_text(tmp_path):
    file = write_lines(tmp_path / "file", [HEADER, order(1), END])
    file.write_bytes(BOM_UTF8 + file.read_bytes())
    async with Cluster.in_memory(1, Shop, engine="raft", initial_state=file) as cluster:
        assert await cluster.within(60).call(Shop.orders_of, UUID(int=1)) == [1]
    file.write_bytes(gzip.compress(file.read_bytes()))
    with pytest.raises(ConfigurationError, match=r"line 1: invalid UTF-8.*uncompressed JSON Lines"):
        await first_app_hash(Cluster.in_memory(1, Shop, engine="raft", initial_state=file))


@pytest.mark.anyio
async def test_an_endless_line_is_not_read(monkeypatch):
    monkeypatch.setattr(files, "MIN_LINE_BYTES", 100)
    monkeypatch.setattr(files, "LINE_EXPANSION", 0)
    with pytest.raises(ConfigurationError, match="line 2: line too long"):
        await first_app_hash(cluster_from([HEADER, "x" * 200]))


@pytest.mark.anyio
async def test_only_an_application_without_genesis_arguments_takes_a_file(tmp_path):
    with pytest.raises(ConfigurationError, match="@genesis does not run"):
        await first_app_hash(cluster_from([HEADER, END], genesis_arguments={"currency": "USD"}))
    with pytest.raises(ConfigurationError, match="cannot read"):
        await first_app_hash(Cluster.in_memory(4, Shop, initial_state=tmp_path / "file"))
    with pytest.raises(ConfigurationError, match="not a regular file"):
        await first_app_hash(Cluster.in_memory(4, Shop, initial_state=tmp_path))


@pytest.mark.anyio
async def test_the_app_hash_depends_on_the_file_and_not_on_the_commits_or_the_engine(monkeypatch):
    lines = [HEADER, *(order(number * 7 % 300) for number in range(300)), END]
    nodes = [SigningKey.generate()]
    app_hash = await first_app_hash(cluster_from(lines, nodes=nodes))
    monkeypatch.setattr(files, "COMMIT_LINES", 11)
    assert await first_app_hash(cluster_from(lines, nodes=nodes, engine="pbft")) == app_hash
    assert await first_app_hash(cluster_from([*lines, ""], nodes=nodes)) != app_hash


@pytest.mark.anyio
async def test_the_file_is_the_whole_first_state():
    async with cluster_from([HEADER, order(2), order(1), TIMER, END]) as cluster:
        calls = cluster.within(60)
        assert await calls.call(Shop.totals) == (2, 0, "")
        assert await calls.call(Shop.plan, "eve") == 6
        await cluster.stop_node(0)
        await cluster.start_node(0)
        assert await calls.call(Shop.cancel, "ann", 5)
        assert await calls.call(Shop.orders_of, UUID(int=2)) == [2]


@pytest.mark.anyio
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("pbft")
async def test_nodes_agree_on_an_import_and_restart_without_its_file(engine):
    async with cluster_from([HEADER, *map(order, range(100)), END], nodes=4, engine=engine) as cluster:
        assert await cluster.nodes[1].within(60).call(Shop.totals) == (100, 0, "")
        await cluster.stop_node(1)
        await cluster.within(60).call(Shop.sell, UUID(int=100))
        await cluster.start_node(1)
        assert [await node.within(60).call(Shop.totals) for node in cluster.nodes] == 4 * [(101, 1, "")]


class Stocked(Shop):
    def __init__(self):
        self.sold = 5

    @command(retired=True)
    def restock(self) -> None: ...


@pytest.mark.anyio
async def test_values_from_init_are_not_added():
    async with cluster_from([HEADER, END], Stocked) as cluster:
        assert await cluster.within(60).call(Shop.totals) == (0, 0, "")


class Migrated(Shop, name="shop", version=2, previous=Shop):
    @migration
    def double(self) -> None:
        self.sold *= 2


@pytest.mark.anyio
async def test_an_import_does_not_skip_a_migration_silently():
    with pytest.raises(ConfigurationError, match=r"line 1: the file has version 1 of shop.*no @migration"):
        await first_app_hash(cluster_from([HEADER, END], Migrated))
    async with cluster_from([HEADER | {"application_version": 2}, SOLD | {"value": 3}, END], Migrated) as cluster:
        assert await cluster.within(60).call(Migrated.totals) == (0, 3, "")


class FailingDatabase(MemoryDatabase):
    """A database whose machine stops after a number of commits."""

    commits_left = math.inf

    def commit(self, blobs, removed=()):
        super().commit(blobs, removed)
        self.commits_left -= 1
        if self.commits_left <= 0:
            raise StorageError("on purpose")


class StateStorage(MemoryStorage):
    def __init__(self):
        super().__init__()
        self.state = FailingDatabase()

    def open_database(self, path):
        return self.state if path == DATABASE_FILE else super().open_database(path)

    async def start_from(self, file):
        """Start and stop a node, and return its app hash. The node has no peer, so it executes no block."""
        keys = [SigningKey(bytes([number]) * 32) for number in (1, 2)]
        config = ValidatorConfig(Genesis("shop", {key.public_key: 1 for key in keys}, engine="raft"), self, workers=0)
        with closing(MemoryNetwork().connect(keys[0].public_key)) as transport:
            async with Node(config, keys[0], Shop(), initial_state=file, transport=transport) as node:
                return node._state.committed.app_hash


@pytest.mark.anyio
@pytest.mark.parametrize("commits", [[1], [2], [5], [7, 1], [7, 2], [7, 4]], ids=str)
async def test_an_interrupted_import_starts_again_and_leaves_no_blobs_behind(tmp_path, monkeypatch, commits):
    monkeypatch.setattr(files, "COMMIT_LINES", 10)
    rows = ({"table": "entries", "key": str(number), "value": "x" * number * 1_000} for number in range(100))
    file = write_lines(tmp_path / "file", [HEADER, *rows, END])
    clean, interrupted = StateStorage(), StateStorage()
    for interrupted.state.commits_left in commits:
        with pytest.raises(StorageError, match="on purpose"):
            await interrupted.start_from(file)
    interrupted.state.commits_left = math.inf
    assert await interrupted.start_from(file) == await clean.start_from(file)
    assert interrupted.state.blobs == clean.state.blobs


@pytest.mark.anyio
async def test_rows_that_go_straight_into_the_tree_give_the_hash_that_transactions_give(tmp_path, monkeypatch):
    keys = [str(number * 37 % 300) for number in range(300)]
    rows = ({"table": "entries", "key": key, "value": "x" * int(key)} for key in keys)
    file = write_lines(tmp_path / "file", [HEADER, *rows, END])
    direct = await StateStorage().start_from(file)
    monkeypatch.setattr(RowImporter, "_simple_tables", property(lambda _: (), lambda *_: None), raising=False)
    assert await StateStorage().start_from(file) == direct


@pytest.mark.anyio
async def test_a_file_that_is_refused_at_its_end_leaves_no_rows_behind(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "COMMIT_LINES", 10)
    clean, used = StateStorage(), StateStorage()
    with pytest.raises(ConfigurationError, match="truncated"):
        await used.start_from(write_lines(tmp_path / "bad", [HEADER, *map(order, range(300))]))
    file = write_lines(tmp_path / "file", [HEADER, order(1), END])
    assert await used.start_from(file) == await clean.start_from(file)
    assert used.state.blobs == clean.state.blobs
