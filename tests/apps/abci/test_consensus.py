"""What an application learns about consensus, and what it can change."""

import io
import json
from base64 import b64decode, b64encode
from contextlib import closing
from itertools import pairwise

import anyio
import msgspec
import pytest
from msgspec.structs import replace

from bftkit import ApplicationError, SigningKey
from bftkit.apps.abci import messages, state
from bftkit.apps.abci.application import AbciApplication
from bftkit.apps.abci.snapshots import Importer, Manifest, is_certified
from bftkit.apps.abci.state import address_of
from bftkit.apps.abci.store import Database
from bftkit.chain import Evidence, ValidatorSet
from bftkit.chain.formats.block import vote_bytes
from tests.apps.abci.call_order import violations
from tests.apps.abci.parts import RESERVED_BYTES, example, members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

OTHER = SigningKey(b"o" * 32).public_key
VERSIONS = pytest.mark.parametrize("version", ["0.34", "0.38"])


def closing_method(version):
    return "end_block" if version == "0.34" else "finalize_block"


async def test_a_proposal_is_reordered_and_a_cheaters_is_refused(tmp_path):
    async with members(tmp_path, 4) as nodes:
        (cheater, honest, *_), sent = nodes, 0
        cheater.application.unsorted = True
        # The cheater adds two transactions, so its proposal is out of order whenever it has a turn.
        cheater.application.edits["prepare_proposal"] = lambda _, fields: {"txs": [b"z=", *fields["txs"], b"0="]}
        for node in nodes:
            await node.start()

        def was_reordered():
            return any(
                list(each.txs) != sorted(each.txs)
                for node in nodes[1:]
                for each in node.application.calls("prepare_proposal")
            )

        def was_refused():
            return any(b"z=" in each.txs for each in honest.application.calls("process_proposal"))

        while not (was_reordered() and was_refused()):
            batch = [
                {"id": key, "method": "broadcast_tx_async", "params": [b64encode(f"{key}={sent}".encode()).decode()]}
                for key in "dcb"
            ]
            await honest._http.post(honest.url, json=batch)
            await honest.commit(b"a=%d" % (sent := sent + 1))
        blocks = [list(each.txs) for each in honest.application.calls("finalize_block")]
        assert all(txs == sorted(txs) and b"z=" not in txs for txs in blocks)
        assert sum(map(len, blocks)) == 4 * sent


async def test_an_absent_validator_is_jailed_two_blocks_after_the_update(tmp_path):
    async with members(tmp_path, 4, empty_blocks=True) as (absent, *others):
        for node in others:
            node.application.counts_absences = True
            await node.start()
        node, address = others[0], address_of(absent.home.key().public_key)
        jailed_at = 1 + example.MAX_ABSENCES
        await node.validator.wait_for_height(jailed_at + 3)
        [update] = (await node.rpc("block_results", height=jailed_at))["validator_updates"]
        assert b64decode(update["pub_key"]["Sum"]["value"]["ed25519"]) == absent.home.key().public_key
        totals = [(await node.rpc("validators", height=jailed_at + later))["total"] for later in (1, 2)]
        assert totals == ["4", "3"]
        blocks = node.application.calls("finalize_block")
        assert not blocks[0].decided_last_commit.votes
        for block in blocks[1 : jailed_at + 2]:
            flags = {vote.validator.address: vote.block_id_flag for vote in block.decided_last_commit.votes}
            assert list(flags) == sorted(flags)
            assert flags == dict.fromkeys(flags, messages.COMMIT) | {address: messages.ABSENT}
        assert len(blocks[jailed_at + 2].decided_last_commit.votes) == 3


