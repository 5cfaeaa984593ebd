"""The page's files, `/api/v1/cluster`, and who may use the controls."""

import re
from contextlib import asynccontextmanager

import anyio
import httpx
import pytest

from bftkit import Client, Rejected
from bftkit.client.admin import ClientAdmin
from bftkit.web import GatewaySettings, Right, Tokens, app
from bftkit.web.page.last_blocks import BLOCKS_SHOWN, MAX_LINE_LENGTH
from bftkit.web.page.routes import STATIC
from tests.web.market import Market, bearer, code_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]

CONTROLS = "/api/v1/control/members/n1/stop", "/api/v1/control/members/n1/start", "/api/v1/control/engine/raft"


class Owner:
    members, killed = ("n0", "n1"), ("n0",)

    def __init__(self):
        self.done = []

    async def stop(self, member):
        self.done.append(f"stop {member}")

    async def start(self, member):
        raise Rejected(f"{member} is running already")

    async def change_engine(self, engine, *, allow_downgrade):
        self.done.append(f"{engine} {allow_downgrade}")

    def on_view(self):
        return None


@asynccontextmanager
async def visiting(client, **options):
    gateway = app(client, **{"tokens": Tokens()} | options)
    try:
        async with httpx.AsyncClient(transport=httpx.ASGITransport(gateway), base_url="http://127.0.0.1") as http:
            yield http
    finally:
        await gateway.close()


async def cluster_once(http, condition, **options):
    with anyio.fail_after(60):
        while not condition(cluster := (await http.get("/api/v1/cluster", **options)).raise_for_status().json()):
            await anyio.sleep(0.1)
    return cluster


async def test_the_files_need_no_token_and_name_only_each_other(client):
    async with visiting(client, settings=GatewaySettings(require_token=True)) as http:
        wanted, served = {httpx.URL("http://127.0.0.1/")}, set()
        while wanted:
            served.add(url := wanted.pop())
            response = (await http.get(url)).raise_for_status()
            assert "default-src 'none'" in response.headers["content-security-policy"]
            assert "unsafe" not in response.headers["content-security-policy"]
            assert (await http.get(url, headers={"If-None-Match": response.headers["etag"]})).status_code == 304
            links = re.findall(r'(?:src=|href=|^import .*from )"(.*?)"', response.text, re.MULTILINE)
            assert not [link for link in links if link.startswith("/") or ":" in link]
            wanted |= {url.join(link) for link in links} - served
        unused = {path.name for path in STATIC.rglob("*.*")} - {url.path.rpartition("/")[2] for url in served}
        assert unused == {"index.html", "uplot-licence.txt"}
        assert code_of(await http.get("/page/..%2Froutes.py")) == (404, "not_found")
        assert code_of(await http.get("/api/v1/cluster")) == (401, "unauthorized")


async def test_the_cluster_has_its_members_its_past_and_the_last_blocks_cut_short(directory, client):
    async with visiting(client) as http, Client.open(directory) as writer:
        await cluster_once(http, lambda cluster: cluster["health"] == "healthy")
        for amount in range(1, BLOCKS_SHOWN + 1):
            await writer.call(Market.deposit, "eve", amount, 3)
        await writer.call(Market.deposit, "long" * 999, 1)
        with pytest.raises(Rejected):
            await writer.call(Market.deposit, "eve", 0)
        cluster = await cluster_once(http, lambda cluster: "raised" in str(cluster["blocks"]))
    assert [member["id"] for member in cluster["members"]] == ["n0", "n1", "n2", "n3"]
    assert any(point["throughput_tx_s"] for point in cluster["timeline"])
    assert any(point["latency_ms"] is not None for point in cluster["timeline"])
    assert [engine["name"] for engine in cluster["engines"]] == ["hotstuff", "pbft", "raft"]
    assert (cluster["controls"], cluster["may_control"], len(cluster["blocks"])) == (None, False, BLOCKS_SHOWN)
    refused, long, usual, *_ = (block for block in cluster["blocks"] if block["commands"])
    assert refused["commands"] == [
        'deposit(name="eve", amount=0, times=1) raised Rejected: the amount must be positive'
    ]
    assert [len(line) for line in long["commands"] + long["events"]] == [MAX_LINE_LENGTH] * 2
    assert usual["commands"] == ['deposit(name="eve", amount=5, times=3) → 45']
    assert (usual["event_count"], usual["events"]) == (3, ['Paid(name="eve", amount=5, note="none")'] * 2)


