"""The gateway's `/metrics`."""

import anyio
import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from bftkit import Client
from bftkit.web import GatewaySettings, Right, Tokens, app, serving
from bftkit.web.metrics import GATEWAY_METRICS
from bftkit.web.page import sampler
from tests.web.market import Market, bearer, running, site_of
from tests.web.test_streams import socket_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def scrape(http, url):
    families = text_string_to_metric_families((await http.get(f"{url}/metrics")).raise_for_status().text)
    return {
        " ".join((sample.name.removeprefix("bftkit_gateway_"), *sample.labels.values())): sample.value
        for family in families
        for sample in family.samples
    }


async def test_requests_replays_refusals_and_streams_are_counted(directory, client):
    async with site_of(directory, client) as site:
        for _ in range(3):
            await site.deposit("counted", key="once")
        await site.command("deposit", key="once", name="another", amount=1)
        await site.command("who", token="wrong")
        async with socket_of(site, "/events") as reader:
            await reader.recv()
            seen = await scrape(site.http, site.url)
            await reader.send("a reader must not send messages")
            await reader.wait_closed()
        site.gateway._guard.users["eve"].report("rate")
        assert (later := await scrape(site.http, site.url))["problems_total malformed"] == 1
    expected = {
        "requests_total /api/v1/commands/{name} 200": 3,
        "requests_total /api/v1/commands/{name} 422": 1,
        "requests_total /api/v1/events 101": 1,
        "requests_total none 401": 1,
        "request_duration_seconds_count /api/v1/commands/{name}": 4,
        "idempotent_replays_total": 2,
        "problems_total key_reused": 1,
        "problems_total unauthorized": 1,
        "problems_total malformed": 0,
        "user_in_use streams (loopback)": 1,
        "user_requests_total eve": 5,
        "in_use streams": 1,
        "in_use calls": 1,
        "limit calls": 512,
    }
    assert {name: seen.get(name) for name in expected} == expected
    assert all(any(f"bftkit_gateway_{name}".startswith(each.name) for name in seen | later) for each in GATEWAY_METRICS)


async def test_a_peer_cannot_choose_a_label(site):
    for path in ("/chosen", "/queries/chosen", "/blocks/chosen", "/proofs/chosen/chosen", f"{site.url}/page/chosen"):
        await site.http.get(path)
        await site.http.request("CHOSEN", path)
    seen = await scrape(site.http, site.url)
    assert seen["requests_total /api/v1/queries/{name} 405"] == 1
    assert "chosen" not in str(seen).lower()


async def test_a_scrape_needs_the_read_permission(directory, client):
    writer = Tokens.of_client(directory).add("writer", [Right.WRITE])
    async with site_of(directory, client, require_token=True) as site:
        assert await scrape(site.http, site.url)
        del site.http.headers["Authorization"]
        for headers, status in [({}, 401), (bearer(writer), 403)]:
            assert (await site.http.get(f"{site.url}/metrics", headers=headers)).status_code == status


async def test_the_metrics_address_serves_only_metrics_and_probes(client, free_tcp_port):
    gateway, address = (
        app(client, settings=GatewaySettings(require_token=True, timeout_s=60)),
        f"127.0.0.1:{free_tcp_port}",
    )
    async with (
        serving(gateway, "127.0.0.1:0", metrics_listen=address) as url,
        httpx.AsyncClient(timeout=60, verify=False) as http,
    ):
        (await http.get(f"{url}/livez")).raise_for_status()
        (await http.get(f"http://{address}/livez")).raise_for_status()
        assert (await scrape(http, f"http://{address}"))["requests_total /livez 200"] == 1
        assert (await http.get(f"http://{address}/api/v1/cluster")).status_code == 404


async def test_reachability_follows_the_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(sampler, "UNWATCHED_S", 0)
    async with (
        running(tmp_path, Market, "raft", 1) as (node,),
        Client.open(tmp_path, sessions=0) as client,
        site_of(tmp_path, client) as site,
    ):
        for is_up in (True, False):
            with anyio.fail_after(60):
                while (seen := await scrape(site.http, site.url))["members_reachable"] != is_up or seen[
                    "ready"
                ] != is_up:
                    await anyio.sleep(0.05)
            assert seen["group_up"] == is_up
            await node.close()
