"""Calls, transactions and the other routes, in JSON and in msgpack."""

import json
from unittest.mock import AsyncMock

import anyio
import msgspec
import pytest

from bftkit import Genesis, Node, SigningKey, ValidatorConfig, query
from bftkit.apps.replicated import Caller, Governance, Proof, ProofRequest, encode_call
from bftkit.apps.replicated.execution.lanes import Call
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.model.schema import decode_schema
from bftkit.apps.replicated.node.transaction import Transaction, sign
from bftkit.chain import Block, Certificate, MemoryStorage, block_json
from bftkit.chain.protocol import barrier
from bftkit.errors import BlockDamaged, BlockPruned, NoQuorum
from tests.apps.replicated.http.parts import (
    PATIENCE_S,
    Market,
    Offer,
    code_of,
    message_of,
    result_of,
    running,
    site_at,
    until,
)

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def signed(node, command, key=None):
    key = key or SigningKey.generate()
    calls = (Call("", "lane", 1, node.now_ms() + 600_000, command),)
    return sign(Transaction(key.public_key, "", calls), key, node.validator.config.genesis.hash)


async def test_arguments_by_name_in_a_body_or_a_url():
    async with running() as site:
        assert result_of(await site.call("deposit", name="zoë", amount=2**60)) == str(2**60)
        assert result_of(await site.call("deposit", name="al", amount="7", times=2)) == 14
        assert result_of(await site.call("offer", name="al", number=1, offer={"price": 3}, picture="00ff")) is None
        assert result_of(await site.call("who")) == [site.node.account, "eve"]
        assert result_of(await site.call("balance", name="al")) == 14
        assert result_of(await site.get("/calls/balance?name=zo%C3%AB&stale=true")) == str(2**60)
        assert result_of(await site.get('/calls/page?only=["al"]&limit=null')) == {"al": 14}
        stalls = [{"name": "a", "rent": 5}, {"name": "b", "rent": 7}]
        assert result_of(await site.get("/calls/stalls")) == {'["north", 1]': stalls}
        assert result_of(await site.get("/calls/blob?size=50000")) == "00" * 50_000
        assert site.node.account in result_of(await site.get("/calls/bftkit.status"))["accounts"]


async def test_a_failure_is_a_problem_in_json_and_a_result_in_msgpack():
    async with running() as site:
        rejected, failed = await site.call("deposit", name="al", amount=0), await site.call("divide", by=0)
        assert (code_of(rejected), rejected.json()["detail"]) == ((409, "rejected"), "the amount must be positive")
        assert (code_of(failed), failed.json()["error"]) == ((409, "failed"), "ZeroDivisionError")
        assert result_of(await site.post("/calls/deposit", encode_call(Market.deposit, "al", 999))) == 999
        assert (await site.get("/calls/balance?name=al")).json()["error"] == "TooRich"
        for name, call, failure in [
            ("balance", encode_call(Market.balance, "al"), CommandFailure("", "too rich", ("TooRich",))),
            ("divide", encode_call(Market.divide, 0), CommandFailure("ZeroDivisionError")),
        ]:
            assert result_of(await site.post(f"/calls/{name}", call)) == failure


async def test_an_idempotency_key_is_a_lane_of_its_token():
    async with running() as site:
        key, bob = {"Idempotency-Key": "k"}, site.add("bob")
        for token, headers, balance in [
            (None, key, 1),
            (None, key, 1),
            (bob, key, 2),
            (None, key | {"Bftkit-Number": "2"}, 3),
            (None, {}, 4),
            (None, {}, 5),
        ]:
            assert result_of(await site.call("deposit", token, headers, name="al", amount=1)) == balance
        assert code_of(await site.call("deposit", bob, key, name="al", amount=2)) == (422, "conflict")
        expired = {"Idempotency-Key": "old", "Bftkit-Expires": "1"}
        assert code_of(await site.call("deposit", None, expired, name="al", amount=1)) == (410, "expired")
        assert await site.node.call(Market.balance, "al") == 5


async def test_a_call_with_a_key_has_number_1_and_expires_in_a_minute_by_default():
    async def submit_call(call, timeout):
        calls.append(call)
        return await submit(call, timeout=timeout)

    async with running() as site:
        calls, submit, site.node.submit_call = [], site.node.submit_call, submit_call
        before_ms = site.node.now_ms()
        assert result_of(await site.call("who", None, {"Idempotency-Key": "k"}))
        assert calls[0].number == 1
        assert before_ms <= calls[0].expires_ms - 60_000 <= site.node.now_ms()


