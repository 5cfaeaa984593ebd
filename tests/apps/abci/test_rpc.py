"""The RPC's encodings, errors, searches and subscriptions. `tests/outside/test_abci.py` checks its shapes."""

import json
import socket
import threading
from base64 import b64decode
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from hashlib import sha256

import anyio
import pytest
from hypothesis import given, strategies as st
from websockets.asyncio.client import connect

from bftkit import ConfigurationError
from bftkit.apps.abci.home import Settings, host_and_port
from bftkit.apps.abci.rpc import admission, documents
from bftkit.apps.abci.rpc.admission import Capacity
from bftkit.apps.abci.rpc.arguments import RpcError
from bftkit.apps.abci.rpc.methods import PARAMETERS
from bftkit.apps.abci.rpc.query import Query
from bftkit.apps.abci.rpc.server import BUSY_REPLY, MAX_REQUEST_BYTES, MAX_SUBSCRIPTIONS
from bftkit.apps.abci.store import Database
from bftkit.apps.serving import limits
from bftkit.apps.serving.memory import Memory
from bftkit.apps.serving.server import Server
from bftkit.apps.serving.time_slices import TimeSlices
from bftkit.chain import block_json
from tests.apps.abci.parts import hold, members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_arguments_in_a_url(node):
    for written, transaction in (
        ('"a=1"', b"a=1"),
        ("0x623d32", b"b=2"),
        (r'"c=\"%26\""', b'c="&"'),
        ('"d=%ff"', b"d=\xff"),
    ):
        result = (await node.get(f"/broadcast_tx_commit?tx={written}")).json()["result"]
        assert result["hash"] == sha256(transaction).hexdigest().upper()
        assert (await node.get(f"/tx?hash=0x{result['hash']}&prove=false")).json()["result"]["height"] == result[
            "height"
        ]
    assert (await node.get('/abci_query?data="a"&height=0')).json()["result"]["response"]["value"] == "MQ=="
    assert (await node.get("/health")).json() == {"jsonrpc": "2.0", "id": -1, "result": {}}
    for target, status, code in (
        ("/block?height=x", 500, -32602),
        ("/block?height=99", 500, -32603),
        ("/no", 404, -32601),
    ):
        response = await node.get(target)
        assert (response.status_code, response.json()["error"]["code"]) == (status, code)


async def test_a_form_has_few_escapes(node):
    for count, status in ((80_000, 200), (500_000, 500)):
        response = await node._http.post(f"{node.url}/abci_query", content=b'data="%b"' % (b"%41" * count))
        assert response.status_code == status


async def test_a_refusal_is_a_result_and_a_duplicate_is_an_error(node):
    refused = await node.rpc("broadcast_tx_commit", tx=b"junk")
    assert (refused["check_tx"]["code"], refused["height"]) == (1, "0")
    assert (await node.rpc("broadcast_tx_sync", tx=b"junk"))["log"] == "a transaction is key=value"
    await node.commit(b"a=1")
    error = (await node.reply("broadcast_tx_sync", tx=b"a=1"))["error"]
    assert error == {"code": -32603, "message": "Internal error", "data": "tx already exists in cache"}
    assert "Tx too large" in (await node.reply("broadcast_tx_async", tx=bytes(2**20 + 1)))["error"]["data"]


async def test_what_is_not_supported_says_so(node):
    assert "light clients and IBC are not supported" in (await node.reply("commit"))["error"]["data"]
    assert "failed to parse query" in (await node.reply("tx_search", query="a.b=1 OR a.b=2"))["error"]["data"]
    assert "needs the WebSocket" in (await node.reply("subscribe"))["error"]["data"]


