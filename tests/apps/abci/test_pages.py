"""Only programs and the listed web pages can use the RPC."""

import socket

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from bftkit.apps.abci.home import host_and_port
from tests.apps.abci.parts import members

pytestmark = [pytest.mark.anyio, pytest.mark.network]

BROADCAST = {"id": 1, "method": "broadcast_tx_sync", "params": {"tx": "YT0x"}}


async def outcomes(node, host: str, origin: str | None = None) -> tuple[int, int, bool]:
    """Return the statuses of a GET and a POST under a host's name, and whether a WebSocket opens."""
    headers = {"host": host} | ({"origin": origin} if origin else {})
    read = await node._http.get(f"{node.url}/status", headers=headers)
    sent = await node._http.post(node.url, json=BROADCAST, headers=headers)
    link = socket.create_connection(host_and_port(node.home.settings().rpc))
    try:
        async with connect(f"ws://{host}/websocket", sock=link, origin=origin, proxy=None):
            return read.status_code, sent.status_code, True
    except InvalidStatus:
        return read.status_code, sent.status_code, False


async def test_no_foreign_page_reads_the_rpc_or_sends_a_transaction(tmp_path):
    async with members(tmp_path) as [node]:
        await node.start()
        assert await outcomes(node, "rebound.example:26657") == (421, 421, False)
        assert await outcomes(node, "rebound.example:26657", "http://rebound.example:26657") == (421, 421, False)
        for origin in ("https://page.example", "http://127.0.0.1:8000", "null"):
            assert await outcomes(node, "127.0.0.1:26657", origin) == (403, 403, False)
        image = await node._http.get(f'{node.url}/broadcast_tx_sync?tx="a=1"', headers={"sec-fetch-site": "cross-site"})
        assert image.status_code == 403
        assert not node.application.calls("check_tx")


async def test_programs_links_and_listed_names_and_pages_are_served(tmp_path, caplog):
    async with members(tmp_path) as [node]:
        settings = 'host_names = ["rpc.example"]\n[application]\ncors_origins = ["https://*.app.example"]'
        node.edit_config("[application]", settings)
        await node.start()
        for host in ("localhost", "0.0.0.0:26657", "[::1]:26657", "n0.chain.svc:26657", "rpc.example:26657"):
            assert await outcomes(node, host) == await outcomes(node, host, f"http://{host}") == (200, 200, True)
        assert await outcomes(node, "localhost", "https://www.app.example") == (200, 200, True)
        assert (await node._http.get(f"{node.url}/status", headers={"sec-fetch-site": "cross-site"})).is_success
        assert await outcomes(node, "other.example") == (421, 421, False)
        assert caplog.text.count("the host 'other.example'") == 1


async def test_an_rpc_for_all_pages_answers_to_any_name(tmp_path):
    async with members(tmp_path) as [node]:
        node.edit_config("[application]", '[application]\ncors_origins = ["*"]')
        await node.start()
        assert await outcomes(node, "any.example", "https://page.example") == (200, 200, True)
