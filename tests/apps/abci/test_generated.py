"""Generated blocks, snapshots and RPC requests. Each test runs one node in a thread for all of its examples."""

import io
import json
import warnings
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from itertools import accumulate
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import msgspec
import pytest
from anyio.from_thread import start_blocking_portal
from hypothesis import HealthCheck, given, settings, strategies as st
from msgspec.structs import replace
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from bftkit import ApplicationError
from bftkit.apps.abci.application import Transaction
from bftkit.apps.abci.rpc.methods import PARAMETERS
from bftkit.apps.abci.snapshots import Manifest
from bftkit.apps.abci.store import Database
from bftkit.chain import ProposalContext
from tests.apps.abci.parts import RESERVED_BYTES, members

pytestmark = [pytest.mark.network, pytest.mark.full]

SEARCH = settings(max_examples=2 * settings().max_examples, suppress_health_check=[HealthCheck.too_slow])


@contextmanager
def idle_node(version="0.38"):
    """Yield a node with two blocks, and a function that runs a coroutine function in the node's event loop."""

    @asynccontextmanager
    async def started(directory):
        async with members(Path(directory), version=version) as [node]:
            await node.start()
            await node.commit(b"a=1")
            yield node

    with (
        patch("bftkit.apps.abci.rpc.methods.TIMEOUT_S", 120),  # the machine may be slow
        TemporaryDirectory() as directory,
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(started(directory)) as node,
    ):
        yield node, portal.call


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


# --- Blocks -----------------------------------------------------------------------------------------------------------

MAX_COUNT = 4
"""Replaces the limit on the number of transactions in a block."""
TRANSACTIONS = st.lists(st.sampled_from([0, 1, 2, 126, 127, 128, 16_383, 16_384]).map(b"=".__mul__), max_size=6)


def payload_of(transactions) -> bytes:
    """Encode transactions as in the `Data` of CometBFT, whose size `block.max_bytes` limits."""
    return b"".join(b"\x0a" + varint(len(each)) + each for each in transactions)


def fitting(transactions, max_bytes: int):
    """Return the longest prefix of the transactions that has at most `max_bytes`."""
    return transactions[: sum(size <= max_bytes for size in accumulate(len(payload_of([one])) for one in transactions))]


@st.composite
def blocks(draw):
    """Return transactions, and a `block.max_bytes` that is close to the size of the first few."""
    transactions = draw(TRANSACTIONS)
    first = transactions[: draw(st.integers(0, len(transactions)))]
    return transactions, max(1, len(payload_of(first)) + draw(st.sampled_from([0, -1, 1, -3, 100])))


async def check_block(node, transactions, max_bytes, added, heeds_request):
    application, (block, certificate) = node.calls.validate.__self__, await node.validator.block(2)
    application.known = replace(
        application.known, parameters=replace(application.known.parameters, max_bytes=RESERVED_BYTES + max_bytes)
    )
    node.application.edits = {
        "check_tx": lambda *_: {},
        "prepare_proposal": lambda request, _: {
            "txs": fitting([*request.txs, *added], request.max_tx_bytes if heeds_request else max_bytes)
        },
        "process_proposal": lambda *_: {"status": 1},
    }
    verdicts = await application._check([Transaction(each) for each in transactions])
    assert [each is None for each in verdicts] == [len(payload_of([each])) <= max_bytes for each in transactions]
    is_valid = len(payload := payload_of(transactions)) <= max_bytes and len(transactions) <= MAX_COUNT
    assert await application.validate(replace(block, payload=payload), ()) == is_valid

    expected = fitting(transactions[:MAX_COUNT], max_bytes)
    if application.version == "0.38":
        expected = fitting([*expected, *added], max_bytes)[:MAX_COUNT]
    context = ProposalContext(3, block.time_ms, block.proposer, certificate, (), 1 << 20, True, tuple(transactions))
    try:
        assert (await application.propose(context) or b"") == payload_of(expected)
    except ApplicationError as error:
        raise AssertionError(f"the proposer stops although its application is correct: {error}") from None