@pytest.mark.slow
async def test_no_argument_breaks_a_method(node):
    values = [None, 0, -1, "-1", 2**64, "9" * 18, 1.5, True, "", "\x00", "=", [], {}]
    for has_blocks in (False, True):
        for method, parameters in PARAMETERS.items():
            for params in [{}, *({name: value} for name in parameters for value in values)]:
                params.setdefault("query", "tx.height>0")
                assert len((await node.reply(method, **params)).keys() & {"result", "error"}) == 1
        if not has_blocks:
            await node.commit(b"a=1")
    for body, code in ((b"{", -32700), (b"[]", -32600), (b"1", -32600), (b"[" * 99_999, -32600), (b"\xff", -32700)):
        assert (await node._http.post(node.url, content=body)).json()["error"]["code"] == code
    assert (await node._http.post(node.url, content=b"{")).status_code == 500
    assert (await node._http.post(node.url, content=bytes(MAX_REQUEST_BYTES + 1))).status_code == 400


async def test_a_search_combines_conditions_and_has_pages(node):
    for transaction in (b"a=1", b"b=1", b"a=2", b"a=3"):
        await node.commit(transaction)

    async def heights(query, **params):
        found = await node.rpc("tx_search", query=query, **params)
        return int(found["total_count"]), [int(each["height"]) for each in found["txs"]]

    assert await heights("set.key='a'") == (3, [1, 5, 7])
    assert await heights("set.key = 'a' AND tx.height > 1 AND tx.height<=5") == (1, [5])
    assert await heights("set.key='a'", order_by="desc", per_page="2", page="2") == (3, [1])
    assert await heights(f"tx.hash='{sha256(b'b=1').hexdigest()}'") == await heights("tx.height=3") == (1, [3])
    assert await heights("set.key='a' AND set.key='b'") == await heights("tx.hash='00'") == (0, [])
    assert "within [1, 1] range" in (await node.reply("tx_search", query="tx.height=3", page=2))["error"]["data"]
    node.application.edits["finalize_block"] = lambda request, fields: (
        fields
        | {
            "tx_results": [
                {"events": [{"type": b"set", "attributes": [{"key": b"key", "value": b"c"}]}]} for _ in request.txs
            ]
        }
    )
    await node.commit(b"c=1")
    assert await heights("set.key='c'") == (0, []), "the attribute is not marked for the index"


async def test_every_search_has_a_deadline(node, monkeypatch):
    node.application.edits["prepare_proposal"] = lambda request, _: {"txs": list(request.txs) * 5_000}
    await node.commit(b"a=1")
    monkeypatch.setattr("bftkit.apps.abci.store.READ_TIMEOUT_S", -1)
    searches = [("tx_search", {"query": query}) for query in ("set.key='a'", "set.key CONTAINS 'b'")]
    for method, params in (("tx", {"hash": sha256(b"a=1").digest()}), *searches):
        assert "the search takes too long" in (await node.reply(method, **params))["error"]["data"]


