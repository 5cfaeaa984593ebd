"""What real applications and their tools expect of a node."""

import json
from base64 import b64encode

import anyio
import pytest

from bftkit import SigningKey
from bftkit.apps.abci.home import host_and_port
from bftkit.apps.abci.rpc.methods import _ip_in
from tests.apps.abci.parts import members, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.mark.slow
@pytest.mark.parametrize(("version", "method"), [("0.34", "end_block"), ("0.38", "finalize_block")])
async def test_an_application_derives_its_updates_from_the_rpc_during_a_block(tmp_path, version, method):
    """Xian removes each validator that the RPC lists and its state does not. A second removal would be invalid."""
    other, seen = SigningKey(b"o" * 32).public_key, []

    async def close_block(request, fields):
        listed = await node.rpc("validators")
        seen.append((request.height, int(listed["block_height"]), int(listed["total"])))
        is_removed = request.height >= 2 and listed["total"] == "2"
        return fields | {"validator_updates": [{"pub_key": {"ed25519": other}, "power": 0}] * is_removed}

    async with members(tmp_path, version=version, empty_blocks=True) as [node]:
        [own] = json.loads(node.home.document_file.read_text())["validators"]
        node.edit_genesis(
            validators=[own, {"pub_key": own["pub_key"] | {"value": b64encode(other).decode()}, "power": 1}]
        )
        for is_replay in (False, True):
            seen.clear()
            node.application.edits[method] = close_block
            await node.start()
            await until(lambda: len(seen) >= 4 or node.error)
            assert seen[:4] == [(1, 2, 2), (2, 3, 2), (3, 4, 1), (4, 5, 1)], is_replay
            node.application.edits.clear()
            await node.validator.wait_for_height(len(seen))  # the RPC stays open for the last question
            await node.stop()
            node.restart_application(empty=True)


async def test_net_info_has_the_ip_address_of_each_peer(tmp_path):
    async with members(tmp_path, 2) as nodes:
        for node in nodes:
            await node.start()
        while not (peers := (await nodes[0].rpc("net_info"))["peers"]):
            await anyio.sleep(0.05)
        assert [peer["remote_ip"] for peer in peers] == ["127.0.0.1"]
    assert list(map(_ip_in, ["[::1]:1", "[::1%<b>]:1", "<b>:1", ""])) == ["::1", "::1", "", ""]


async def test_a_url_has_room_for_a_transaction_of_500_kb(tmp_path):
    """Valory's agents send each payload in a URL."""
    async with members(tmp_path) as [node]:
        await node.start()
        async with await anyio.connect_tcp(*host_and_port(node.home.settings().rpc)) as stream:
            await stream.send(b"GET /broadcast_tx_sync?tx=0x613d%b HTTP/1.1\r\nHost: a\r\n\r\n" % (b"31" * 500_000))
            assert (await stream.receive()).startswith(b"HTTP/1.1 200")
