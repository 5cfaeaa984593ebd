"""A request needs a valid token of the node's account, with the right for what the node will run."""

import json

import anyio
import pytest
from websockets.asyncio.client import connect

from bftkit.apps.garbage import Garbage
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.http import TokenFile
from bftkit.apps.replicated.http.admission import Capacity
from bftkit.apps.replicated.http.problems import Problem
from bftkit.apps.replicated.http.users import MAX_UNSENT_BYTES, SMALL_BYTES, User
from bftkit.apps.serving.limits import MAX_CONNECTIONS
from bftkit.chain import FileStorage
from bftkit.errors import ConfigurationError
from tests.apps.replicated.http.parts import Market, code_of, message_of, result_of, running
from tests.apps.replicated.http.test_api import signed
from tests.apps.serving.parts import rest_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]

UNAUTHORIZED, FORBIDDEN = (401, "unauthorized"), (403, "forbidden")
READS = {"balance", "bftkit.status", "blocks", "pages", "proofs", "metrics", "events", "watch"}
ANY_TOKEN = {"status", "schema", "openapi.json"}


async def allowed(site, token):
    """Try everything, and return what has not been refused."""
    responses = {
        "deposit": await site.call("deposit", token, name="al", amount=1),
        "who": await site.post("/calls/who", encode_call(Market.who), token),
        "balance": await site.get("/calls/balance?name=al", token),
        "bftkit.status": await site.call("bftkit.status", token),
        "bftkit.approve": await site.call("bftkit.approve", token, change=None),
        "bftkit.change_keys": await site.call("bftkit.change_keys", token, add=[], remove=[]),
        "transactions": await site.post("/transactions", signed(site.node, encode_call(Market.who)), token),
        "proofs": await site.request("POST", "/proofs", token, json={"field": "motto"}),
        "blocks": await site.get("/blocks/1", token),
        "pages": await site.get("/blocks", token),
    }
    responses |= {name: await site.get(f"/{name}", token) for name in (*ANY_TOKEN, "metrics")}
    statuses = {name: response.status_code for name, response in responses.items()}
    for name, path in (("events", "/events"), ("watch", "/watch/balance?name=al")):
        async with site.socket(path, token) as socket:
            statuses[name] = (await message_of(socket)).get("status", 200)
    assert set(statuses.values()) <= {200, 401, 403}
    return {name for name, status in statuses.items() if status == 200}


async def test_each_right_allows_only_its_own_routes_and_methods():
    async with running() as site:
        for right, expected in {
            "read": READS,
            "write": {"deposit", "who"},
            "relay": {"transactions"},
            "govern": {"bftkit.approve", "bftkit.change_keys"},
            "call:who": {"who"},
            "call:balance": {"balance", "watch"},
            "call:bftkit.approve": {"bftkit.approve"},
        }.items():
            assert await allowed(site, site.add(right.replace(":", "-"), right)) == expected | ANY_TOKEN, right
        assert await allowed(site, site.eve) == READS | ANY_TOKEN | {"deposit", "who", "transactions"}
        await site.logs("the token read lacks a right (from 127.0.0.1")


async def test_the_api_is_private_by_default():
    async with running() as site:
        foreign = site.tokens.add("other", "mallory")
        for token in ("", "wrong", foreign, f"{site.node.account}.{foreign.partition('.')[2]}"):
            assert await allowed(site, token) == set()
        assert sum("has been refused" in line for line in site.log) == 1
        assert not any(foreign in line for line in site.log)


async def test_a_public_node_opens_only_reads_and_transactions():
    async with running(public=True) as site:
        assert await allowed(site, "") == READS | ANY_TOKEN | {"transactions"}
        assert await allowed(site, "wrong") == set()
        assert code_of(await site.call("who", "")) == UNAUTHORIZED