async def test_malformed_requests_are_refused_and_change_nothing():
    async with running() as site:
        for headers in [
            {"Idempotency-Key": ""},
            {"Idempotency-Key": "k" * 256},
            {"Bftkit-Number": "1"},
            *({"Idempotency-Key": "k", "Bftkit-Number": each} for each in ("0", "-1", "1.0", "9" * 16, "9" * 5_000)),
            {"Idempotency-Key": "k", "Bftkit-Expires": "9" * 15},
        ]:
            assert code_of(await site.call("deposit", None, headers, name="al", amount=1)) == (400, "malformed")
        for body in [b"{", b"[]", b"\xff", b'{"name":"al"}', b'{"name":"\\ud800","amount":1}', b"[" * 100_000]:
            assert code_of(await site.request("POST", "/calls/deposit", content=body)) == (400, "malformed")
        for body in [b"", b"\x90", b"\x91\x01", b"\x91\xa1\xff", b"\x92\xa7deposit" + b"\x91" * 50_000]:
            assert code_of(await site.post("/calls/deposit", body)) == (400, "malformed")
        for arguments in ["", "name=a&name=b", "name=a&other=1", "name=%ff", "name=a&stale=1"]:
            assert code_of(await site.get(f"/calls/balance?{arguments}")) == (400, "malformed")
        assert code_of(await site.call("deposit?amount=2", name="al", amount=1)) == (400, "malformed")
        for path in ["/", "/calls", "/calls/", "/calls/close", "/status/x", "/blocks/0", "/blocks/99", "/%ff%00"]:
            assert code_of(await site.get(path)) == (404, "not_found")
        for method, path in [("GET", "/calls/who"), ("GET", "/transactions")]:
            response = await site.request(method, path)
            assert (code_of(response), response.headers["allow"]) == ((405, "method_not_allowed"), "POST")
        assert await site.node.call(Market.page) == {}


async def test_a_problem_says_how_to_correct_a_common_mistake():
    async with running() as site:
        for response, advice in [
            (await site.get("/events"), "need a WebSocket"),
            (await site.get("/watch/balance"), "need a WebSocket"),
            (await site.request("POST", "/calls/deposit", data={"name": "al"}), "must be a JSON object"),
            (await site.request("POST", "/proofs", data={"field": "motto"}), "must be a JSON object"),
            (await site.call("approve"), "bftkit.approve"),
            (await site.get("/calls/Governance.status"), "bftkit.status"),
            (await site.request("POST", "/proofs", json={"table": "x", "key": 1}), "no table or field 'x'"),
            (await site.post("/transactions", b"", ""), "needs a token with the right relay"),
        ]:
            assert advice in response.json()["detail"]


async def test_a_signed_transaction_is_relayed_and_runs_once():
    async with running() as site:
        key = SigningKey.generate()
        data, account = signed(site.node, encode_call(Market.who), key), key.public_key.hex()
        (result,) = msgspec.msgpack.decode((await site.post("/transactions", data)).content, type=list[Result])
        assert msgspec.msgpack.decode(result) == [account, ""]
        again = await site.post("/transactions", data, None, {"Accept": "application/json"})
        assert again.json() == {"results": [{"result": [account, ""]}]}
        for refused in (b"", bytes([data[0] ^ 1]) + data[1:-1] + b"x"):
            assert code_of(await site.post("/transactions", refused)) == (400, "transaction_rejected")


async def test_a_block_shows_its_calls():
    async with running() as site:
        await site.call("deposit", None, {"Idempotency-Key": "k"}, name="al", amount=1)
        shown = (await site.get("/blocks/latest")).json()
        caller = {"account": site.node.account, "name": "eve", "lane": "k", "number": 1}
        assert shown["calls"] == [caller | {"method": "deposit", "arguments": {"name": "al", "amount": 1, "times": 1}}]
        binary = await site.get(f"/blocks/{shown['height']}", headers={"Accept": "application/msgpack"})
        block, certificate = msgspec.msgpack.decode(binary.content, type=tuple[Block, Certificate])
        assert block.hash.hex() == certificate.block_hash.hex() == shown["hash"]
        await site.post("/calls/deposit", call := msgspec.msgpack.encode(["deposit", 1.5]))
        assert (await site.get("/blocks/latest")).json()["calls"][0]["data"] == call.hex()
        assert (await site.get("/blocks/1")).json()["calls"] == []


