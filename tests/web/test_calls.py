"""Commands, queries, blocks and proofs over HTTP."""

import json
import ssl
import time

import anyio
import httpx
import pytest
import trustme
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from bftkit import Client, ConfigurationError
from bftkit.app.typed.row_proof import RowProof
from bftkit.cli.options import as_plain
from bftkit.web import GatewaySettings, Right, Tokens, app, serving
from bftkit.web.page import sampler
from tests.web.market import Market, OddMarket, Offer, bearer, code_of, running, site_of, token_of_eve

pytestmark = [pytest.mark.anyio, pytest.mark.network]
JSON = {"Content-Type": "application/json"}


async def test_a_command_and_a_query_take_arguments_by_name(site):
    done = (await site.command("deposit", name="7", amount=5.0)).json()
    assert done["result"] == 5
    for answer in (
        await site.http.get("/queries/balance?name=7"),
        await site.http.post("/queries/balance", json={"name": "7"}),
    ):
        assert answer.json()["result"] == 5
        assert answer.json()["height"] >= done["height"]
    page = await site.http.get("/queries/page", params={"limit": 1, "only": '["7"]'})
    assert page.json()["result"] == {"7": 5}
    assert (await site.http.get("/queries/pairs")).json()["result"] == {'["a", 1]': 2}


async def test_a_dataclass_shows_the_attributes_that_have_their_default(site, client):
    expected = {"north": [{"name": "a", "rent": 5}, {"name": "b", "rent": 7}]}
    assert (await site.http.get("/queries/stalls")).json()["result"] == expected
    assert as_plain(await client.call(OddMarket.stalls)) == expected


@pytest.mark.parametrize(
    ("method", "path", "body", "expected"),
    [
        ("POST", "/commands/deposit", '{"name": "a", "amount": 0}', (409, "rejected")),
        ("POST", "/commands/divide", '{"by": 0}', (500, "failed")),
        ("POST", "/commands/deposit", '{"name": "a"}', (400, "malformed")),
        ("POST", "/commands/deposit", '{"name": "a", "amount": 1, "more": 1}', (400, "malformed")),
        ("POST", "/commands/deposit", '{"name": "a", "amount": 1e99}', (400, "malformed")),
        ("POST", "/commands/deposit", b'{"name": "\xff", "amount": 1}', (400, "malformed")),
        pytest.param(
            "POST", "/commands/deposit", '{"name": "' + "a" * 70_000 + '", "amount": 1}', (413, "too_large"), id="call"
        ),
        pytest.param("POST", "/commands/deposit", " " * 140_000, (413, "too_large"), id="body"),
        ("POST", "/commands/deposit", '{"name": "a", "amount": 1.5}', (400, "malformed")),
        ("POST", "/commands/close", "", (404, "not_found")),
        ("POST", "/commands/balance", '{"name": "a"}', (404, "not_found")),
        ("GET", "/queries/who", "", (404, "not_found")),
        ("GET", "/commands/who", "", (405, "method_not_allowed")),
        ("GET", "/queries/page?limit=x", "", (400, "malformed")),
        ("GET", "/queries/page?only=x", "", (400, "malformed")),
        ("GET", "/queries/balance?name=a&name=b", "", (400, "malformed")),
        ("GET", "/blocks/0", "", (400, "malformed")),
        ("GET", "/blocks/999999", "", (404, "not_found")),
        ("GET", "/proofs/offers/a/b", "", (400, "malformed")),
        ("GET", "/proofs/bftkit.keys/00", "", (404, "not_found")),
        ("GET", "/events?after=-1", "", (400, "malformed")),
        ("GET", "/events?from=0", "", (400, "malformed")),
        ("GET", "/blocks?kind=Paid", "", (400, "malformed")),
        ("GET", "/events?kind=Paid&kind=Payd", "", (400, "malformed")),
        ("GET", "/events?after=1&after=2", "", (400, "malformed")),
        ("GET", "/watch/balance?name=a&after=1&after=2", "", (400, "malformed")),
        ("POST", "/queries/page?limit=1", "{}", (400, "malformed")),
        ("GET", "/queries/page", '{"limit": 1}', (400, "malformed")),
        ("POST", "/commands/deposit?times=2", '{"name": "a", "amount": 1}', (400, "malformed")),
        ("POST", "/commands/deposit", '{"name": "a", "amount": 1, "amount": 2}', (400, "malformed")),
        ("GET", "/nothing", "", (404, "not_found")),
    ],
)
async def test_an_error_is_a_problem_with_a_code(site, method, path, body, expected):
    assert code_of(await site.http.request(method, path, content=body, headers=JSON)) == expected