async def test_blocks_are_shown_only_with_their_right(directory, client):
    tokens = Tokens()
    reader, explorer = tokens.add("reader", [Right.READ]), tokens.add("explorer", [Right.READ, Right.BLOCKS])
    async with Client.open(directory) as writer:
        await writer.call(Market.who)
    async with visiting(client, tokens=tokens, settings=GatewaySettings(require_token=True)) as http:
        await cluster_once(http, lambda cluster: cluster["blocks"], headers=bearer(explorer))
        cluster = await cluster_once(http, bool, headers=bearer(reader))
    assert (cluster["blocks"], cluster["blocks_problem"]) == ([], "this token lacks the 'blocks' permission")


async def test_all_viewers_share_one_survey(client, monkeypatch):
    surveys, status = [], ClientAdmin.status
    monkeypatch.setattr(ClientAdmin, "status", lambda admin: surveys.append(admin) or status(admin))
    monkeypatch.setattr("bftkit.web.page.sampler.WATCHED_S", 3600)
    async with visiting(client) as http, anyio.create_task_group() as viewers:
        for _ in range(30):
            viewers.start_soon(cluster_once, http, bool)
    assert len(surveys) == 1


async def test_the_page_says_that_its_client_is_not_open_and_works_once_it_is(directory):
    client = Client.open(directory, sessions=0)
    async with visiting(client) as http:
        assert code_of(await http.get("/api/v1/cluster")) == (503, "unavailable")
        async with client:
            assert (await cluster_once(http, bool))["members"]


async def test_without_an_owner_there_are_no_controls(client):
    tokens = Tokens()
    async with visiting(client, tokens=tokens) as http:
        headers = bearer(tokens.lend("page", Right))
        assert [(await http.post(path, headers=headers)).status_code for path in CONTROLS] == [404] * 3


async def test_controls_obey_only_a_token_with_their_right_from_their_own_site(client):
    tokens, owner = Tokens(), Owner()
    page, writer = bearer(tokens.lend("page", Right)), bearer(tokens.add("writer"))
    refused = [({}, 401), (writer, 403), (page | {"Origin": "https://other.example"}, 403)]
    async with visiting(client, tokens=tokens, owner=owner) as http:
        for headers, status in [*refused, (page | {"Host": "rebound.example"}, 421)]:
            assert [(await http.post(path, headers=headers)).status_code for path in CONTROLS] == [status] * 3
        assert (await http.get(CONTROLS[0], headers=page)).status_code == 405
        for path in ("members/n2/stop", "members/n1/on_view", "engine/nothing"):
            assert code_of(await http.post(f"/api/v1/control/{path}", headers=page)) == (404, "not_found")
        assert owner.done == []
        paths = *CONTROLS, f"{CONTROLS[2]}?allow_downgrade=true"
        assert [(await http.post(path, headers=page)).status_code for path in paths] == [204, 409, 204, 204]
        assert owner.done == ["stop n1", "raft False", "raft True"]
        for headers, may_control in (({}, False), (page, True)):
            cluster = await cluster_once(http, bool, headers=headers)
            assert (cluster["controls"], cluster["may_control"]) == ({"n0": False, "n1": True}, may_control)


async def test_a_flood_from_the_same_address_does_not_fail_the_probes(client):
    async with visiting(client, settings=GatewaySettings(rate=0.001)) as http:
        paths = "/", "/", "/page/readyz", "/livez"
        assert [(await http.get(path)).status_code for path in paths] == [200, 429, 429, 200]
        assert (await http.get("/readyz")).status_code in (200, 503)
        assert (await http.get("/", headers={"Host": "evil.example"})).status_code == 421
