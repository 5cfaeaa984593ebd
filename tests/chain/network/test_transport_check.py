"""The check that users run against their own transports."""

from contextlib import asynccontextmanager, nullcontext

import anyio
import pytest
from trio.testing import MockClock

from bftkit import Genesis, ValidatorConfig
from bftkit.chain.network.tls import TlsTransport
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.testing import check_transport
from tests.chain.network.peers import equal

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_the_default_transport_passes_the_check():
    seeds = []

    @asynccontextmanager
    async def open_transport(key, keys):
        config = ValidatorConfig(Genesis("check", equal(keys)), "unused", listen="127.0.0.1:0", seeds=seeds[:1])
        new = TlsTransport(key, config, MemoryStorage(), "", print)
        new.set_validators(equal(keys))
        async with new:
            seeds.append(new.address)
            yield new

    await check_transport(open_transport)


class Flawed:
    """A transport in memory, with at most one flaw."""

    def __init__(self, key, nodes, flaw):
        self.key, self.nodes, self.flaw, self.lock = key, nodes, flaw, anyio.Lock()
        self.writer, self.reader = anyio.create_memory_object_stream(4)

    def peers(self):
        return [key for key in self.nodes if key != self.key or self.flaw == "lists itself"]

    async def send(self, peer, data):
        if peer not in self.nodes and self.flaw == "waits for a peer":
            await anyio.sleep_forever()
        async with self.lock if self.flaw == "one lock" else anyio.Lock():
            sender = peer if self.flaw == "wrong sender" else self.key
            await self.nodes[peer].writer.send((sender, data[: 1 << 20] if self.flaw == "truncates" else data))

    async def receive(self):
        return await self.reader.receive()


@pytest.mark.parametrize(
    ("flaw", "problem"),
    [
        (None, None),
        ("lists itself", r"peers\(\) does not list exactly"),
        ("wrong sender", "the sender's public key"),
        ("truncates", "not sent to it as one message"),
        ("one lock", "while another peer does not read: a message"),
        ("waits for a peer", "send must drop"),
        ("raises at a departure", "receive raised EndOfStream"),
    ],
)
def test_the_check_names_the_flaw_of_a_transport(flaw, problem):
    nodes = {}

    @asynccontextmanager
    async def open_transport(key, keys):
        node = nodes[key.public_key] = Flawed(key.public_key, nodes, flaw)
        with node.writer, node.reader:
            yield node
        del nodes[node.key]
        for other in nodes.values() if flaw == "raises at a departure" else ():
            other.writer.close()

    with pytest.raises(AssertionError, match=problem) if flaw else nullcontext():
        anyio.run(
            check_transport, open_transport, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)}
        )