@VERSIONS
async def test_evidence_has_the_time_and_the_power_of_its_own_height(tmp_path, version):
    async with members(tmp_path, version=version) as [node]:
        key, edits = node.home.key(), node.application.edits
        raised = [{"pub_key": {"ed25519": key.public_key}, "power": 77}]
        edits[closing_method(version)] = lambda request, fields: (
            fields | {"validator_updates": raised * (request.height == 1)}
        )
        await node.start()
        await node.commit(b"a=1"), await node.commit(b"a=2")
        genesis_hash = node.validator.config.genesis.hash
        signed = [(digest, key.sign(vote_bytes(genesis_hash, 2, digest))) for digest in (bytes(32), b"1" * 32)]
        node.validator._machine.evidence.add(Evidence(key.public_key, 2, *signed))
        await node.commit(b"a=3")
        blocks = node.application.calls("begin_block" if version == "0.34" else "finalize_block")
        [offence] = [
            each
            for block in blocks
            for each in getattr(block, "byzantine_validators" if version == "0.34" else "misbehavior")
        ]
        assert (offence.type, offence.height, offence.validator.power, offence.total_voting_power) == (1, 2, 10, 10)
        assert offence.validator.address == address_of(key.public_key)
        assert offence.time == getattr(blocks[1], "header", blocks[1]).time
        assert node.validator.status().power == 77
        shown = [(await node.rpc("block", height=height))["block"]["evidence"]["evidence"] for height in (5, 6)]
        [[value]] = [[each["value"] for each in listed] for listed in shown if listed]
        assert (value["ValidatorPower"], value["vote_a"]["block_id"]["hash"]) == ("10", "0" * 64)
        if version == "0.34":
            assert [vote.signed_last_block for vote in blocks[1].last_commit_info.votes] == [True]
            assert blocks[1].header.last_block_id.hash == blocks[0].hash


@VERSIONS
async def test_parameters_limit_the_bytes_and_the_gas_of_a_block(tmp_path, version):
    async with members(tmp_path, version=version) as [node]:
        edits, released = node.application.edits, anyio.Event()
        updates = {"consensus_param_updates": {"block": {"max_bytes": RESERVED_BYTES + 20, "max_gas": 10}}}
        edits[closing_method(version)] = lambda _, fields: fields | updates
        edits["check_tx"] = lambda request, _: {"gas_wanted": int(request.tx.partition(b"=")[0])}
        await node.start()
        await node.commit(b"99=" + bytes(30))
        assert (await node.rpc("consensus_params"))["consensus_params"]["block"]["max_gas"] == "10"
        for transaction, reason in ((b"11=", "wants 11 gas"), (b"-1=", "wants -1 gas"), (b"1=" + bytes(17), "longer")):
            assert reason in (await node.reply("broadcast_tx_sync", tx=transaction))["error"]["data"]

        async def hold(_, fields):
            await released.wait()
            return fields

        edits["commit"] = hold
        await node.rpc("broadcast_tx_sync", tx=b"0=")
        await until(lambda: len(node.application.calls("commit")) == 3)
        for transaction in (b"6=a", b"6=b", b"1=" + bytes(12)):
            await node.rpc("broadcast_tx_async", tx=transaction)
        released.set()
        await node.commit(b"1=end")
        asked = [(each.height, each.time, *each.txs) for each in node.application.calls("prepare_proposal")]
        assert all(one != other for one, other in pairwise(asked))
        found = (await node.rpc("tx_search", query="tx.height>3"))["txs"]
        assert len({each["height"] for each in found}) == len(found) == 4
        assert [each.type for each in node.application.calls("check_tx") if each.tx == b"6=b"][:2] == [0, 1]


async def test_empty_transactions_count_towards_the_size_of_a_block(tmp_path):
    async with members(tmp_path, version="0.34") as [node]:
        node.edit_genesis(consensus_params={"block": {"max_bytes": str(RESERVED_BYTES + 20), "max_gas": "-1"}})
        await node.start()
        block, _ = await node.validator.block(await node.commit(b"a=1"))
        for count, is_valid in ((10, True), (11, False)):
            payload = messages.Transactions(txs=[b""] * count).SerializeToString()
            assert await node.validator._application.validate(replace(block, payload=payload), ()) is is_valid


