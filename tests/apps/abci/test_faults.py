"""Applications that crash, hang, restart or answer nonsense, and what operators do about them."""

import json
import sqlite3
import tempfile
from contextlib import suppress

import anyio
import httpx
import pytest

from bftkit import SigningKey, StorageError
from bftkit.apps.abci import Response, client
from bftkit.apps.abci.client import frame
from bftkit.chain import Evidence
from bftkit.chain.formats.block import vote_bytes
from bftkit.chain.storage.signers import STAGING_DIRECTORY
from bftkit.ops import Home
from bftkit.ops.restarting import restart
from tests.apps.abci.parts import Recorded, example, members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

OTHER = SigningKey(b"o" * 32).public_key
VERSIONS = pytest.mark.parametrize("version", ["0.34", "0.38"])


def updates(*powers, key=OTHER):
    listed = [{"pub_key": {"ed25519": key}, "power": power} for power in powers]
    return lambda _, fields: fields | {"validator_updates": listed}


def parameters(**groups):
    return lambda _, fields: fields | {"consensus_param_updates": groups}


async def send(node, transaction):
    with suppress(httpx.TransportError):  # the node may stop first
        await node.reply("broadcast_tx_async", tx=transaction)


NONSENSE = {
    "results": (lambda *_: {}, "0 results for the 1 transactions"),
    "exception": (lambda *_: Response(exception={"error": b"\xffboom"}), "FinalizeBlock has failed: .boom"),
    "other method": (lambda *_: Response(commit={}), r"unexpected response \(Commit\) during FinalizeBlock"),
    "garbage": (lambda *_: b"\x02\xff\xff", "malformed message"),
    "huge": (lambda *_: b"\xff" * 9, "exceeds"),
    "key type": (updates(1, key=b""), "a key must be an ed25519 key"),
    "short key": (updates(1, key=b"abc"), "updates of block 3 are invalid"),
    "negative": (updates(-1), "at least 0"),
    "twice": (updates(1, 2), "listed twice"),
    "stranger": (updates(0), "not in the set"),
    "overflow": (updates(2**62), r"at most 2\*\*60"),
    "no bytes": (parameters(block={"max_bytes": 0}), "max_bytes must be positive"),
}


@pytest.mark.parametrize("name", NONSENSE)
async def test_nonsense_stops_the_node_before_commit_and_loses_nothing(tmp_path, name):
    async with members(tmp_path) as [node]:
        await node.start()
        await node.commit(b"a=1")
        node.application.edits["finalize_block"], problem = NONSENSE[name]
        await send(node, b"b=2")
        assert (await node.failure()).startswith("ApplicationError")
        with pytest.raises(type(node.error), match=problem):
            raise node.error
        assert len(node.application.calls("commit")) == 2
        node.restart_application()
        await node.start()
        await node.validator.wait_for_height(4)
        assert (await node.rpc("tx_search", query="set.key='b'"))["total_count"] == "1"


@VERSIONS
@pytest.mark.parametrize("loses", ["nothing", "the commit", "everything"])
async def test_the_handshake_continues_wherever_the_application_is(tmp_path, version, loses):
    async with members(tmp_path, version=version) as [node]:
        raise_power = updates(5, key=node.home.key().public_key)
        closing = "end_block" if version == "0.34" else "finalize_block"

        def with_update():
            node.application.edits[closing] = lambda request, fields: (
                raise_power(request, fields) if request.height == 3 else fields
            )

        def crash(_, fields):
            node.application.crash()
            return b""

        with_update()
        await node.start()
        await node.commit(b"a=1")
        saved = (file := node.application.directory / "state.json").read_bytes()
        node.application.edits["commit"] = crash
        await send(node, b"b=2")
        assert "the application has closed the connection" in await node.failure()
        if loses == "the commit":
            file.write_bytes(saved)
        node.restart_application(empty=loses == "everything")
        with_update()
        await node.start()
        await node.validator.wait_for_height(4)
        first = {"nothing": 4, "the commit": 3, "everything": 1}[loses]
        assert [each.height for each in node.application.calls(closing)] == list(range(first, 5))
        assert node.validator.status().power == 5
        assert (await node.rpc("tx_search", query="tx.height>0"))["total_count"] == "2"