@pytest.mark.parametrize("version", ["0.34", "0.38"])
def test_the_mempool_the_proposer_and_the_voters_agree_on_what_fits_into_a_block(version):
    with patch("bftkit.apps.abci.application.MAX_BLOCK_TRANSACTIONS", MAX_COUNT), idle_node(version) as (node, run):

        @SEARCH
        @given(blocks(), TRANSACTIONS, st.booleans())
        def search(block, added, heeds_request):
            run(check_block, node, *block, added, heeds_request)

        search()


# --- Snapshots --------------------------------------------------------------------------------------------------------

VALUES_BY_WIRE_TYPE = {
    0: st.sampled_from([0, 1, 2, 2**32, 2**64 - 1]).map(varint),
    1: st.just(bytes(8)),
    2: st.binary(max_size=3).map(lambda data: varint(len(data)) + data),
    5: st.just(bytes(4)),
}
FIELDS = st.tuples(st.integers(1, 6), st.sampled_from(list(VALUES_BY_WIRE_TYPE))).flatmap(
    lambda tag: VALUES_BY_WIRE_TYPE[tag[1]].map(lambda value: varint(tag[0] << 3 | tag[1]) + value)
)
SNAPSHOTS = st.builds(
    lambda chunks, fields, rest: b"\x08\x01\x18" + varint(chunks) + b"".join(fields) + rest,
    st.sampled_from([1, 2, 0, 2**32 - 1]),
    st.lists(FIELDS, max_size=2),
    st.just(b"") | st.binary(max_size=2),
)
"""Messages that begin with the certified height and a number of chunks. A later field may replace either."""


def test_the_application_gets_only_what_cometbft_would_send_of_any_snapshot():
    with idle_node() as (node, run):
        (block, certificate), offered = run(node.validator.block, 2), []
        with closing(Database(node.home.data_dir)) as store:
            proven = store.state(1), store.history(1, 1), block.header

        @SEARCH
        @given(SNAPSHOTS, st.lists(st.sampled_from([b"x", b"", b"{}"]), max_size=3), st.sampled_from([0, 0, 1, 5]))
        def search(snapshot, chunks, cut):
            node.application.requests.clear()
            frames = [msgspec.msgpack.encode(Manifest(snapshot, *proven)), *chunks]
            file = b"".join(len(each).to_bytes(4) + each for each in frames)
            with pytest.raises(ApplicationError):  # no chunk has the certified state
                run(node.calls._importer.restore, certificate.result, io.BytesIO(file[: len(file) - cut]))
            for sent in (each.snapshot for each in node.application.calls("offer_snapshot")):
                offered.append(sent)
                known = type(sent)(**{field.name: value for field, value in sent.ListFields()})
                assert sent.SerializeToString() == known.SerializeToString(), "Go refuses a wrong wire type"
                assert sent.height == 1 and sent.chunks > 0
            applied = [each.chunk for each in node.application.calls("apply_snapshot_chunk")]
            assert all(applied) and applied == chunks[: len(applied)]

        search()
        assert len(offered) > 20


# --- The RPC ----------------------------------------------------------------------------------------------------------

LONG = 100_000
"""The length of some strings in requests. The chain is small, so only a reply that repeats one is half as long."""
SIGNATURES = PARAMETERS | {name: {"query": "string"} for name in ("subscribe", "unsubscribe", "commit", "x" * LONG)}
PLAUSIBLE: dict[str, list[object]] = {
    "integer": [1, "2", 0, -1, "9" * 18, "-" + "9" * 18],
    "boolean": [False, True],
    "bytes": ["Yj0y", "AA==", "A" * LONG],
    "hex": ["61", "0" * LONG],
    "string": ["tx.height>0", "tm.event='Tx'", "tx.hash='x'", "a.b='\0'", "tx.height>5 AND tx.height<2", "desc"],
}
"""Values for each kind of parameter that get past its conversion."""
ODD_VALUES = [None, True, 2**64, 10**999, 1.5, float("nan"), "", "é", "\ud800", "x" * LONG, [[]], {"x" * LONG: 1}]
FORM_VALUES = st.sampled_from(
    [b"1", b"-1", b"true", b"0x", b"0x6", b"0xff", b'"', b'"%ff"', rb'"\ud800"', b'"tx.height>0"', b"%", b"%41" * LONG]
) | st.binary(max_size=4)


