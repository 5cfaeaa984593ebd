"""Both clients against served nodes, through proxies that lose, delay and forge responses."""

import asyncio
import gzip
import logging
import math
import os
import pickle
import re
import sys
import traceback
from contextlib import aclosing, suppress

import anyio
import pytest

from bftkit import Client, Cluster, Replicated, SigningKey, command, query
from bftkit.apps.backlog import Backlog
from bftkit.apps.replicated import BlockingClient, Call, Caller, Change, ErrorCode, Governance, Limits, encode_call
from bftkit.apps.replicated.batteries import Lock, Locks
from bftkit.apps.replicated.client import async_http, blocking_http, retry
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.http import HttpConfig, serve
from bftkit.apps.serving.limits import MAX_CONNECTIONS
from bftkit.core.ids import canonical
from bftkit.errors import (
    BftkitError,
    CallConflict,
    CallExpired,
    ClientError,
    CommandFailed,
    ConfigurationError,
    NotAccepted,
    NotReady,
    OutcomeUnknown,
    QuotaExceeded,
    Rejected,
    TransactionRejected,
)
from tests.apps.replicated.client.parts import BOTH, HANG, LOSE, blocking, problem, response, served
from tests.apps.replicated.http.parts import PATIENCE_S, Market, Paid, TooRich, site_at, until
from tests.apps.replicated.http.test_server import trusting, write_certificate
from tests.apps.replicated.node.parts import KEYS, Group

pytestmark = [pytest.mark.anyio, pytest.mark.network]
both = pytest.mark.parametrize("connect", BOTH)


def identity(request):
    """Return the lane, the number, the expiry and the body of a request. Each attempt has a timeout of its own."""
    head, _, body = request.partition(b"\r\n\r\n")
    return *re.findall(rb"(?im)^(?:idempotency-key|bftkit-(?!timeout)\w+): (\S+)", head), body


@both
async def test_calls_have_the_results_and_errors_of_a_node(connect):
    async with served() as chain, connect(chain.urls, chain.token) as opened:
        client = opened.within(PATIENCE_S)
        assert await client.call(Market.deposit, "ann", 999) == 999
        assert await client.call(Market.who) == ("local", "eve")
        assert await client.stale.call(Market.balance, "bob") == 0
        assert b"stale=true" in chain.proxies[0].requests[-1]
        assert (await client.call(Governance.status)).version == 1
        assert (await opened.status())["genesis_hash"] == chain.cluster.genesis.hash.hex()
        for error, *call in [
            (TooRich, Market.balance, "ann"),
            (Rejected, Market.deposit, "ann", 0),
            (Rejected, Market.close),
            (Rejected, Market.deposit, "a" * (2 << 20), 1),
            (CommandFailed, Market.divide, 0),
        ]:
            with pytest.raises(error):
                await client.call(*call)


@both
@pytest.mark.parametrize("is_signed", [False, True])
async def test_the_same_request_goes_round_the_nodes_and_runs_once(connect, is_signed):
    keys = [SigningKey.generate() for _ in range(2)]
    async with served(nodes=keys, accounts=["local", "other" if is_signed else "local"]) as chain:
        first, second = chain.proxies
        first.faults += [LOSE, problem(429, "busy"), response(200, b"<html>")]
        second.faults += [LOSE, problem(503, "not_ready"), response(502)]
        options = {"key": keys[0], "account": "local"} if is_signed else {"token": chain.token}
        async with connect(chain.urls, **options) as client:
            assert await client.within(PATIENCE_S).call(Market.deposit, "ann", 5) == 5
        assert await chain.cluster.within(PATIENCE_S).call(Market.balance, "ann") == 5
        assert len(sent := first.requests + second.requests) == 7
        assert len(set(map(identity, sent))) == 1


@both
async def test_a_node_that_hangs_or_is_down_is_left(connect, monkeypatch):
    monkeypatch.setattr(retry, "LONGEST_ATTEMPT_S", 1)
    async with served(nodes=3) as chain, connect(chain.urls, chain.token) as client:
        await chain.proxies[0].stop()
        chain.proxies[1].faults += [HANG] * 100
        assert await client.within(PATIENCE_S).call(Market.deposit, "ann", 5) == 5
        assert await client.within(PATIENCE_S).call(Market.balance, "ann") == 5


