"""A full node catches up over real sockets, through a link that needs many leader timeouts for one block."""

from contextlib import suppress
from random import Random
from typing import Any

import anyio
import pytest
from anyio.abc import SocketAttribute

from bftkit import SigningKey
from bftkit.chain import Executed, Genesis, Validator, ValidatorConfig
from tests.ports import choose_ports

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.full]

SIZE = 3 << 20
BYTES_PER_S = 2_000_000


class Application:
    def tip(self):
        return 0

    def propose(self, context):
        return None if context.height > 4 else Random(0).randbytes(SIZE if context.height == 2 else 10)

    def validate(self, block, pending):
        return True

    def execute(self, block):
        return Executed(block.height)

    def commit(self, block, certificate):
        pass


async def test_a_transfer_that_makes_progress_is_neither_repeated_nor_ended(tmp_path):
    key, other, carried = SigningKey.generate(), SigningKey.generate(), list[int]()
    genesis = Genesis("large", {key.public_key: 1}, max_payload_bytes=SIZE)
    [port] = choose_ports(1)

    async def copy(source, target) -> None:
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError, anyio.EndOfStream):
            while data := await source.receive(20_000):
                carried.append(len(data))
                await anyio.sleep(len(data) / BYTES_PER_S)
                await target.send(data)

    async def forward(client) -> None:
        async with client, await anyio.connect_tcp("127.0.0.1", port) as server, anyio.create_task_group() as both:
            both.start_soon(copy, client, server)
            await copy(server, client)
            both.cancel_scope.cancel()

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as link, anyio.create_task_group() as tasks:
        address = f"127.0.0.1:{link.extra(SocketAttribute.local_port)}"
        settings: dict[str, Any] = {
            "listen": f"127.0.0.1:{port}",
            "advertise": address,
            "allowed_peers": [other.public_key],
        }
        tasks.start_soon(link.serve, forward)
        config = ValidatorConfig(genesis, tmp_path / "validator", leader_timeout_ms=100, **settings)
        async with Validator(config, key, Application()) as validator:
            await validator.wait_for_height(4)
            config = ValidatorConfig(genesis, tmp_path / "full", seeds=[address], leader_timeout_ms=100)
            async with Validator(config, other, Application()) as node:
                await node.wait_for_height(4)
        tasks.cancel_scope.cancel()
    assert SIZE < sum(carried) < 1.5 * SIZE
