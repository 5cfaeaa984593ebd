"""A node returns the space of pruned results, and starts from a copy of another node's data."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from bftkit.apps.abci.store import RESULTS_FILE, Database
from bftkit.errors import UnsupportedFormat
from tests.apps.abci.parts import members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_pruned_results_free_their_space_on_an_idle_chain_and_after_a_restart(tmp_path, monkeypatch):
    def used() -> int:
        return sum(path.stat().st_size for path in node.home.data_dir.glob("results.db*"))

    monkeypatch.setattr("bftkit.apps.abci.store.EVIDENCE_MAX_AGE", 2)
    monkeypatch.setattr("bftkit.apps.abci.node.PRUNING_POLL_S", 3_600)
    async with members(tmp_path) as [node]:
        result = {"tx_results": [{"log": bytes(700_000)}]}
        node.application.edits["finalize_block"] = lambda request, fields: fields | (result if request.txs else {})
        await node.start()
        for number in range(10):
            await node.commit(b"a=%d" % number)
        node.application.edits = {"commit": lambda *_: {"retain_height": node.application.state["height"]}}
        await node.commit(b"b=")
        await node.stop()
        assert used() > 5_000_000
        await node.start()
        await until(lambda: used() < 1_500_000)


async def test_a_block_is_stored_with_few_statements(tmp_path, monkeypatch):
    append, counts = Database.append, {}

    def counted(self, state, header, execution, retain_height):
        statements = []
        self._connection.set_trace_callback(statements.append)
        append(self, state, header, execution, retain_height)
        self._connection.set_trace_callback(None)
        counts[len(execution.transactions)] = len(statements)

    monkeypatch.setattr(Database, "append", counted)
    listed = [b"a=%03d" % number for number in range(151)]  # the example accepts only sorted transactions
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = lambda request, _: {"txs": listed if request.txs else []}
        await node.start()
        height = await node.commit(listed[0])
        assert len((await node.rpc("block_results", height=height))["txs_results"]) == len(listed)
        await until(lambda: 0 in counts)
    assert counts[0] == 6  # with BEGIN and COMMIT
    assert counts[len(listed)] < 30


async def test_a_node_with_another_key_continues_from_a_copy(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        height = await node.commit(b"a=1")
        block = await node.rpc("block", height=height)
        await node.stop()
        for _ in ("with the log", "without it"):
            node.home.key_file.unlink()
            node.home.create_key()
            await node.start()
            assert node.error is None
            assert await node.rpc("block", height=height) == block
            await node.stop()
            shutil.rmtree(next(node.home.data_dir.glob("*/log")))


def test_the_database_gets_a_format_number_and_a_later_one_is_refused(tmp_path):
    def execute(statement: str) -> list:
        with closing(sqlite3.connect(tmp_path / RESULTS_FILE)) as connection:
            return connection.execute(statement).fetchall()

    with closing(Database(tmp_path)) as store:
        store.set_height(7)
    execute("PRAGMA user_version = 0")  # as release 0.5.0 has left it
    with closing(Database(tmp_path)) as store:
        assert store.height() == 7
    assert execute("PRAGMA user_version") == [(1,)]
    execute("PRAGMA user_version = 2")
    written = (tmp_path / RESULTS_FILE).read_bytes()
    with pytest.raises(UnsupportedFormat, match="has format 2"):
        Database(tmp_path)
    assert (tmp_path / RESULTS_FILE).read_bytes() == written