async def test_the_right_is_checked_against_the_method_in_the_body():
    async with running() as site:
        token = site.add("narrow", "call:who", "call:balance")
        response = await site.post("/calls/who", encode_call(Market.deposit, "al", 1), token)
        assert code_of(response) == (400, "malformed")
        assert await site.node.call(Market.page) == {}
        assert code_of(await site.post("/calls/balance", encode_call(Market.page), token)) == (400, "malformed")
        async with site.socket("/watch/balance", token, subprotocols=["msgpack"]) as socket:
            await socket.send(encode_call(Market.page))
            assert "malformed" in str(await message_of(socket))


async def test_revocation_refuses_the_next_request_and_ends_the_open_websockets():
    async with running() as site:
        bob = site.add("bob")
        async with site.socket("/events", bob) as events, site.socket("/events") as other:
            await message_of(events), await message_of(other)
            site.tokens.revoke("bob")
            assert code_of(await site.call("who", bob)) == UNAUTHORIZED
            problem = {}
            with anyio.move_on_after(20):
                problem = await message_of(events)
            assert problem.get("code") == "unauthorized"
            await events.wait_closed()
            assert events.close_code == 4401
            await site.call("deposit", name="al", amount=1)
            assert (await message_of(other))["events"]


async def test_a_token_that_is_revoked_while_its_body_arrives_runs_nothing():
    async with running() as site:
        for path, body in [("/calls/who", b"{}"), ("/transactions", signed(site.node, encode_call(Market.who)))]:
            headers = f"Content-Length: {len(body)}", "Expect: 100-continue", "Connection: close"
            async with site.raw(site.head(f"POST {path}", *headers, token=site.add("bob"))) as (reader, writer):
                assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
                site.tokens.revoke("bob")
                await site.get("/status")
                writer.write(body)
                assert (await rest_of(reader)).startswith(b"HTTP/1.1 401")


async def test_an_edit_changes_the_rights_and_a_broken_edit_changes_nothing():
    async with running() as site, site.socket("/watch/balance?name=al") as watch:
        assert await message_of(watch) == {"result": 0}
        content = json.loads(site.tokens.path.read_text())
        site.tokens.path.write_text("{")
        assert result_of(await site.call("who"))
        await site.logs("cannot read the token file")
        content["tokens"][0]["rights"] = ["write"]
        site.tokens.path.write_text(json.dumps(content))
        assert code_of(await site.get("/calls/page")) == FORBIDDEN
        assert (await message_of(watch))["code"] == "forbidden"
        site.tokens.path.unlink()
        assert code_of(await site.call("who")) == UNAUTHORIZED


async def test_browsers_need_a_listed_origin_or_a_token():
    good, bad = "https://app.example", "https://evil.example"
    async with running(public=True, origins=[good]) as site:
        asks = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization,content-type"}
        for origin, status in [(good, 200), (bad, 400)] * 4:
            assert (await site.request("OPTIONS", "/calls/who", "", asks | {"Origin": origin})).status_code == status
        assert (await site.get("/status", "wrong", headers={"Origin": good})).headers["access-control-allow-origin"]
        for origin, offered, code in [(good, [], None), (bad, [], "forbidden"), (bad, [f"bearer.{site.eve}"], None)]:
            async with site.socket("/events", "", origin=origin, subprotocols=["json", *offered]) as socket:
                assert (socket.subprotocol, (await message_of(socket)).get("code")) == ("json", code)


async def test_a_web_page_cannot_read_a_public_node_by_dns_rebinding():
    foreign = {"Host": "other.example:8080"}
    async with running(public=True, origins=["https://app.example"]) as site:
        for path in ("/status", "/metrics", "/blocks/1", "/calls/balance?name=eve"):
            response = await site.get(path, "", headers=foreign)
            assert code_of(response) == (421, "misdirected")
            assert "host_names" in response.json()["detail"]
        await site.logs("has named a foreign host")
        port = int(site.url.rpartition(":")[2])
        async with connect("ws://other.example/events", host="127.0.0.1", port=port, proxy=None) as socket:
            assert (await message_of(socket))["code"] == "misdirected"

        assert (await site.get("/status", headers=foreign)).status_code == 200  # a page has no token
        assert (await site.get("/livez", "", headers=foreign)).status_code == 200
        for host in ("localhost:8080", "bftkit-n0.chain.svc:26657", "app.example"):
            assert (await site.get("/status", "", headers={"Host": host})).status_code == 200