async def test_a_proposal_with_too_many_transactions_is_shortened(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.application.MAX_BLOCK_TRANSACTIONS", 2)
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = lambda request, _: {
            "txs": [*request.txs, b"y=", b"z="] if request.txs else []
        }
        await node.start()
        await node.commit(b"a=1")
        assert node.application.calls("finalize_block")[0].txs == [b"a=1", b"y="]


async def test_an_application_that_refuses_a_shortened_proposal_may_shorten_it_itself(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.application.MAX_BLOCK_TRANSACTIONS", 4)
    async with members(tmp_path, empty_blocks=True) as [node]:
        node.application.edits = {  # each transaction takes 4 bytes
            "prepare_proposal": lambda request, _: {"txs": [b"y="] * min(9, request.max_tx_bytes // 4 - 1) + [b"z="]},
            "process_proposal": lambda request, _: {"status": 1 if request.txs[-1] == b"z=" else 2},
        }
        await node.start()
        await node.validator.wait_for_height(1)
        assert node.application.calls("finalize_block")[0].txs == [b"y=", b"y=", b"y=", b"z="]


@pytest.mark.slow
async def test_the_response_for_a_cancelled_proposal_is_read_and_dropped(tmp_path, monkeypatch):
    propose, cancelled = AbciApplication.propose, anyio.Event()

    async def watched(*arguments):
        try:
            return await propose(*arguments)
        except anyio.get_cancelled_exc_class():
            cancelled.set()
            raise

    async def answer_late(_, fields):
        if cancelled.is_set():
            return fields
        await cancelled.wait()
        return {"txs": [b"late="]}

    monkeypatch.setattr(AbciApplication, "propose", watched)
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = answer_late
        await node.start()
        await node.commit(b"a=1")
        assert [tx for block in node.application.calls("finalize_block") for tx in block.txs] == [b"a=1"]


async def test_each_validator_proposes_its_share_of_the_blocks(tmp_path):
    async with members(tmp_path, 2, empty_blocks=True) as nodes:
        listed = json.loads(nodes[0].home.document_file.read_text())["validators"]
        for node in nodes:
            node.edit_genesis(validators=[listed[0] | {"power": "30"}, listed[1]])
            node.edit_config("leader_timeout_ms = 400", "leader_timeout_ms = 4000")
            await node.start()
        await nodes[0].validator.wait_for_height(12)
        proposers = [each.proposer_address.hex().upper() for each in nodes[0].application.calls("finalize_block")]
        assert proposers[4:12].count(listed[0]["address"]) == 6


async def test_a_recheck_drops_a_transaction(tmp_path):
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = lambda request, _: {
            "txs": [tx for tx in request.txs if tx != b"late="]
        }
        node.application.edits["check_tx"] = lambda request, _: {"code": request.type, "log": b"stale"}
        await node.start()
        await node.rpc("broadcast_tx_sync", tx=b"late=")
        assert await node.rpc("unconfirmed_txs") == {
            "n_txs": "1",
            "total": "1",
            "total_bytes": "5",
            "txs": ["bGF0ZT0="],
        }
        await node.commit(b"a=1")
        assert (await node.rpc("num_unconfirmed_txs"))["total"] == "0"


async def test_the_application_chooses_the_first_validators_and_gets_the_genesis_as_written(tmp_path):
    async with members(tmp_path) as [node]:
        node.edit_genesis(validators=None, initial_height="500", genesis_time="2020-01-02T03:04:05.000000006+01:00")
        written = node.home.document_file.read_text()
        node.home.document_file.write_text(written[:-1] + ', "app_state": {"n":  1.50}}')
        chosen = [{"pub_key": {"ed25519": node.home.key().public_key}, "power": 3}]
        node.application.edits["init_chain"] = lambda _, fields: fields | {"validators": chosen}
        await node.start()
        assert await node.commit(b"a=1") == 500
        [request] = node.application.calls("init_chain")
        assert (request.app_state_bytes, request.initial_height) == (b'{"n":  1.50}', 500)
        assert (request.time.seconds, request.time.nanos) == (1_577_930_645, 6)
        assert (await node.rpc("genesis"))["genesis"]["validators"][0]["power"] == "3"
        await node.stop()
        await node.start()
        assert await node.commit(b"a=2") == 502
        assert len(node.application.calls("init_chain")) == 1


async def test_old_blocks_and_their_results_are_pruned(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.store.EVIDENCE_MAX_AGE", 2)
    async with members(tmp_path) as [node]:
        node.application.edits["commit"] = lambda _, fields: {"retain_height": node.application.state["height"] - 1}
        await node.start()
        for number in range(6):
            await node.commit(b"a=%d" % number)
        # The chain has twelve blocks. The answer to each Commit takes effect with the next block.
        assert "lowest height is 10" in (await node.reply("block", height=9))["error"]["data"]
        assert (await node.rpc("status"))["sync_info"]["earliest_block_height"] == "10"
        assert [each["height"] for each in (await node.rpc("tx_search", query="set.key='a'"))["txs"]] == [
            "7",
            "9",
            "11",
        ]


async def prepare_state_sync(old, new):
    """Let `old` run the chain alone until it has a snapshot at height 10, and let `new` trust block 3."""
    genesis = json.loads(old.home.document_file.read_text())
    own = [each for each in genesis["validators"] if b64decode(each["pub_key"]["value"]) == old.home.key().public_key]
    old.edit_genesis(validators=own), new.edit_genesis(validators=own)
    await old.start()
    new.home.genesis_file.write_bytes(old.home.genesis_file.read_bytes())
    for number in range(6):
        await old.commit(b"%d=" % number + bytes(20_000))
    block = await old.rpc("block", height=3)
    height, digest = block["block"]["header"]["height"], block["block_id"]["hash"]
    table = f'[state_sync]\ntrusted_height = {height}\ntrusted_hash = "{digest}"'
    new.edit_config("[application]", f"{table}\ntrust_period_s = 3600\nmax_bytes = 9999999\n[application]")


@pytest.mark.quick("0.38")
@VERSIONS
async def test_a_new_node_starts_from_a_snapshot(tmp_path, version, monkeypatch):
    monkeypatch.setattr("bftkit.chain.protocol.sync.state_sync.RETRY_TIMEOUTS", 4)
    async with members(tmp_path, 2, version) as (old, new):
        await prepare_state_sync(old, new)
        # The first attempt is aborted, and a chunk of the second is asked for again.
        offers, chunks = iter([{"result": 2}]), iter([{"result": messages.RETRY_CHUNK}])
        new.application.edits["offer_snapshot"] = lambda _, fields: next(offers, fields)
        new.application.edits["apply_snapshot_chunk"] = lambda _, fields: (
            ((retry := next(chunks, None)) and new.application.chunks.pop() and retry) or fields
        )
        await new.start()
        await new.validator.wait_for_height(12)
        _, offer = new.application.calls("offer_snapshot")
        assert [each.index for each in new.application.calls("apply_snapshot_chunk")] == [0, 0, 1, 2, 3]
        assert (offer.snapshot.height, offer.snapshot.chunks) == (10, 4)
        assert offer.app_hash.hex().upper() == (await old.rpc("block", height=11))["block"]["header"]["app_hash"]
        assert not new.application.calls("init_chain")
        assert version == "0.34" or violations(new.application.log) == []
        sender = (await old.rpc("status"))["node_info"]["id"].encode()
        assert {each.sender for each in new.application.calls("apply_snapshot_chunk")} == {sender}
        opening = "finalize_block" if version == "0.38" else "begin_block"
        assert new.application.calls(opening)[0] == old.application.calls(opening)[10]
        assert await new.rpc("block", height=11) == await old.rpc("block", height=11)
        await new.stop()
        new.restart_application()
        await new.start()
        await new.commit(b"new=1")
        while (await new.rpc("status"))["sync_info"]["catching_up"] is not False:
            await anyio.sleep(0.01)
        assert new.application.state["values"] == old.application.state["values"]


@pytest.mark.slow
async def test_no_query_is_answered_after_a_crash_at_the_end_of_state_sync(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.chain.protocol.sync.state_sync.RETRY_TIMEOUTS", 4)
    restore, restored = Importer.restore, []

    async def restore_and_hang(*arguments):
        restored.append(await restore(*arguments))
        await anyio.sleep_forever()

    async with members(tmp_path, 2) as (old, new):
        await prepare_state_sync(old, new)
        with monkeypatch.context() as patch:
            patch.setattr(Importer, "restore", restore_and_hang)
            patch.setattr("bftkit.chain.runtime.caller.STOP_TIMEOUT_S", 0.01)
            await new.start()
            await until(lambda: restored)
            await new.stop()
        await old.stop()
        # The results have the snapshot, but the validator has not, and gives the application whatever peers offer next.
        await new.start()
        new.application.state["values"] = {b"forged".hex(): "01"}
        for method in ("abci_query", "abci_info"):
            assert "restoring a snapshot" in str(await new.reply(method, data=b"forged".hex()))
        await new.stop()
        await new.start()
        assert new.error is None, "an unverified state does not prevent a start"
        await old.start()
        await new.validator.wait_for_height(12)
        assert new.application.state["values"] == old.application.state["values"]


async def test_the_application_gets_only_well_formed_parts_of_a_hostile_snapshot(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        await node.commit(b"a=1")
        block, certificate = await node.validator.block(2)
        with closing(Database(node.home.data_dir)) as store:
            proven = store.state(1), store.history(1, 1), block.header
        empty, offered = (messages.Snapshot(height=1, chunks=count).SerializeToString() for count in (0, 1))
        chunks_as_bytes = b"\x1a\x01x"
        for snapshot in (empty, offered + chunks_as_bytes):
            manifest = msgspec.msgpack.encode(Manifest(snapshot, *proven))
            file = io.BytesIO(len(manifest).to_bytes(4) + manifest + bytes(4))
            with pytest.raises(ApplicationError):
                await node.calls._importer.restore(certificate.result, file)
        assert [each.snapshot.SerializeToString() for each in node.application.calls("offer_snapshot")] == [offered]
        assert not node.application.calls("apply_snapshot_chunk")


async def test_a_certified_result_proves_every_part_of_a_manifest(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        await node.commit(b"a=1"), await node.commit(b"a=2")
        block, certificate = await node.validator.block(4)
    with closing(Database(node.home.data_dir)) as store:
        true = Manifest(b"", store.state(3), history := store.history(1, 3), block.header)
    assert is_certified(true, certificate.result, 1)
    others = ValidatorSet.of({OTHER: 1})
    lies = {"height": 2, "app_hash": b"x", "results_hash": b"x", "parameters": state.Parameters(max_gas=1)}
    lies |= {"results_height": 2, "app_version": 1, "named": ((OTHER, 1),), "lacks_validators": True}
    lies |= dict.fromkeys(("last_validators", "validators", "next_validators"), others)
    assert set(lies) == set(true.state.__struct_fields__) - {"other_parameters"}  # which a restore leaves out
    forged = [replace(true, state=replace(true.state, **{name: value})) for name, value in lies.items()]
    for first in ([], [(history[0][0], others)], [(replace(history[0][0], time_ms=1), history[0][1])]):
        forged.append(replace(true, history=first + history[1:]))
    last = replace(history[-1][0], time_ms=1)
    linked = {
        "history": [*history[:-1], (last, history[-1][1])],
        "following": replace(block.header, parent_hash=last.hash),
    }
    forged.append(replace(true, **linked))
    assert not any(is_certified(each, certificate.result, 1) for each in forged)
