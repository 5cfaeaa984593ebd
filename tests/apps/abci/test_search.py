"""Searches and proofs. The results for 0.38 were observed on CometBFT 0.38.17."""

import json
from base64 import b64decode
from hashlib import sha256

import anyio
import pytest
from websockets.asyncio.client import connect

from bftkit.apps.abci.rpc.query import Condition, Query
from bftkit.apps.abci.store import Database
from tests.apps.abci.parts import members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def event(kind: bytes, **attributes: bytes) -> dict:
    listed = [{"key": key.encode(), "value": value, "index": True} for key, value in attributes.items()]
    return {"type": kind, "attributes": listed}


def root_of(leaf: bytes, index: int, total: int, aunts: list[bytes]) -> bytes:
    """Follow a proof as RFC 6962 defines the tree: the left subtree has the largest power of two below the total."""
    if total == 1:
        assert not aunts
        return leaf
    left = 1 << (total - 1).bit_length() - 1
    if index < left:
        return sha256(b"\x01" + root_of(leaf, index, left, aunts[:-1]) + aunts[-1]).digest()
    return sha256(b"\x01" + aunts[-1] + root_of(leaf, index - left, total - left, aunts[:-1])).digest()


async def test_every_proof_leads_to_the_data_hash(tmp_path):
    async with members(tmp_path) as [node]:
        node.application.edits["prepare_proposal"] = lambda request, _: {
            "txs": [each + b"0" * number for each in request.txs for number in range(7)]
        }
        await node.start()
        await node.commit(b"a=1"), await node.commit(b"b=1")
        found = (await node.rpc("tx_search", query="tx.height>0", prove=True))["txs"]
        assert len(found) == 14
        for each in found:
            assert await node.rpc("tx", hash=bytes.fromhex(each["hash"]), prove=True) == each
            proof, header = each["proof"]["proof"], (await node.rpc("header", height=each["height"]))["header"]
            leaf = sha256(b"\x00" + sha256(b64decode(each["proof"]["data"])).digest()).digest()
            assert (b64decode(proof["leaf_hash"]), each["proof"]["data"]) == (leaf, each["tx"])
            root = root_of(leaf, int(proof["index"]), int(proof["total"]), list(map(b64decode, proof["aunts"])))
            assert root.hex().upper() == each["proof"]["root_hash"] == header["data_hash"]
        assert "proof" not in await node.rpc("tx", hash=sha256(b"a=1").digest())


@pytest.mark.parametrize("version", ["0.34", "0.38"])
@pytest.mark.parametrize("few_heights", [0, 1_000])
async def test_the_operators_of_a_search(tmp_path, monkeypatch, version, few_heights):
    def result(transaction: bytes) -> dict:
        key, value = transaction.split(b"=")
        return {"events": [event(b"set", key=key, value=value), event(b"other", key=key)]}

    async def found(query: str) -> str:
        return "".join(b64decode(each["tx"])[:1].decode() for each in (await node.rpc("tx_search", query=query))["txs"])

    monkeypatch.setattr("bftkit.apps.abci.store._FEW_HEIGHTS", few_heights)
    async with members(tmp_path, version=version) as [node]:
        if version == "0.34":
            node.application.edits["deliver_tx"] = lambda request, _: result(request.tx)
        else:
            node.application.edits["finalize_block"] = lambda request, fields: (
                fields | {"tx_results": list(map(result, request.txs))}
            )
        await node.start()
        for transaction in (b"a=1", b"b=25", b"c=100stake", b"d=-4", b"e=1.5", b"f=x" + b"y" * 9_999):
            await node.commit(transaction)
        for query, expected in {
            "set.value>1": "be",
            "set.value>=1 AND set.value<=25": "abe",
            "set.value<1": "d",
            "set.value=25": "b",
            "set.value=25.0": "",
            "set.value EXISTS": "abcdef",
            "set.value EXISTS AND tx.height>=1.5 AND tx.height<7": "bc",
            "set EXISTS": "",
            "set.value CONTAINS 'sta'": "c",
            "set.value CONTAINS 'xy'": "f",
            "set.value>DATE 2020-01-01": "",
            "tx.height='3'": "b",
            "tx.height EXISTS": "abcdef",
            f"tx.height<{'9' * 400}": "abcdef",
            f"tx.hash='{sha256(b'a=1').hexdigest()}' AND set.key='b'": "a",
            "set.key='b' AND set.value=25": "b",
            "set.key='b' AND other.key='b'": "b" if version == "0.34" else "",
            "match.events=1 AND set.key='b' AND other.key='b'": "",
        }.items():
            assert await found(query) == expected, query


