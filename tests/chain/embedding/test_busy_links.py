"""Links that are full stop no chain. They are reported as full, and not as broken."""

from collections import Counter
from contextlib import AsyncExitStack, closing
from random import Random

import anyio
import pytest

from bftkit import SigningKey
from bftkit.chain import Executed, Genesis, MemoryNetwork, MemoryStorage, Validator, ValidatorConfig
from tests.virtual_nodes import with_virtual_nodes

BYTES_PER_S = 1_250_000


class Uplink:
    """A transport whose connections share one uplink, and that cannot interrupt a message."""

    def __init__(self, inner):
        self.inner, self.peers, self.receive = inner, inner.peers, inner.receive
        self.free_at = 0.0

    async def send(self, peer, data):
        self.free_at = max(self.free_at, anyio.current_time()) + len(data) / BYTES_PER_S
        await anyio.sleep_until(self.free_at)
        await self.inner.send(peer, data)


class SlowLinks:
    """A transport with a link of 3 Mbit/s to each peer, which carries one message after another."""

    def __init__(self, inner):
        self.inner, self.peers, self.receive = inner, inner.peers, inner.receive

    async def send(self, peer, data):
        await anyio.sleep(8 * len(data) / 3e6)
        await self.inner.send(peer, data)


class FullBlocks:
    async def tip(self):
        return 0

    async def propose(self, context):
        return Random(context.time_ms).randbytes(context.max_payload_bytes)

    async def validate(self, block, pending):
        return True

    async def execute(self, block):
        return Executed(block.height)

    async def commit(self, block, certificate):
        pass


class SmallThenFullBlocks(FullBlocks):
    async def propose(self, context):
        return Random(context.time_ms).randbytes(1_000_000 if context.height > 3 else 10)


@pytest.mark.parametrize("seconds", [23, pytest.param(33, marks=pytest.mark.slow)])
@with_virtual_nodes
async def test_a_saturated_link_is_reported_once_and_no_validator_looks_silent(caplog, seconds):
    keys, network = [SigningKey(bytes([number]) * 32) for number in range(1, 5)], MemoryNetwork()
    genesis = Genesis("thin", {key.public_key: 1 for key in keys})
    early, seen = Counter(), Counter()
    async with AsyncExitStack() as stack:
        nodes = []
        for key in keys:
            transport = Uplink(stack.enter_context(closing(network.connect(key.public_key))))
            config = ValidatorConfig(genesis, MemoryStorage(), workers=0)
            node = Validator(config, key, FullBlocks(), transport=transport)
            nodes.append(await stack.enter_async_context(node))
        await anyio.sleep(3)
        for codes, looks in (early, 10), (seen, 2 * (seconds - 8)):
            for _ in range(looks):
                await anyio.sleep(0.5)
                codes.update(each.code.value for node in nodes for each in node.status().troubles)
        assert min(node.status().height for node in nodes) >= 6
    assert early.keys() <= {"saturated", "backed-off"}  # the default timeout is too short for the first blocks
    assert seen == {"saturated": 2 * (seconds - 8) * len(nodes)}
    assert caplog.text.count("downlink is full") == len(nodes)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["raft", "pbft"])
@with_virtual_nodes
async def test_a_block_that_occupies_each_link_for_seconds_becomes_final_within_a_long_leader_timeout(engine):
    keys, network = [SigningKey(bytes([number]) * 32) for number in range(1, 5)], MemoryNetwork()
    genesis = Genesis("slow", {key.public_key: 1 for key in keys}, engine=engine)
    async with AsyncExitStack() as stack:
        nodes = []
        for key in keys:
            config = ValidatorConfig(genesis, MemoryStorage(), leader_timeout_ms=30_000, workers=0)
            transport = SlowLinks(stack.enter_context(closing(network.connect(key.public_key))))
            node = Validator(config, key, SmallThenFullBlocks(), transport=transport)
            nodes.append(await stack.enter_async_context(node))
        began = anyio.current_time()
        for node in nodes:
            await node.wait_for_height(4)
        assert 2.6 < anyio.current_time() - began < 6  # the transfer takes 2.7 s