REFUSALS = [
    (problem(401, "unauthorized"), OutcomeUnknown),
    (problem(400, "malformed"), OutcomeUnknown),
    (problem(410, "expired"), CallExpired),
    (problem(429, "quota"), QuotaExceeded),
    (response(200, canonical(CommandFailure("", "", (ErrorCode.COMMAND_TOO_LARGE,), ("2", "1")))), OutcomeUnknown),
]


@both
async def test_a_refusal_after_a_lost_response_leaves_the_outcome_unknown(connect):
    async with served(nodes=1) as chain, connect(chain.urls, chain.token) as opened:
        client, (proxy,) = opened.within(PATIENCE_S), chain.proxies
        for count, (refusal, kind) in enumerate(REFUSALS, 1):
            proxy.faults += [LOSE, refusal]
            with pytest.raises(ClientError) as failure:
                await client.call(Market.deposit, "ann", 1)
            assert type(failure.value) is kind
            assert await client.call(Market.deposit, "bob", 1) == count
            assert identity(proxy.requests[-1])[0] != failure.value.call.lane.encode()
            proxy.faults += [problem(401, "unauthorized")]
            with pytest.raises(OutcomeUnknown):
                await client.resubmit(Market.deposit, failure.value.call)
            call = pickle.loads(pickle.dumps(failure.value)).call
            assert await client.resubmit(Market.deposit, call) == count


@both
async def test_a_lane_is_used_again_after_a_result(connect):
    async with served(nodes=1) as chain, connect(chain.urls, chain.token) as client:
        with pytest.raises(Rejected):
            await client.within(PATIENCE_S).call(Market.deposit, "ann", 0)
        await client.within(PATIENCE_S).call(Market.deposit, "ann", 1)
        (lane, first, *_), (same, second, *_) = map(identity, chain.proxies[0].requests)
        assert (lane, first, second) == (same, b"1", b"2")
        old = Call("", lane.decode(), 1, chain.cluster.nodes[0].now_ms() + 60_000, encode_call(Market.who))
        with pytest.raises(CallConflict):
            await client.submit_call(old, timeout=PATIENCE_S)
        for name, bad_lane in [("", "a\r\nb: c"), ("", ""), ("bob", "a")]:
            with pytest.raises(ValueError, match="invalid call"):
                await client.submit_call(Call(name, bad_lane, 1, old.expires_ms, old.command))


@both
async def test_a_call_that_reaches_no_node_has_not_run(connect):
    async with served(nodes=1) as chain:
        async with connect(chain.urls, chain.token) as client:
            await chain.proxies[0].stop()
            timeout_s = 0.2
            while True:  # on a busy machine, the time may run out before the first attempt has ended
                with pytest.raises(NotReady, match=f"{chain.urls[0]}|no attempt was made") as failure:
                    await client.within(timeout_s).call(Market.deposit, "ann", 1)
                if chain.urls[0] in str(failure.value):
                    break
                timeout_s *= 2
                assert timeout_s < PATIENCE_S
            assert not failure.value.is_final
            await chain.proxies[0].start()
            assert await client.within(PATIENCE_S).call(Market.deposit, "ann", 1) == 1
        with pytest.raises(NotReady, match="not open") as failure:
            await client.call(Market.deposit, "ann", 1)
        assert failure.value.is_final
        with pytest.raises(OutcomeUnknown, match="not open"):
            await client.submit_call(Call("", "a", 1, 0, encode_call(Market.who)))