async def test_proofs_of_rows_fields_and_results():
    async def proved(token=None, **request):
        response = await site.request("POST", "/proofs", token, json=request)
        return Proof.decode(bytes.fromhex(response.json()["proof"])).verify(site.cluster.genesis)

    async with running(public=True) as site:
        await site.call("offer", name="al", number=2**60, offer={"price": 3})
        await site.call("deposit", None, {"Idempotency-Key": "k"}, name="al", amount=4)
        assert (await proved(table="offers", key=["al", str(2**60)])).row(Market.offers, ("al", 2**60)) == Offer(3)
        assert (await proved(table="accounts", key="bo", stale=True)).row(Market.accounts, "bo") is None
        assert (await proved(field="motto")).field(Market.motto) == "fair"
        eve, call = Caller(site.node.account, "eve"), Call("eve", "k", 1, 0, encode_call(Market.deposit, "al", 4))
        binary = await site.post("/proofs", msgspec.msgpack.encode(ProofRequest(lane="k")))
        for state in (
            Proof.decode(binary.content).verify(site.cluster.genesis),
            await proved("", lane="k", caller=eve),
        ):
            assert state.result(Market.deposit, eve, call) == 4
        for request in [
            *([], {}, {"row": "YQ=="}, {"lane": "k"}, {"field": "accounts"}, {"field": []}, {"table": "accounts"}),
            *({"table": "accounts", "key": key} for key in (1, None, {}, "a" * 50_000)),
            {"table": "motto", "key": 1},
            {"lane": "\ud800", "caller": ["a", "b"]},
            {"field": "motto", "since": 2**70},
        ]:
            response = await site.request("POST", "/proofs", "", content=json.dumps(request))
            assert code_of(response) == (400, "malformed"), request
        assert code_of(await site.post("/proofs", b"\x91")) == (400, "malformed")


async def test_the_status_the_schema_and_the_metrics():
    async with running() as site:
        status, genesis = (await site.get("/status")).json(), site.cluster.genesis
        assert (status["chain_id"], status["genesis_hash"]) == (genesis.chain_id, genesis.hash.hex())
        assert (status["height"], status["account"], status["version"]) == (1, site.node.account, 1)
        assert decode_schema((await site.get("/schema")).content) == site.node.program.schema
        await site.get("/status", "wrong")
        metrics = (await site.get("/metrics")).text
        for line in (
            "bftkit_chain_height{",
            ',code="unauthorized"} 1',
            f'connections{{chain_id="{genesis.chain_id}"}} 1',
        ):
            assert line in metrics


async def test_a_node_without_a_quorum_is_alive_but_serves_only_stale_reads():
    async with running(nodes=4, timeout_s=0.2) as site:
        await site.node.call(Market.deposit, "al", 1)
        while (await site.get("/readyz", "")).status_code != 200:
            pass
        for index in (1, 2):
            await site.cluster.stop_node(index)
        assert code_of(await site.get("/calls/balance?name=al")) == (503, "not_ready")
        assert result_of(await site.get("/calls/balance?name=al&stale=true")) == 1
        assert code_of(await site.call("deposit", name="al", amount=1)) == (504, "outcome_unknown")
        while (await site.get("/readyz", "")).status_code != 503:
            await site.get("/calls/balance?name=al")
        assert (await site.get("/livez", "")).status_code == 200


@pytest.mark.usefixtures("brief_inquiry")
async def test_a_full_node_that_no_quorum_admits_says_so_and_serves_only_stale_reads(monkeypatch):
    def node(key, *seeds, account=None, **settings):
        addresses = [each.validator.address for each in seeds]
        settings |= {"listen": "127.0.0.1:0", "seeds": addresses, "leader_timeout_ms": 100}
        return Node(ValidatorConfig(genesis, MemoryStorage(), workers=0, **settings), key, Market(), account=account)

    monkeypatch.setattr(barrier, "DIALLING_MS", 0)
    keys = [SigningKey.generate() for _ in range(3)]
    genesis, request = Genesis("closed", {keys[0].public_key: 1}), encode_call(Market.balance, "al")
    async with (
        node(keys[0], allowed_peers=[keys[1].public_key]) as validator,
        node(keys[1], validator, public=True) as sentry,
        node(keys[2], sentry, account="acme") as full,
        site_at(full) as site,
    ):
        await validator.within(PATIENCE_S).call(Market.deposit, "al", 1)
        with anyio.fail_after(PATIENCE_S):
            await full.validator.wait_for_height(validator.validator.status().height)
        with pytest.raises(NoQuorum, match="0 of 1 validators"):
            await full.query(request, timeout=PATIENCE_S)
        assert await full.query(request, stale=True) == b"\x01"
        refusal = await site.get("/calls/balance?name=al")
        assert code_of(refusal) == (503, "not_ready") and "0 of 1 validators" in refusal.json()["detail"]
        assert result_of(await site.get("/calls/balance?name=al&stale=true")) == 1