@st.composite
def calls(draw):
    """Return a JSON-RPC request with at most one odd value."""
    method = draw(st.sampled_from(list(SIGNATURES)))
    named = {name: draw(st.sampled_from([*PLAUSIBLE[kind], None])) for name, kind in SIGNATURES[method].items()}
    params = draw(st.sampled_from([named, list(named.values())]))
    call: dict[str, object] = {
        "jsonrpc": "2.0",
        "id": draw(st.sampled_from([1, "a", 2**64, "x" * LONG])),
        "method": method,
        "params": params,
    }
    if odd := draw(st.sampled_from([None, None, *call, *named])):
        (call if odd in call else named)[odd] = draw(st.sampled_from(ODD_VALUES))
    return call


@st.composite
def bodies(draw):
    """Return a JSON-RPC request or a batch, which may be damaged in one place."""
    body = json.dumps(draw(calls() | st.lists(calls(), max_size=2))).encode()
    if draw(st.integers(0, 4)) < 4:
        return body
    place = draw(st.integers(0, len(body) - 1))
    return body[:place] + draw(st.binary(max_size=2)) + body[place + 1 :]


@st.composite
def forms(draw):
    """Return a method, and arguments as in a URL."""
    method = draw(st.sampled_from([*PARAMETERS, "subscribe"]))
    arguments = draw(st.fixed_dictionaries({}, optional=dict.fromkeys(SIGNATURES[method], FORM_VALUES)))
    return method, b"&".join(name.encode() + b"=" + value for name, value in arguments.items())


def check_replies(data: bytes | str) -> None:
    """Assert that a message is a short JSON-RPC reply, or a batch of them."""
    assert len(data) < LONG // 2, "the reply repeats a long part of the request"
    assert data[:1] in (b"{", b"[", "{", "["), data
    parsed = json.loads(data)
    for reply in parsed if isinstance(parsed, list) else [parsed]:
        assert reply.keys() in ({"jsonrpc", "id", "result"}, {"jsonrpc", "id", "error"})
        assert "result" in reply or reply["error"].keys() == {"code", "message", "data"}


async def check_post(node, path: str, body: bytes) -> None:
    response = await node._http.post(f"{node.url}/{path}", content=body)
    if response.content or path:  # a notification has no reply
        check_replies(response.content)


async def check_websocket(node, body: bytes) -> None:
    async with connect(node.url.replace("http", "ws") + "/websocket", proxy=None) as websocket:
        with suppress(ConnectionClosed):
            await websocket.send(body)
            await websocket.send('{"id": "last", "method": "health"}')
            while '"id":"last"' not in (message := await websocket.recv()):
                check_replies(message)
            return
    assert len(body) < 16, "only a message that is too short for a request closes the WebSocket"


def test_a_long_identifier_is_not_repeated():
    with idle_node() as (node, run):
        run(check_post, node, "", json.dumps({"id": "x" * LONG, "method": "health"}).encode())


@pytest.mark.quick("websocket")
@pytest.mark.parametrize("way", ["post", "form", "websocket"])
def test_every_request_gets_a_short_and_well_formed_reply(way):
    with idle_node() as (node, run):
        node.application.edits["query"] = lambda *_: {}  # the example repeats the key

        @settings(SEARCH, max_examples=3 * SEARCH.max_examples // 4)
        @given(forms() if way == "form" else st.tuples(st.just(""), bodies()))
        def search(request):
            run(check_websocket, node, request[1]) if way == "websocket" else run(check_post, node, *request)

        with warnings.catch_warnings():  # the warning would replace the failure of a long request
            warnings.filterwarnings("ignore", "Generating overly large repr")
            search()
        assert node.error is None