async def test_every_route_refuses_an_unknown_parameter(site, directory):
    headers = bearer(Tokens.of_client(directory).add("all", tuple(Right)))
    routes = [each for each in site.gateway._routes.routes if isinstance(each, Route)]
    for route in (each for each in routes if each.path_format not in ("/", "/page/{name}")):
        path = route.path_format.format_map(dict.fromkeys(route.param_convertors, "page"))
        for method in set(route.methods or ()) - {"HEAD"}:
            response = await site.http.request(method, f"{site.url}{path}?height=1", headers=headers)
            assert code_of(response) == (400, "malformed"), path
            assert "parameter 'height'" in response.json()["detail"]


async def test_a_body_must_be_declared_as_json(site):
    assert code_of(await site.http.post("/commands/who", content="{}")) == (415, "not_json")


async def test_each_token_is_one_caller_in_every_gateway_with_few_clients(site, directory, client):
    tokens = Tokens.of_client(directory)
    texts = {"eve": token_of_eve(directory), "bob": tokens.add("bob")}
    keys = {token.name: token.public_key.hex() for token in Tokens.of_client(directory)}
    assert len({*keys.values(), client.public_key.hex()}) == len(keys) + 1
    async with site_of(directory, client, clients=1) as other:
        for where, name in [(site, "bob"), (other, "bob"), (other, "eve"), (other, "bob")]:
            assert (await where.command("who", token=texts[name])).json()["result"] == keys[name]
        assert len(other.gateway._calls.clients._slots) == 1
    tokens.withdraw("bob")
    assert code_of(await site.command("who", token=texts["bob"])) == (401, "unauthorized")


async def test_a_key_is_executed_once_at_the_same_time_through_two_gateways_and_after_a_restart(
    site, directory, client
):
    answers = []

    async def send(where):
        answers.append(await where.command("deposit", key="order-1", name="once", amount=5))

    async with site_of(directory, client) as other, anyio.create_task_group() as tasks:
        for where in (site, other) * 4:
            tasks.start_soon(send, where)
    async with site_of(directory, client) as restarted:
        await send(restarted)
    assert {answer.text for answer in answers} == {answers[0].text}
    assert [answer.headers.get("idempotent-replayed") for answer in answers].count("true") == 8
    assert code_of(await site.command("deposit", key="order-1", name="once", amount=6)) == (422, "key_reused")
    assert code_of(await site.command("who", key="two words")) == (400, "malformed")
    assert (await site.http.get("/queries/balance?name=once")).json()["result"] == 5
    refusals = [await site.command("deposit", key="order-2", name="once", amount=0) for _ in range(2)]
    assert [code_of(each) for each in refusals] == [(409, "rejected")] * 2
    assert refusals[0].text == refusals[1].text


async def test_a_block_shows_calls_results_and_events(site):
    height = await site.deposit("shown", 3, key="shown")
    block = (await site.http.get(f"/blocks/{height}")).json()
    (call,) = block["commands"]
    assert (call["name"], call["result"]) == ("deposit", 3)
    assert call["arguments"] == {"name": "shown", "amount": 3, "times": 1}
    assert block["events"] == [
        {"command": 0, "hook": None, "kind": "Paid", "data": {"name": "shown", "amount": 3, "note": "none"}}
    ]
    assert block["hash"] == (await site.client.block_at(height)).hash.hex()


async def test_a_proof_can_be_verified_without_the_gateway(site, directory, tmp_path):
    await site.command("offer", name="a/b", number=-2, offer={"price": 4})
    answer = (await site.http.get("/proofs/offers/a%2Fb/-2")).json()
    assert (answer["exists"], answer["row"]) == (True, {"price": 4, "tags": []})
    (tmp_path / "proof.json").write_text(json.dumps(answer["proof"]))
    assert RowProof.load(tmp_path / "proof.json", Market.offers).verify(directory) == Offer(4)
    assert (await site.http.get("/proofs/accounts/a/b")).json()["exists"] is False


async def test_a_key_with_many_segments_costs_about_as_much_as_another_of_its_length(site):
    """Quadratic work would cost hundreds of times as much."""

    async def cost_s(key):
        before_s = time.thread_time()
        assert code_of(await site.http.get(f"/proofs/offers/{key}")) == (400, "malformed")
        return time.thread_time() - before_s

    assert await cost_s("/" * 15_000) < 0.2 + 10 * await cost_s("a" * 15_000)