class NextMarket(Market, name="Market", version=2, previous=Market):
    @query
    def total(self) -> int:
        return sum(self.accounts.values())


async def test_the_api_follows_an_upgrade_that_a_token_has_approved():
    async with running() as old:
        await old.cluster.stop_node(0)
        async with site_at(await old.cluster.start_node(0, NextMarket)) as site:
            assert code_of(await site.get("/calls/total")) == (404, "not_found")
            assert "/calls/total" not in (await site.get("/openapi.json")).json()["paths"]
            async with site.socket("/watch/balance?name=al") as watch:
                await message_of(watch)
                assert (
                    result_of(await site.call("bftkit.approve", site.add("chair", "govern"), change={"version": 2}))
                    == 0
                )
                await until(lambda: site.node.program.version == 2)
                await site.call("deposit", name="al", amount=3)
                assert await message_of(watch) == (await site.get("/calls/total")).json() == {"result": 3}
            assert "/calls/total" in (await site.get("/openapi.json")).json()["paths"]
            assert decode_schema((await site.get("/schema")).content).version == 2


async def test_a_node_whose_key_may_not_sign_reads_and_sends_writers_to_another_node():
    async with running() as first, site_at(await first.cluster.add_node(account=first.node.account)) as site:
        assert code_of(await site.call("deposit", name="al", amount=1)) == (503, "not_ready")
        assert result_of(await site.get("/calls/balance?name=al")) == 0


def signed_for_account(node, key, *calls):
    return sign(Transaction(key.public_key, node.account, calls), key, node.validator.config.genesis.hash)


async def test_a_false_account_reads_no_result():
    async with running() as site:
        await site.call("deposit", None, {"Idempotency-Key": "k"}, name="al", amount=77)
        relay = site.add("mallory", "relay")
        for amount in (77, 1):  # neither the result nor a conflict
            call = Call("eve", "k", 1, site.node.now_ms() + 600_000, encode_call(Market.deposit, "al", amount))
            forged = signed_for_account(site.node, SigningKey.generate(), call)
            assert code_of(await site.post("/transactions", forged, relay)) == (400, "transaction_rejected")


async def test_a_transaction_is_refused_only_if_all_its_calls_are():
    async with running() as site:
        node, key, deposit = site.node, SigningKey.generate(), encode_call(Market.deposit, "al", 5)
        await node.within(PATIENCE_S).call(Governance.change_keys, [key.public_key], [])
        valid, early = (Call("", lane, 1, node.now_ms() + ms, deposit) for lane, ms in [("a", 600_000), ("b", 10**8)])
        for calls in [(early, valid), (valid, early)]:
            response = await site.post("/transactions", signed_for_account(node, key, *calls))
            assert code_of(response) == (504, "outcome_unknown")
        assert (await site.post("/transactions", signed_for_account(node, key, valid))).status_code == 200
        assert await node.within(PATIENCE_S).call(Market.balance, "al") == 5
        response = await site.post("/transactions", signed_for_account(node, key, early))
        assert code_of(response) == (400, "transaction_rejected")


async def test_a_query_waits_only_as_long_as_its_caller(monkeypatch):
    timeouts = []
    async with running(timeout_s=600) as site:
        ask = site.node.query
        monkeypatch.setattr(site.node, "query", lambda *a, **k: timeouts.append(k["timeout"]) or ask(*a, **k))
        for headers in ({}, {"Bftkit-Timeout": "400000"}, {"Bftkit-Timeout": "900000"}):
            await site.call("balance", None, headers, name="eve")
    assert timeouts == [300, 400, 600]


async def test_a_page_of_blocks_has_their_certificates_and_names_each_problem(monkeypatch):
    async with running() as site:
        page = (await site.get("/blocks?first=1&last=1")).json()
        assert page["blocks"] == [json.loads(block_json(*await site.node.validator.block(1)))]
        assert "is not final" in (await site.get("/blocks?first=99999")).json()["note"]
        assert code_of(await site.get("/blocks?from=1")) == (400, "malformed")
        for error, expected in ((BlockPruned("gone"), 410), (BlockDamaged("/secret is bad", "/secret", 1), 503)):
            monkeypatch.setattr(site.node.validator, "_read", AsyncMock(side_effect=error))
            for path in ("/blocks", "/blocks/1"):
                assert ((response := await site.get(path)).status_code, "secret" in response.text) == (expected, False)