async def test_searches_that_overlap_every_block_do_not_let_the_log_grow(node, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.store.MAX_LOG_BYTES", 200_000, raising=False)
    begun, ended, sizes = [], threading.Semaphore(0), []

    def slow_search(store, *_):
        rows = store._connection.execute("SELECT * FROM properties")  # holds a snapshot until it is closed
        begun.append(True)
        ended.acquire(timeout=60)
        rows.close()
        return 0, []

    monkeypatch.setattr(Database, "search", slow_search)
    for number in range(10):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(node.get, '/tx_search?query="tx.height>0"')
            await until(lambda: begun and begun.pop())
            await node.commit(b"%d=" % number + bytes(100_000))
            sizes.append((node.home.data_dir / "results.db-wal").stat().st_size)
            ended.release()
    assert max(sizes) < 600_000


async def test_subscriptions(node):
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:

        async def call(method, query):
            await websocket.send(json.dumps({"id": query, "method": method, "params": {"query": query}}))
            return json.loads(await websocket.recv())

        wanted = "tm.event='Tx' AND set.key='b'"
        assert (await call("subscribe", wanted))["result"] == {}
        assert (await call("subscribe", wanted))["error"]["data"] == "already subscribed"
        assert "no events of CometBFT's rounds" in (await call("subscribe", "tm.event='Vote'"))["error"]["data"]
        repeated = await call("subscribe", "tm.event='Vote'")
        assert repeated["error"]["data"] == "already subscribed", "any other error makes the Go client try again"
        assert (await call("unsubscribe", "tm.event='Vote'"))["result"] == {}
        await node.commit(b"a=1"), await node.commit(b"b=1")
        event = json.loads(await websocket.recv())
        assert (event["id"], event["result"]["events"]["tx.height"]) == (wanted, ["3"])
        assert event["result"]["data"]["value"]["TxResult"].keys() == {"height", "tx", "result"}
        assert "code" not in event["result"]["data"]["value"]["TxResult"]["result"]
        assert (await call("unsubscribe", wanted.replace("=", " = ")))["result"] == {}
        await node.commit(b"b=2")
        replies = [await call("subscribe", f"tx.height={number}") for number in range(MAX_SUBSCRIPTIONS + 1)]
        assert ["result" in each for each in replies] == [True] * MAX_SUBSCRIPTIONS + [False]


async def test_a_subscription_cannot_keep_a_long_identifier(node):
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        await websocket.send(json.dumps({"id": "x" * 100_000, "method": "subscribe", "params": ["tm.event='Tx'"]}))
        assert json.loads(await websocket.recv())["error"]["code"] == -32600


async def test_a_body_with_a_byte_order_mark_is_the_same_call_and_utf_16_is_named(node):
    async def health(encoding):
        return (await node._http.post(node.url, content='{"id": "é", "method": "health"}'.encode(encoding))).json()

    assert await health("utf-8-sig") == await health("utf-8") == {"jsonrpc": "2.0", "id": "é", "result": {}}
    for encoding, cause in (("utf-16", "UTF-16"), ("utf-16-le", "UTF-16"), ("cp1252", "Windows-1252")):
        error = (await health(encoding))["error"]
        assert (error["code"], cause in error["data"]) == (-32700, True)


async def test_certified_blocks_come_in_the_chains_own_form(node):
    height = await node.commit(b"a=1")
    page = await node.rpc("certified_blocks", first=height, last=str(height))
    assert page["blocks"] == [json.loads(block_json(*await node.validator.block(height)))]
    assert (await node.get(f'/certified_blocks?last={height}&content="proof"')).json()["result"]["next"] == height + 1
    assert (await node.reply("certified_blocks", first=-1))["error"]["code"] == -32602


async def test_a_batch_shares_the_time_slices(node, monkeypatch):
    waits, wait = [], TimeSlices.wait
    monkeypatch.setattr(TimeSlices, "wait", lambda self: waits.append(1) or wait(self))
    await node._http.post(node.url, json=[{"id": 1, "method": "health"}] * 3)
    assert len(waits) >= 3


@pytest.fixture
async def small_node(request, tmp_path, monkeypatch):
    """A node whose limit on connections is the parameter, and which keeps silent connections."""

    def server(_, *arguments):
        member.server = Server(request.param, *arguments)
        return member.server

    monkeypatch.setattr(limits, "PEER_TIMEOUT_S", 300)
    monkeypatch.setattr("bftkit.apps.abci.rpc.server.Server", server)
    async with members(tmp_path) as [member]:
        await member.start()
        yield member


@pytest.mark.parametrize("small_node", [16], indirect=True)
async def test_callers_cannot_keep_the_last_connections(small_node):
    place, replies = host_and_port(small_node.home.settings().rpc), []
    async with AsyncExitStack() as stack:
        for _ in range(14):
            await stack.enter_async_context(await anyio.connect_tcp(*place))
        for _ in range(5):
            stream = await stack.enter_async_context(await anyio.connect_tcp(*place))
            await stream.send(b"GET /health HTTP/1.1\r\nhost: node\r\n\r\n")
            replies.append(b"".join([each async for each in stream]))
    assert [each[:12] for each in replies] == [b"HTTP/1.1 200"] * 5


@pytest.mark.parametrize("small_node", [1], indirect=True)
async def test_a_connection_beyond_the_limit_is_refused_and_a_slow_body_is_not_awaited(small_node, monkeypatch):
    node, (called, released) = small_node, hold(small_node.application, "query")
    async with await anyio.connect_tcp(*host_and_port(node.home.settings().rpc)) as stream:
        await stream.send(b"GET /abci_query HTTP/1.1\r\nhost: node\r\n\r\n")
        await called.wait()
        refused = await node.get("/health")
        assert (refused.status_code, refused.content) == (503, BUSY_REPLY)
        released.set()
    await until(lambda: not node.server.open)
    monkeypatch.setattr(limits, "PEER_TIMEOUT_S", 0.01)
    async with await anyio.connect_tcp(*host_and_port(node.home.settings().rpc)) as stream:
        with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):
            await stream.send(b"GET /health HTTP/1.1\r\nhost: node\r\ncontent-length: 1\r\n\r\n")
            await stream.receive()