@pytest.mark.slow
async def test_a_command_that_a_node_refuses_at_its_limit_of_requests_has_not_run(monkeypatch):
    monkeypatch.setattr(retry, "LONGEST_ATTEMPT_S", PATIENCE_S)
    group = Group(1, block_interval_ms=3_600_000, app_state={"accounts": {"shop": [KEYS[0].public_key.hex()]}})
    async with (
        group.node(0, Market()) as node,
        site_at(node, max_requests=1) as site,
        Client(site.url, site.eve) as opened,
        anyio.create_task_group() as tasks,
    ):
        client = opened.within(PATIENCE_S)
        await node.validator.wait_for_height(1)
        tasks.start_soon(client.call, Market.deposit, "ann", 1)  # waits for the next block, in the only place
        await until(lambda: node.validator.status().mempool_transactions)
        # The timeout ends in the first pause. An attempt that it cut short would rightly leave the outcome unknown.
        monkeypatch.setattr(retry, "FIRST_PAUSE_S", PATIENCE_S)
        monkeypatch.setattr(retry, "LONGEST_PAUSE_S", PATIENCE_S)
        for _ in range(5):
            with pytest.raises(NotReady, match="requests and WebSockets open") as failure:
                await client.call(Market.deposit, "bob", 1)
            assert not failure.value.is_final
        assert node.validator.status().mempool_transactions == 1
        tasks.cancel_scope.cancel()


async def test_closing_ends_the_calls_in_flight():
    async def call():
        with pytest.raises((OutcomeUnknown, NotReady)) as failure:
            await client.submit(encode_call(Market.who), timeout=PATIENCE_S)
        errors.append(type(failure.value))

    errors, count = [], async_http.MAX_REQUESTS
    async with served(nodes=1) as chain:
        chain.proxies[0].faults += [HANG] * count
        async with anyio.create_task_group() as tasks, Client(chain.urls, chain.token) as client:
            await client.status(timeout=PATIENCE_S)
            for _ in range(count + 1):
                tasks.start_soon(call)
            await until(lambda: len(chain.proxies[0].requests) == count)
    assert (errors.count(OutcomeUnknown), errors.count(NotReady)) == (count, 1)


@both
async def test_a_key_signs_for_itself_and_gets_a_proof(connect):
    key = SigningKey.generate()
    async with served() as chain, connect(chain.urls, key=key, genesis_hash=chain.cluster.genesis.hash) as client:
        assert await client.within(PATIENCE_S).call(Market.who) == (key.public_key.hex(), "")
        with pytest.raises(TransactionRejected):
            await client.within(PATIENCE_S).call(Market.deposit, "ann", 1)
        call, proof = await client.submit_with_proof(encode_call(Market.who), timeout=PATIENCE_S)
        verified, caller = proof.verify(chain.cluster.genesis), Caller(key.public_key.hex())
        assert verified.result(Market.who, caller, call) == caller
        await chain.cluster.within(PATIENCE_S).call(Market.deposit, "ann", 3)
        proof = await client.prove_row(Market.accounts, "ann", timeout=PATIENCE_S)
        assert proof.verify(chain.cluster.genesis).row(Market.accounts, "ann") == 3


@both
async def test_no_call_goes_to_another_chain(connect):
    async with served(nodes=1) as chain, served(nodes=1) as other:
        async with connect(other.urls, key=SigningKey.generate(), genesis_hash=chain.cluster.genesis.hash) as client:
            with pytest.raises(BftkitError) as failure:
                await client.within(PATIENCE_S).call(Market.who)
            assert (type(failure.value), "its genesis is" in str(failure.value)) == (ConfigurationError, True)
        chain.proxies[0].faults += [LOSE]
        async with connect(chain.urls + other.urls, key=SigningKey.generate()) as client:
            await client.within(PATIENCE_S).call(Market.who)
        assert other.proxies[0].requests == []


@both
async def test_no_redirect_is_followed_and_no_text_has_the_token(connect):
    async with served() as chain, connect(chain.urls[0], chain.token) as client:
        first, second = chain.proxies
        moved = response(307, header=f"Location: {second.url}/events")
        first.faults += [moved, moved, problem(403, "forbidden", f"Bearer {chain.token}")]
        texts = [repr(client)]
        for operation in (
            lambda: anext(client.events(Paid)),
            *[lambda: client.within(PATIENCE_S).call(Market.balance, "ann")] * 2,
        ):
            with pytest.raises(ConfigurationError) as failure:
                await operation()
            texts += [repr(failure.value), *traceback.format_exception(failure.value)]
        for urls, token in [(chain.urls, chain.token + "\n"), (f"http://eve:{chain.token}@a", None)]:
            with pytest.raises(ConfigurationError) as failure:
                connect(urls, token)
            texts.append(repr(failure.value))
        assert second.requests == []
        assert chain.token not in "".join(texts)