async def test_the_description_has_the_annotations_and_no_internal_command(site):
    description = (await site.http.get(f"{site.url}/openapi.json")).json()
    assert "close" not in json.dumps(list(description["paths"]))
    assert description["paths"]["/api/v1/commands/deposit"]["post"]["description"] == "Add to an account."
    arguments = description["components"]["schemas"]["offer_arguments"]
    assert arguments["required"] == ["name", "number", "offer"]
    assert arguments["properties"]["offer"] == {"$ref": "#/components/schemas/Offer"}


async def test_every_route_needs_its_right_where_tokens_are_required(directory, client):
    reads = {"queries/balance?name=a": "read", "watch/balance?name=a": "read", "proofs/accounts/a": "blocks"}
    rights = reads | {"../../openapi.json": "read", "events": "events", "blocks": "blocks", "blocks/1": "blocks"}
    tokens = Tokens.of_client(directory)
    all_but = {right: tokens.add(f"all-but-{right}", set(Right) - {right}) for right in Right}
    async with site_of(directory, client, require_token=True) as site:
        del site.http.headers["Authorization"]
        for path, right in (rights | {"commands/who": "write"}).items():
            method = "POST" if right == "write" else "GET"
            refused = await site.http.request(method, path)
            assert (code_of(refused), refused.headers["www-authenticate"]) == ((401, "unauthorized"), "Bearer")
            assert code_of(await site.http.request(method, path, headers=bearer(all_but[Right(right)]))) == (
                403,
                "forbidden",
            )


async def test_a_mounted_gateway_serves_below_its_path_and_tells_browsers_its_origins(directory, client):
    gateway = app(client, settings=GatewaySettings(origins=("https://shop.example",)))
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/group", gateway)]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost/group") as http:
        assert (await http.get("/openapi.json")).json()["servers"] == [{"url": "/group"}]
        assert "/group/openapi.json" in (await http.get("/nothing")).json()["detail"]
        assert code_of(await http.post("/api/v1/commands/who")) == (401, "unauthorized")
        done = await http.post(
            "/api/v1/commands/who", headers=bearer(token_of_eve(directory)) | {"Origin": "https://shop.example"}
        )
        assert (done.status_code, done.headers["access-control-allow-origin"]) == (200, "https://shop.example")
    await gateway.close()


async def test_tls(client, tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    authority.configure_trust(context)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(file := tmp_path / "both.pem")
    async with serving(app(client), "127.0.0.1:0", tls=(file, file)) as url, httpx.AsyncClient(verify=context) as http:
        with pytest.raises(httpx.TransportError):
            await http.get(url.replace("https", "http"))
        assert (await http.get(f"{url}/openapi.json")).status_code == 200


async def test_what_would_open_the_cluster_is_refused(directory, client, tmp_path):
    with pytest.raises(ConfigurationError, match="as_operator"):
        app(Client.open(directory, as_operator=True))
    for listen, tls, text in [
        ("0.0.0.0:0", None, "require_token"),
        ("8080", None, "HOST:PORT"),
        ("127.0.0.1:0", (tmp_path, tmp_path), "cannot load certificate"),
    ]:
        with pytest.raises(ConfigurationError, match=text):
            await serving(app(client), listen, tls=tls).__aenter__()


async def test_without_a_quorum_the_status_says_whether_a_command_may_have_run(tmp_path):
    directory = tmp_path / "net"
    async with running(directory, Market, "raft", 1) as (node,), Client.open(directory, sessions=0) as client:
        other = Tokens.of_client(directory).add("other")
        async with site_of(directory, client) as site:
            await site.deposit("a")
            await node.close()
            site.gateway._calls._settings = site.gateway._calls.clients._settings = GatewaySettings(timeout_s=0.2)
            unknown = await site.command("who")
            assert code_of(unknown) == (504, "outcome_unknown")
            assert "may have been executed" in unknown.json()["detail"]
            for refused in (await site.command("who", token=other), await site.http.get("/queries/page")):
                assert (code_of(refused), refused.headers["retry-after"]) == ((503, "unavailable"), "1")


async def test_probes_need_no_token_and_only_readiness_follows_the_quorum(tmp_path, monkeypatch):
    async def until_readiness_is(status):
        with anyio.fail_after(60):
            while (await site.http.get(f"{site.url}/readyz")).status_code != status:
                await anyio.sleep(0.05)

    monkeypatch.setattr(sampler, "UNWATCHED_S", 0)
    directory = tmp_path / "net"
    async with (
        running(directory, Market, "raft", 1) as (node,),
        Client.open(directory, sessions=0) as client,
        site_of(directory, client, require_token=True) as site,
    ):
        del site.http.headers["Authorization"]
        await until_readiness_is(200)
        await node.close()
        await until_readiness_is(503)
        assert (await site.http.get(f"{site.url}/livez")).text == "ok\n"