@pytest.fixture
def unsent(monkeypatch) -> list[int]:
    """The size of the unsent replies before each further one."""
    sizes, sending = [], Capacity.sending
    monkeypatch.setattr(
        Capacity, "sending", lambda self, data: sizes.append(self.unsent_bytes()) or sending(self, data)
    )
    return sizes


async def test_clients_that_do_not_read_hold_a_bounded_number_of_replies(node, monkeypatch, unsent):
    height = await node.commit(b"a=" + bytes(1_000_000))
    batch = [{"id": 1, "method": "block", "params": [height]}] * 2
    assert ["result" in each for each in (await node._http.post(node.url, json=batch)).json()] == [True, False]
    monkeypatch.setattr(admission, "MAX_UNSENT_BYTES", 100_000)
    monkeypatch.setattr(limits, "PEER_TIMEOUT_S", 0.3)
    unsent.clear()
    with ExitStack() as stack:
        while len(unsent) < 2:  # on a slow machine, the deadline for a request may pass first
            for _ in range(2):
                client = stack.enter_context(socket.create_connection(host_and_port(node.home.settings().rpc)))
                client.sendall(b"GET /block?height=%d HTTP/1.1\r\nhost: node\r\n\r\n" % height * 3)
            with anyio.move_on_after(5):
                await until(lambda: len(unsent) >= 2)
    assert max(unsent) <= 100_000


async def test_queries_that_wait_together_do_not_share_the_room_for_one_reply(node, monkeypatch, unsent):
    monkeypatch.setattr(admission, "MAX_UNSENT_BYTES", 10)
    monkeypatch.setattr(limits, "SWEEP_S", 0.01)
    (_, released), begun, holding = hold(node.application, "query"), [], Capacity.holding
    monkeypatch.setattr(Capacity, "holding", lambda *given: begun.append(1) or holding(*given))
    monkeypatch.setattr(Memory, "unread_bytes", lambda _: 100 if len(unsent) == 1 and not is_read else 0)
    is_read = False
    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(node.rpc, "abci_query")
        await until(lambda: len(begun) == 2)
        released.set()
        await until(lambda: unsent)
        await anyio.sleep(0.1)  # enough for the second query, unless it waits
        is_read = True
    assert unsent == [0, 0]


async def test_a_websocket_that_sends_empty_messages_is_closed(node):
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        await websocket.send("")
        assert json.loads(await websocket.recv())["error"]["code"] == -32700
        await websocket.wait_closed()


@pytest.mark.parametrize("small_node", [1], indirect=True)
async def test_the_calls_of_clients_that_have_left_still_count(small_node):
    node, released = small_node, anyio.Event()

    async def hang(_, fields):
        await released.wait()
        return fields

    node.application.edits["query"] = hang
    async with await anyio.connect_tcp(*host_and_port(node.home.settings().rpc)) as stream:
        await stream.send(b"GET /abci_query HTTP/1.1\r\nhost: node\r\n\r\n")
        await until(lambda: node.application.calls("query"))
    await until(lambda: not node.server.open)
    refused = await node.get("/health")
    assert (refused.status_code, "try again later" in refused.json()["error"]["data"]) == (503, True)
    released.set()