@both
async def test_https_needs_the_authority_and_the_client_certificate(connect, tmp_path):
    server, own = tmp_path / "server.pem", tmp_path / "own.pem"
    authority, stranger = write_certificate(server), write_certificate(own)
    config = HttpConfig("127.0.0.1:0", public=True, tls_certificate=server, tls_client_ca=own)
    async with Cluster.in_memory(1, Market, engine="raft") as cluster, serve(cluster.nodes[0], config) as site:
        await cluster.within(PATIENCE_S).call(Market.deposit, "ann", 1)
        for tls in (None, trusting(authority), trusting(stranger, own)):
            async with connect(site.url, tls=tls) as client:
                with pytest.raises(NotReady):
                    await client.status(timeout=0.2)
        async with connect(site.url, tls=trusting(authority, own)) as client:
            assert await client.within(PATIENCE_S).call(Market.balance, "ann") == 1
            async with aclosing(client.watch(Market.balance, "ann")) as answers:
                assert await anext(answers) == 1


class Other(Replicated):
    @command
    def deposit(self, name: str, amount: float, times: int = 1) -> str:
        return name

    @query
    def missing(self) -> None: ...


@both
async def test_a_method_that_does_not_match_the_schema_is_not_sent(connect):
    async with served(nodes=1) as chain, connect(chain.urls, chain.token) as client:
        with pytest.raises(Rejected, match="does not match the chain's class"):
            await client.within(PATIENCE_S).call(Other.deposit, "ann", 1.0)
        assert chain.proxies[0].requests == []
        with pytest.raises(Rejected, match="no method 'missing'") as no_query:
            await client.within(PATIENCE_S).call(Other.missing)
        with pytest.raises(Rejected, match="no method 'act'") as no_command:
            await client.within(PATIENCE_S).call(First.act)
        assert (no_query.value.code, no_command.value.code) == (ErrorCode.NO_SUCH_QUERY, ErrorCode.NO_SUCH_COMMAND)


class First(Replicated, name="versions"):
    @command
    def act(self) -> None: ...

    @query
    def old(self) -> int:
        return 1


class Second(First, name="versions", version=2, previous=First):
    @query
    def missing(self) -> int:
        return 2


async def test_a_client_follows_an_upgrade():
    async with served(First, nodes=1) as chain, Client(chain.urls) as opened:
        client, cluster = opened.within(PATIENCE_S), chain.cluster
        assert await client.call(First.old) == 1
        with pytest.raises(Rejected, match="no method 'missing'"):
            await client.call(Second.missing)
        await cluster.stop_node(0)
        async with serve(await cluster.start_node(0, Second), HttpConfig("127.0.0.1:0", public=True)) as server:
            chain.proxies[0].node_port = int(server.url.rpartition(":")[2])
            await cluster.within(PATIENCE_S).call(Governance.approve, Change(version=2))
            await until(lambda: cluster.nodes[0].program.version == 2)
            assert (await client.call(First.old), await client.call(Second.missing)) == (1, 2)
            with pytest.raises(Rejected, match="does not match"):
                await client.call(Other.missing)


@both
async def test_events_resume_without_a_gap_or_a_repetition(connect):
    async def deposit(amount):
        await chain.cluster.within(PATIENCE_S).call(Market.deposit, "ann", amount)

    async def amount():
        with anyio.fail_after(PATIENCE_S):
            return (await anext(events))[1][0].amount

    async with served() as chain, connect(chain.urls, chain.token) as client:
        await deposit(1)
        async with aclosing(client.events(Paid, after=0)) as events:
            assert await amount() == 1
            for number, proxy in enumerate(chain.proxies * 2, 2):
                await proxy.cut()
                await deposit(number)
                assert await amount() == number
            chain.tokens.revoke("eve")
            with pytest.raises(ConfigurationError, match="token"):
                await amount()