@pytest.mark.parametrize(
    ("query", "matches"),
    [
        ("a.coins>99 AND a.coins=100.0", True),
        ("a.coins>100", False),
        ("a.coins CONTAINS 'stake' AND a.day EXISTS AND a EXISTS", True),
        ("a.none EXISTS", False),
        ("a.day>=DATE 2020-02-01 AND a.time<TIME 2020-02-01T01:00:01+01:00", True),
        ("a.time>DATE 2019-01-01", False),
    ],
)
def test_the_operators_of_a_subscription(query, matches):
    events = {"a.coins": ["none", "100stake"], "a.day": ["2020-02-01"], "a.time": ["2020-02-01T00:00:00Z"]}
    assert Query.parse(query).matches(events) == matches


async def test_a_search_begins_with_its_rarest_value(tmp_path, monkeypatch):
    def result(number: int) -> dict:
        return {"events": [event(b"send", amount=b"%d" % number, sender=b"%d" % number, module=b"bank")]}

    tested, holds = [], Condition.holds_in_index
    monkeypatch.setattr(Condition, "holds_in_index", lambda own, value: tested.append(value) or holds(own, value))
    async with members(tmp_path) as [node]:
        node.application.edits = {
            "prepare_proposal": lambda request, _: {"txs": list(request.txs) * 100},
            "finalize_block": lambda request, own: own | {"tx_results": list(map(result, range(len(request.txs))))},
        }
        await node.start()
        await node.commit(b"a=1")
        found = await node.rpc("tx_search", query="send.amount>5 AND send.module='bank' AND send.sender='7'")
    assert ([each["index"] for each in found["txs"]], tested) == ([7], [b"7"])


async def test_blocks_are_found_by_hash_and_by_their_events_until_they_are_pruned(tmp_path, monkeypatch):
    async def heights(query: str, **params) -> list[int]:
        found = await node.rpc("block_search", query=query, **params)
        return [int(each["block"]["header"]["height"]) for each in found["blocks"]]

    monkeypatch.setattr("bftkit.apps.abci.store.EVIDENCE_MAX_AGE", 0)
    async with members(tmp_path) as [node]:
        node.application.edits["finalize_block"] = lambda request, fields: (
            fields | {"events": [event(b"mint", amount=b"%d" % (10 * request.height))]}
        )
        await node.start()
        await node.commit(b"a=1"), await node.commit(b"b=1")
        assert await heights("block.height>0") == [4, 3, 2, 1]
        assert await heights("mint.amount>10 AND block.height<4", order_by="asc") == [2, 3]
        assert await heights("mint.amount EXISTS", per_page=3, page=2) == await heights("mint.amount=10") == [1]
        assert await heights("set.key='a'") == (await node.rpc("tx_search", query="mint.amount=10"))["txs"] == []
        block = await node.rpc("block", height=1)
        name, header = block["block_id"]["hash"], {"header": block["block"]["header"]}
        assert await node.rpc("block_by_hash", hash=bytes.fromhex(name)) == block
        assert await node.rpc("header_by_hash", hash=name) == await node.rpc("header", height=1) == header
        assert await node.rpc("header_by_hash", hash="00") == {"header": None}

        monkeypatch.setattr("bftkit.apps.abci.rpc.methods.MAX_PAGE_BYTES", 100)
        assert "lower per_page" in (await node.reply("block_search", query="block.height>0"))["error"]["data"]

        node.application.edits["commit"] = lambda *_: {"retain_height": node.application.state["height"]}
        await node.commit(b"c=1"), await node.commit(b"d=1")
        await until(lambda: node.validator.status().first_block > 1)
        assert await heights("mint.amount=10") == []
        assert (await node.rpc("block_by_hash", hash=bytes.fromhex(name)))["block"] is None
        await node.stop()
    store = Database(node.home.data_dir)
    assert store.block_height(bytes.fromhex(name)) is None
    store.close()


async def test_a_call_does_not_wait_for_the_queries_of_subscribers(tmp_path, monkeypatch):
    is_matching = anyio.Event()

    async def find(*_):
        is_matching.set()
        await anyio.sleep_forever()

    monkeypatch.setattr("bftkit.apps.abci.rpc.subscriptions.Events.find", find)
    async with members(tmp_path) as [node]:
        await node.start()
        async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
            await websocket.send(json.dumps({"id": 1, "method": "subscribe", "params": {"query": "tx.height>0"}}))
            await websocket.recv()
            await node.commit(b"a=1")
            await is_matching.wait()
            await node.rpc("tx", hash=sha256(b"a=1").digest())


@pytest.mark.parametrize(
    ("query", "value", "versions"),
    [("a.b=5", "stake5", ["0.34"]), ("a.b=5", "5.9", ["0.34"]), ("a.b>5", "5.9", ["0.38"]), ("a.b=5.0", "5.9", [])],
)
def test_the_versions_read_a_number_differently_in_a_subscription(query, value, versions):
    assert [each for each in ("0.34", "0.38") if Query.parse(query).matches({"a.b": [value]}, each)] == versions