async def test_waiting_requests_hold_a_bounded_number_of_bytes(node, monkeypatch):
    monkeypatch.setattr(admission, "MAX_HELD_BYTES", 150_000)
    (called, released), long = hold(node.application, "query"), "61" * 50_000
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(partial(node.rpc, "abci_query", data=long))
        await called.wait()
        assert "too many long requests" in (await node.reply("health", unused=long))["error"]["data"]
        assert (await node.get(f"/health?unused={long[:60_000]}")).status_code == 503
        async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
            await websocket.send(json.dumps({"id": 1, "method": "health", "params": {"unused": long}}))
            assert "too many long requests" in await websocket.recv()
        assert await node.rpc("health") == {}
        released.set()
    await node.rpc("health")
    assert await node.rpc("health", unused=long) == {}


async def test_json_with_many_values_is_not_decoded(node):
    assert "commas and brackets" in (await node.reply("health", unused=[[]] * 5_000))["error"]["data"]


async def test_subscribers_share_one_reading_of_a_block(node, monkeypatch):
    read, execution = [], Database.execution
    monkeypatch.setattr(Database, "execution", lambda store, height: read.append(height) or execution(store, height))
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        for number in range(MAX_SUBSCRIPTIONS):
            await websocket.send(
                json.dumps({"id": number, "method": "subscribe", "params": [f"tx.height<{number + 2}"]})
            )
            await websocket.recv()
        await node.commit(b"a=1")
        assert {json.loads(await websocket.recv())["id"] for _ in range(MAX_SUBSCRIPTIONS)} == set(range(5))
    assert read.count(1) == 1


async def test_results_are_not_described_on_the_event_loop(node, monkeypatch):
    threads = set()

    def recorded(function):
        return lambda *arguments: threads.add(threading.current_thread()) or function(*arguments)

    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        for name in ("events", "flattened"):
            monkeypatch.setattr(documents, name, recorded(getattr(documents, name)))
        await websocket.send(json.dumps({"id": 1, "method": "subscribe", "params": ["tm.event='NewBlock'"]}))
        await websocket.recv()
        await node.rpc("broadcast_tx_async", tx=b"a=1")
        assert json.loads(await websocket.recv())["result"]["data"]["value"]["result_finalize_block"]["tx_results"]
    await node.rpc("block_results", height=1)
    await node.rpc("tx_search", query="tx.height=1")
    await node.rpc("tx", hash=sha256(b"a=1").digest())
    assert threads
    assert threading.current_thread() not in threads


async def test_a_subscription_that_takes_too_long_ends_with_an_error_under_its_identifier(node, monkeypatch):
    monkeypatch.setattr("bftkit.apps.abci.rpc.subscriptions.MATCHING_S", -1)
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        await websocket.send(json.dumps({"id": 7, "method": "subscribe", "params": ["set.key>1"]}))
        await websocket.recv()
        await node.commit(b"a=1")
        reply = json.loads(await websocket.recv())
    assert reply["id"] == 7, "the Go client drops a reply without a number"
    assert "takes too long" in reply["error"]["data"]


async def test_a_block_has_cometbfts_events_in_its_order(node):
    update = {"pub_key": {"ed25519": node.validator.public_key}, "power": 11}
    own = {"events": [{"type": b"mint", "attributes": [{"key": b"amount", "value": b"5"}]}]}
    node.application.edits["finalize_block"] = lambda _, fields: fields | own | {"validator_updates": [update]}
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        await websocket.send(json.dumps({"id": 1, "method": "subscribe", "params": ["tm.event EXISTS"]}))
        await websocket.recv()
        await node.commit(b"a=1")
        events = [json.loads(await websocket.recv())["result"] for _ in range(5)]
    assert [(*each["events"]["tm.event"], "mint.amount" in each["events"]) for each in events] == [
        ("NewBlock", True),
        ("NewBlockHeader", False),
        ("NewBlockEvents", True),
        ("Tx", False),
        ("ValidatorSetUpdates", False),
    ]
    assert events[2]["data"]["value"]["num_txs"] == "1"
    assert events[4]["data"]["value"]["validator_updates"][0]["voting_power"] == "11"