async def test_events_from_now_resume_at_their_start():
    async def listen(attempt, request):
        paths.append(request.path)
        yield canonical([7, 0, []])
        yield retry.Failure("lost" if len(paths) == 1 else "malformed", "")

    paths = []
    async with served(nodes=1) as chain, Client(chain.urls) as client:
        client._parts()[0].listen = listen
        with pytest.raises(ValueError, match=chain.urls[0]):
            await anext(client.events(Paid))
    assert paths == ["/events", "/events?after=7"]


@both
async def test_a_stale_watch_resumes_behind_the_barrier(connect):
    async with served() as chain, connect(chain.urls, chain.token) as client:
        async with aclosing(client.stale.watch(Market.balance, "ann")) as answers:
            assert await anext(answers) == 0
            await chain.proxies[0].cut()
            await chain.cluster.within(PATIENCE_S).call(Market.deposit, "ann", 1)
            assert await anext(answers) == 1
            await chain.cluster.within(PATIENCE_S).call(Market.deposit, "ann", 998)
            with pytest.raises(TooRich):
                await anext(answers)
        assert [b"stale=true" in proxy.requests[0] for proxy in chain.proxies] == [True, False]


@both
async def test_a_watch_leaves_a_silent_node_and_ends_with_its_client(connect, monkeypatch):
    async def wait():
        with pytest.raises(NotReady, match="not open"):
            await anext(answers)

    for module in (async_http, blocking_http):
        monkeypatch.setattr(module, "PING_S", 0.3)
    with anyio.fail_after(PATIENCE_S):
        async with served() as chain, anyio.create_task_group() as tasks, connect(chain.urls) as client:
            answers = client.watch(Market.balance, "ann")
            assert await anext(answers) == 0
            chain.proxies[0].is_frozen = True
            await chain.cluster.within(PATIENCE_S).call(Market.deposit, "ann", 1)
            assert await anext(answers) == 1
            tasks.start_soon(wait)
            await anyio.lowlevel.checkpoint()


async def test_a_blocking_client_that_is_closed_during_a_pause_sends_nothing_more(monkeypatch):
    async def sleep(*_):
        client.blocking.close()

    monkeypatch.setattr(blocking_http.BlockingConnections, "sleep", sleep)
    async with served(nodes=1) as chain, blocking(chain.urls) as client:
        chain.proxies[0].faults += [response(502)]
        with pytest.raises(NotReady, match="not open"):
            await anext(client.watch(Market.balance, "ann"))


async def test_a_battery_works_over_a_client():
    async def hold():
        async with Lock(client, "door", ttl=PATIENCE_S):
            order.append("in")
            await client.status(timeout=PATIENCE_S)
            order.append("out")

    order = []
    async with served(Locks) as chain, Client(chain.urls, chain.token) as client, anyio.create_task_group() as tasks:
        tasks.start_soon(hold)
        tasks.start_soon(hold)
    assert order == ["in", "out"] * 2


async def test_threads_share_a_blocking_client():
    async def deposit():
        totals.extend([await client.within(PATIENCE_S).call(Market.deposit, "ann", 1) for _ in range(5)])

    totals = []
    async with served() as chain, blocking(chain.urls, chain.token) as client, anyio.create_task_group() as tasks:
        chain.proxies[0].faults += [None] * 10 + [LOSE] * 5
        for _ in range(8):
            tasks.start_soon(deposit)
    assert sorted(totals) == list(range(1, 41))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_process_has_its_own_lanes():
    def fork():
        assert client.call(Market.deposit, "ann", 1) == 1
        if (child := os.fork()) == 0:
            try:
                client.call(Market.deposit, "ann", 1)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        return client.call(Market.deposit, "ann", 1)

    async with served(nodes=1) as chain:
        with BlockingClient(chain.urls, chain.token).within(PATIENCE_S) as client:
            assert await anyio.to_thread.run_sync(fork) == 3