async def test_a_block_is_committed_although_its_results_are_too_long_for_the_database(tmp_path, monkeypatch):
    connect, long = sqlite3.connect, bytes(30_000)

    def with_short_rows(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, 25_000)
        return connection

    monkeypatch.setattr(sqlite3, "connect", with_short_rows)
    for module in ("store", "rpc.methods"):
        monkeypatch.setattr(f"bftkit.apps.abci.{module}.MAX_RESULT_BYTES", 10_000, raising=False)
    responses = {
        1: {"tx_results": [{"code": 7, "log": long}]},
        2: {"events": [{"type": long}]},
        3: {"tx_results": [{"log": long[:6_000]}], "events": [{"type": long[:6_000]}]},
    }
    async with members(tmp_path) as [node]:
        node.application.edits["finalize_block"] = lambda request, fields: fields | responses.get(request.height, {})
        node.application.edits["query"] = lambda *_: {"value": long}
        await node.start()
        assert [await node.commit(transaction) for transaction in (b"a=1", b"a=2")] == [1, 3]
        [result] = (await node.rpc("block_results", height=1))["txs_results"]
        assert (result["code"], result["log"][:24]) == (7, "the result is not stored")
        assert "could not find results" in (await node.reply("block_results", height=2))["error"]["data"]
        assert "use tx_search" in (await node.reply("block_results", height=3))["error"]["data"]
        assert len((await node.rpc("tx_search", query="tx.height=3"))["txs"][0]["tx_result"]["log"]) == 6_000
        assert "more than 10,000 bytes" in (await node.reply("abci_query"))["error"]["data"]