async def test_the_consensus_state_has_the_next_height_and_its_leader(node):
    height = await node.commit(b"a=1")
    state = (await node.rpc("consensus_state"))["round_state"]
    address = (await node.rpc("status"))["validator_info"]["address"]
    assert state["height/round/step"] == f"{height + 2}/0/1"
    assert state["start_time"] == (await node.rpc("header"))["header"]["time"]
    assert (state["proposer"], state["bftkit"]["voting"]) == ({"address": address, "index": 0}, [address])


async def test_a_large_genesis_comes_in_chunks(node, monkeypatch):
    whole = (await node.rpc("genesis"))["genesis"]
    monkeypatch.setattr("bftkit.apps.abci.rpc.methods.GENESIS_CHUNK_BYTES", 300)
    assert "genesis_chunked" in (await node.reply("genesis"))["error"]["data"]
    total = int((await node.rpc("genesis_chunked"))["total"])
    chunks = [b64decode((await node.rpc("genesis_chunked", chunk=number))["data"]) for number in range(total)]
    assert json.loads(b"".join(chunks)) == whole
    assert "is invalid" in (await node.reply("genesis_chunked", chunk=total))["error"]["data"]


@pytest.mark.parametrize(
    ("origins", "allowed"),
    [([], [None, None]), (["*"], ["*", "*"]), (["https://*.example.com"], ["https://app.example.com", None])],
)
async def test_only_listed_origins_may_read_replies(tmp_path, origins, allowed):
    async with members(tmp_path) as [node]:
        node.edit_config("[application]", f"[application]\ncors_origins = {json.dumps(origins)}")
        await node.start()
        preflight = {"access-control-request-method": "POST", "access-control-request-headers": "content-type"}
        for origin, expected in zip(
            ("https://app.example.com", "https://a.example.com.evil.org"), allowed, strict=True
        ):
            for method, headers in (("GET", {}), ("OPTIONS", preflight)):
                response = await node._http.request(method, node.url, headers={"origin": origin, **headers})
                assert response.headers.get("access-control-allow-origin") == expected
                assert response.is_success == (expected is not None)


@pytest.mark.parametrize("origins", ["*", ["example.com"], ["https://example.com/"], ["https://*.*.com"]])
def test_an_origin_that_no_browser_sends_is_refused(origins):
    with pytest.raises(ConfigurationError, match="cors_origins"):
        Settings.of({"abci": "tcp://127.0.0.1:1", "cors_origins": origins})


_WORDS = [
    "tx.height",
    "a.b",
    "=",
    "<",
    ">=",
    "'",
    "'x'",
    "5",
    ".",
    " ",
    " AND ",
    " EXISTS",
    " CONTAINS ",
    "DATE 2020-01-0",
]


@given(st.lists(st.sampled_from(_WORDS)).map("".join))
def test_a_query_is_parsed_or_refused(written):
    try:
        query = Query.parse(written)
    except RpcError:
        return
    assert query.conditions
    query.matches({"a.b": ["5", "x"], "tx.height": ["1"]})
    query.search("tx.height", range(9), "0.38")


async def test_an_update_with_a_secp256k1_key_is_not_shown_as_an_empty_ed25519_key(node):
    keys = {"secp256k1": bytes(33)}, {"ed25519": node.validator.public_key}
    updates = {"validator_updates": [{"pub_key": key, "power": 11} for key in keys]}
    node.application.edits["finalize_block"] = lambda _, fields: fields | updates
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        await websocket.send(json.dumps({"id": 1, "method": "subscribe", "params": ["tm.event='ValidatorSetUpdates'"]}))
        await websocket.recv()
        await node.rpc("broadcast_tx_sync", tx=b"a=1")
        [listed] = json.loads(await websocket.recv())["result"]["data"]["value"]["validator_updates"]
    assert b64decode(listed["pub_key"]["value"]) == node.validator.public_key
    shown = (await node.rpc("block_results", height=1))["validator_updates"][0]["pub_key"]["Sum"]
    assert shown == {"type": "tendermint.crypto.PublicKey_Secp256K1", "value": {"secp256k1": "A" * 44}}