async def test_a_public_node_without_origins_refuses_a_foreign_host():
    async with running(public=True, tokens=None) as site:
        path, port = "/calls/balance?name=eve", site.url.rpartition(":")[2]
        assert result_of(await site.get(path, "")) == 0
        assert code_of(await site.get(path, "", headers={"Host": f"other.example:{port}"})) == (421, "misdirected")


async def test_a_node_that_every_page_may_read_answers_to_any_host():
    async with running(public=True, origins=["*"]) as site:
        assert (await site.get("/status", "", headers={"Host": "other.example"})).status_code == 200


async def test_a_token_at_its_limit_does_not_stop_the_others():
    async with running(max_requests=2, public=True) as site:
        for token, title in ((site.eve, "the token eve"), ("", "an anonymous caller")):
            async with site.socket("/events", token) as first, site.socket("/events", token) as second:
                await message_of(first), await message_of(second)
                response = await site.get("/status", token)
                assert (code_of(response), response.headers["retry-after"]) == ((429, "busy"), "1")
                assert result_of(await site.call("who", site.add(f"bob{len(title)}")))
                await site.logs(f"{title} has reached its limit")
            while (await site.get("/status", token)).status_code != 200:
                await anyio.sleep(0.01)


@pytest.mark.parametrize(("body_bytes", "shares"), [(0, [4_096, 2_048, 1_024]), (1 << 20, [256, 128, 64])])
async def test_by_default_each_user_takes_at_most_half_of_what_is_left(body_bytes, shares):
    capacity, everyone = Capacity(MAX_CONNECTIONS, None), [User(None, Garbage()) for _ in shares]
    for _ in range(2):
        for user in everyone:
            with pytest.raises(Problem, match="WebSockets"):
                for _ in range(MAX_CONNECTIONS):
                    capacity.take(user, body_bytes)
        assert [user.requests for user in everyone] == shares
        for user in everyone:
            while user.requests:
                capacity.give_back(user, body_bytes)


async def test_large_bodies_and_websockets_share_the_memory_and_small_calls_pass(monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.http.admission.MAX_REQUEST_BYTES", 2 << 20)
    async with running() as site, site.socket("/events") as socket:
        await message_of(socket)
        assert code_of(await site.post("/transactions", bytes(SMALL_BYTES + 1))) == (429, "busy")
        assert result_of(await site.call("who"))
        assert code_of(await site.post("/transactions", bytes(SMALL_BYTES + 1), site.add("bob")))[0] != 429


async def test_a_user_with_too_many_unread_bytes_gets_only_small_responses():
    user = User(None, Garbage())
    with user.holding(MAX_UNSENT_BYTES + 1), user.holding(SMALL_BYTES), pytest.raises(Problem, match="unread"):
        user.holding(SMALL_BYTES + 1).__enter__()
    with user.holding(SMALL_BYTES + 1):
        pass


async def test_the_token_file_has_no_secret_and_refuses_what_is_ambiguous(tmp_path):
    tokens = TokenFile(tmp_path / "tokens.json")
    token = tokens.add("acme", "eve", "read")
    assert token.startswith("acme.")
    assert token.removeprefix("acme.") not in tokens.path.read_text()
    for arguments in [("acme", "eve"), ("acme", ""), ("acme", "a\n"), ("Acme", "bob"), ("acme", "bob", "admin")]:
        with pytest.raises(ConfigurationError):
            tokens.add(*arguments)
    with pytest.raises(ConfigurationError, match="separate string"):
        tokens.add("acme", "bob", ["read"])
    with pytest.raises(ConfigurationError, match="not the token itself") as raised:
        tokens.revoke(token)
    assert token not in f"{raised.value} {raised.value.__cause__}"
    lock = FileStorage(tmp_path).lock("tokens.json.lock")
    with pytest.raises(ConfigurationError, match="another program"):
        tokens.revoke("eve")
    lock.release()
    assert tokens.rights() == {"eve": ("read",)}