async def test_a_hanging_application_pauses_its_node(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(client, "REPORT_INTERVAL_S", 0.1)
    async with members(tmp_path) as [node]:
        released = anyio.Event()

        async def hang(_, fields):
            await released.wait()
            return fields

        node.application.edits |= {"finalize_block": hang, "query": hang}
        await node.start()
        await send(node, b"a=1")
        await until(lambda: "s during FinalizeBlock" in caplog.text)
        assert (await node.rpc("status"))["bftkit"]["waiting_for"] == "the application's commit"
        with monkeypatch.context() as patch:
            patch.setattr("bftkit.apps.abci.rpc.methods.TIMEOUT_S", 0.05)
            for _ in range(2):
                assert "timed out" in (await node.reply("abci_query", data="62"))["error"]["data"]
        released.set()
        await node.validator.wait_for_height(2)
        assert (await node.rpc("abci_query", data="61"))["response"]["value"] == "MQ=="


async def test_an_exception_for_a_transaction_or_a_query_stops_nothing(tmp_path):
    async with members(tmp_path) as [node]:
        node.application.edits = dict.fromkeys(("check_tx", "query"), lambda *_: Response(exception={"error": b"boom"}))
        await node.start()
        assert "CheckTx has failed: boom" in (await node.reply("broadcast_tx_sync", tx=b"a=1"))["error"]["data"]
        assert "Query has failed: boom" in (await node.reply("abci_query"))["error"]["data"]
        node.application.edits = {}
        await node.commit(b"a=1")


async def test_an_unrequested_response_and_another_version_are_named(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        node.application._writers[1].write(frame(Response(flush={}), "0.38"))
        assert "unexpected response (Flush)" in await node.failure()
        node.application.edits["info"] = lambda *_: node.application.crash() or b""
        await node.start()
        assert "during Info; does it speak ABCI 0.38" in await node.failure()


async def test_an_exception_is_shown_even_if_the_application_then_leaves(tmp_path):
    async with members(tmp_path) as [node]:

        def leave(*_):
            node.application._writers[2].close()
            return b""

        await node.start()
        node.application.edits = {"check_tx": lambda *_: Response(exception={"error": b"boom"}), "flush": leave}
        await send(node, b"a=1")
        assert "closed the connection after CheckTx has failed: boom" in await node.failure()


async def test_an_oversized_proposal_costs_a_node_only_that_block(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = lambda *_: {"txs": [bytes(8 << 20)]}
        await node.start()
        await send(node, b"a=1")
        await until(lambda: "PrepareProposal has returned more than" in caplog.text)
        del node.application.edits["prepare_proposal"]
        await node.commit(b"b=2")


async def test_nonsense_about_its_own_proposal_costs_a_node_only_that_block(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        node.application.edits["process_proposal"] = lambda *_: {}
        await node.start()
        await send(node, b"a=1")
        await until(lambda: "unknown status 0" in caplog.text)
        del node.application.edits["process_proposal"]
        await node.commit(b"b=2")


async def test_a_key_that_anyone_could_use_gets_no_power_and_stops_nothing(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        await node.start()
        for power in (100, 0):
            node.application.edits["finalize_block"] = updates(power, key=bytes(32))
            await node.commit(b"a=%d" % power)
        assert (await node.rpc("validators"))["total"] == "1"
        assert "anyone can forge its signatures" in caplog.text


async def test_a_node_that_has_diverged_from_the_others_stops_and_is_rolled_back(tmp_path):
    async with members(tmp_path, 4) as (odd, *others):
        file, saved = odd.application.directory / "state.json", {}

        def diverge(request, fields):
            """Corrupt the block's own state. A change from outside is lost if a block is waiting for its `Commit`."""
            if b"a=2" in request.txs:
                saved[request.height - 1] = file.read_bytes()
                odd.application.pending["values"]["00"] = "00"
            return fields | {"app_hash": example.app_hash(odd.application.pending)}

        odd.application.edits["finalize_block"] = diverge
        for node in (odd, *others):
            await node.start()
        await others[0].commit(b"a=1")
        identifiers = {(await node.rpc("status"))["node_info"]["id"] for node in others}
        while {peer["node_info"]["id"] for peer in (await odd.rpc("net_info"))["peers"]} != identifiers:
            await anyio.sleep(0.05)
        height = await others[0].commit(b"a=2")
        assert (await odd.failure()).startswith("StateDiverged")
        assert f"repeat block {height}: remove the cause, run `bftkit abci rollback`" in odd.error.__notes__[0]
        assert odd.home.roll_back().height == height - 1
        file.write_bytes(saved[height - 1])
        odd.restart_application()
        await odd.start()
        await odd.commit(b"a=3")


@VERSIONS
async def test_a_block_gets_another_outcome_only_after_a_rollback(tmp_path, version):
    async with members(tmp_path, version=version) as [node]:
        method, honest = (
            "deliver_tx" if version == "0.34" else "finalize_block",
            node.application.directory / "state.json",
        )
        await node.start()
        await node.commit(b"a=1")
        saved = honest.read_bytes()
        with pytest.raises(StorageError, match="a node is running in it"):
            node.home.roll_back()
        await node.stop()
        node.application.edits[method] = lambda *_: {"code": 7} if version == "0.34" else {"tx_results": [{"code": 7}]}
        await node.start(halt_height=3)
        assert (await node.rpc("broadcast_tx_commit", tx=b"b=2"))["height"] == "3"
        # The new app hash needs a further block, which the halt height keeps this node from proposing.
        await until(lambda: node.validator.status().verdict.condition == "at-halt-height")
        await node.rpc("health")
        await node.stop()
        assert (node.validator.status().height, len(node.application.calls("commit"))) == (3, 3)
        honest.write_bytes(saved)
        node.restart_application()
        await node.start()
        assert "block 3 was executed again, and has changed in" in await node.failure()
        assert not node.application.calls("commit")
        assert node.home.roll_back().height == 2
        await node.start()
        await node.validator.wait_for_height(4)
        assert (await node.rpc("block_results", height=3))["txs_results"][0]["code"] == 0


async def test_a_rollback_of_the_node_alone_loses_nothing(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        await node.start()
        await node.commit(b"a=1")
        await node.stop()
        assert [node.home.roll_back().height for _ in range(2)] == [1, 0]
        with pytest.raises(StorageError, match="no block to roll back"):
            node.home.roll_back()
        await node.start(halt_height=1)
        assert "the halt height 1 has passed" in await node.failure()
        await node.start()
        assert await node.commit(b"a=2") == 3
        assert "the application is still at 2" in caplog.text


@VERSIONS
async def test_a_reset_needs_a_reset_of_the_application(tmp_path, version):
    async with members(tmp_path, version=version) as [node]:
        directory = tempfile.TemporaryDirectory()  # the path of a Unix socket must be short
        node.edit_config(node.home.settings().address, f"unix://{directory.name}/abci.sock")
        with directory:
            await node.start()
            await node.commit(b"a=1")
            await node.stop()
            node.application.state["values"] = {}
            await node.start()
            assert "StateDiverged: the application has the app hash" in await node.failure()
            node.edit_genesis(chain_id="other")
            await node.start()
            assert "belongs to another genesis.json" in await node.failure()
            node.home.reset()
            await node.start()
            assert "the application is at height 2, but this node has no data" in await node.failure()
            node.restart_application(empty=True)
            await node.start()
            assert await node.commit(b"a=1") == 1


async def test_no_file_is_created_after_a_failed_restore(tmp_path):
    async with members(tmp_path) as [node]:
        (mark := node.home.data_dir / STAGING_DIRECTORY).mkdir(parents=True)  # the node cannot import this name
        await node.start()
        assert "repeat `bftkit backup restore`" in await node.failure()
        assert list(node.home.data_dir.iterdir()) == [mark]


async def test_signatures_cover_all_that_the_application_starts_from(tmp_path):
    async with members(tmp_path) as [node]:
        node.edit_genesis(app_state={"coins": 1})
        written, hashes = json.dumps(json.loads(node.home.document_file.read_text()), indent=4), []
        for changes in (
            {},
            {"app_state": {"coins": 1}},
            {"app_state": {"coins": 2}},
            {"app_hash": "00"},
            {"consensus_params": {"block": {"max_bytes": "99", "max_gas": "-1"}}},
        ):
            node.home.document_file.write_text(written)
            if changes:
                node.edit_genesis(**changes)
            node.home.reset()
            node.application = Recorded(tmp_path / f"application{len(hashes)}")
            await node.start()
            await node.stop()
            hashes.append(node.validator.config.genesis.hash)
        assert hashes[0] == hashes[1] and len(set(hashes)) == 4


async def test_a_genesis_with_other_validators_than_the_application_names_is_refused(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        await node.stop()
        chosen = [{"pub_key": {"ed25519": node.home.key().public_key}, "power": 3}]
        node.application.edits["init_chain"] = lambda _, fields: fields | {"validators": chosen}
        await node.start()
        assert "InitChain yields other validators than genesis.toml has" in await node.failure()


async def test_a_cancelled_check_ends_before_the_next_block_is_executed(tmp_path):
    async with members(tmp_path, empty_blocks=True) as [node]:
        release = anyio.Event()

        async def slowly(request, fields):
            await release.wait()
            return fields

        await node.start()
        node.application.edits["check_tx"] = slowly
        await node.reply("broadcast_tx_sync", tx=b"a=1")
        executed = len(node.application.calls("finalize_block"))
        await until(lambda: node.validator.status().waiting_for == "the application's commit")
        await anyio.sleep(0.05)
        assert len(node.application.calls("finalize_block")) == executed
        release.set()
        await node.validator.wait_for_height(executed + 1)


@pytest.mark.slow
async def test_a_restarted_chain_continues_without_a_lost_validator_and_serves_snapshots(tmp_path):
    async with members(tmp_path, 2) as (node, lost):
        for each in (node, lost):
            await each.start()
        height, key = await node.commit(b"a=1"), lost.home.key().public_key
        for each in (node, lost):
            await each.stop()
        genesis = restart([Home(node.home.path)], without=[key]).genesis
        # The application still counts the lost validator, and may update it.
        node.application.edits["finalize_block"] = updates(0, key=key)
        await node.start()
        for number in range(5):
            await node.commit(b"b=%d" % number)
        assert len(node.application.calls("finalize_block")[-1].decided_last_commit.votes) == 1
        assert (await node.rpc("validators", height=height + 2))["total"] == "1"
        assert (await node.rpc("genesis"))["genesis"]["initial_height"] == "1"

        lost.home.genesis_file.write_bytes(node.home.genesis_file.read_bytes())
        lost.restart_application(empty=True)
        await lost.start()
        assert "the chain was restarted after height" in await lost.failure()
        block, _ = await node.validator.block(genesis.initial_height)
        Home(lost.home.path).edit(state_sync={"trusted_height": block.height, "trusted_hash": block.hash.hex()})
        Home(node.home.path).edit(allowed_peers=[key.hex()])
        await lost.start()
        await lost.validator.wait_for_height(node.validator.status().height)
        assert lost.application.state["values"] == node.application.state["values"]

        # Only the first node has the headers from before the restart, so an offence there must not reach either.
        signer = node.home.key()
        for at in (height, genesis.initial_height):
            signed = [(each, signer.sign(vote_bytes(genesis.hash, at, each))) for each in (bytes(32), b"1" * 32)]
            node.validator._machine.evidence.add(Evidence(signer.public_key, at, *signed))
            await lost.validator.wait_for_height(await node.commit(b"c=%d" % at))
        blocks = [each.application.calls("finalize_block") for each in (node, lost)]
        reported = [[one.height for block in listed for one in block.misbehavior] for listed in blocks]
        assert reported == [[genesis.initial_height]] * 2