@pytest.mark.parametrize(
    "options",
    [{"urls": []}, {"urls": "a:80"}, {"urls": "http://a:99999"}, {"account": "a"}, {"key": b""}, {"genesis_hash": "0"}],
)
def test_invalid_arguments_are_refused(options):
    with pytest.raises(ConfigurationError):
        Client(**{"urls": "http://a"} | options)


def test_a_missing_extra_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    with pytest.raises(ConfigurationError, match=r"pip install '\.\[client\]' in a checkout"):
        Client("http://a")


@both
async def test_a_compressed_or_overlong_response_is_not_used(connect, monkeypatch):
    for module in (async_http, blocking_http):
        monkeypatch.setattr(module, "MAX_RESPONSE_BYTES", 100_000)
    async with served(nodes=1) as chain, connect(chain.urls, chain.token) as client:
        compressed = response(200, gzip.compress(canonical(b"forged")), "Content-Encoding: gzip")
        endless = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % 2**60 + bytes(300_000)
        chain.proxies[0].faults += [compressed, response(200, canonical(bytes(100_000))), endless]
        assert await client.query(encode_call(Market.balance, "al"), timeout=PATIENCE_S) == canonical(0)


@both
@pytest.mark.parametrize("start", [b"A: ", b"Content-Length: 1000000\r\n\r\n"], ids=["head", "body"])
async def test_single_bytes_do_not_extend_the_timeout(connect, start):
    async def drip(_, writer):
        writers.append(writer)
        with suppress(OSError):
            writer.write(b"HTTP/1.1 200 OK\r\n" + start)
            while not writer.is_closing():
                writer.write(b"a")
                await writer.drain()
                await anyio.sleep(0.01)

    writers = []
    async with await asyncio.start_server(drip, "127.0.0.1", 0) as server:
        try:
            async with connect(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}") as client:
                with anyio.fail_after(PATIENCE_S), pytest.raises(NotReady):
                    await client.status(timeout=0.3)
        finally:
            for writer in writers:
                writer.transport.abort()
            await anyio.lowlevel.checkpoint()


@both
async def test_a_websocket_logs_no_token(connect, caplog):
    caplog.set_level(logging.DEBUG)
    async with served(nodes=1) as chain, connect(chain.urls, chain.token) as client:
        async with aclosing(client.watch(Market.balance, "al")) as balances:
            assert await anext(balances) == 0
        assert chain.token not in caplog.text


def test_by_default_a_client_fits_its_token_and_can_fill_a_block():
    assert Limits().max_calls_per_block < async_http.MAX_SLOW_REQUESTS < MAX_CONNECTIONS // 2


@pytest.mark.parametrize(("slow_s", "is_command", "slots"), [(1e-6, True, 5), (math.inf, True, 2), (1e-6, False, 2)])
async def test_only_slow_commands_raise_the_number_of_open_requests(monkeypatch, slow_s, is_command, slots):
    for name, value in {"MAX_REQUESTS": 2, "MAX_SLOW_REQUESTS": 5, "SLOW_S": slow_s}.items():
        monkeypatch.setattr(async_http, name, value)
    async with served(nodes=1) as chain, Client(chain.urls, chain.token) as client:
        async with anyio.create_task_group() as tasks:
            for _ in range(12):
                tasks.start_soon(
                    client.within(PATIENCE_S).call, *([Market.who] if is_command else [Market.balance, "eve"])
                )
        assert [each._value for each in client._parts()[0]._slots.values()] == [slots]


async def test_a_client_refuses_a_read_behind_its_own_queue_of_reads(monkeypatch):
    async def ask():
        try:
            answers.append(await client.query(encode_call(Market.balance, "eve"), timeout=PATIENCE_S))
        except NotAccepted as error:
            refusals.append(str(error))

    answers, refusals = [], []
    async with served(nodes=1) as chain, Client(chain.urls, chain.token) as client:
        monkeypatch.setattr(Backlog, "wait_s", lambda _, ahead, timeout: ahead * timeout / 2)
        async with anyio.create_task_group() as tasks:
            for _ in range(5):
                tasks.start_soon(ask)
    assert len(answers) == 2 and ["was not sent" in each for each in refusals] == [True] * 3
