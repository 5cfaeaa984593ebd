"""A class for the tests of nodes, and nodes whose disks and links a test controls."""

from contextlib import asynccontextmanager, closing
from datetime import datetime, timedelta

import anyio

from bftkit import (
    Caller,
    Genesis,
    Node,
    Rejected,
    Replicated,
    SigningKey,
    Table,
    ValidatorConfig,
    block,
    caller,
    command,
    emit,
    end_of_block,
    now,
    query,
    schedule,
)
from bftkit.chain import MemoryNetwork, MemoryStorage

PATIENCE_S = 60
"""A timeout that no correct run reaches, however slow the machine is."""
KEYS = [SigningKey(bytes([index]) * 32) for index in range(1, 5)]


class Diary(Replicated):
    entries: Table[int, str]
    blocks: int = 0

    @command
    def write(self, text: str) -> int:
        if not text:
            raise Rejected("the text is empty")
        self.entries[len(self.entries)] = text
        return len(self.entries)

    @command
    def write_in(self, seconds: float, text: str) -> None:
        schedule(now() + timedelta(seconds=seconds), Diary.write, text)

    @command
    def divide(self, by: int) -> int:
        self.entries[len(self.entries)] = "half done"
        return 1 // by

    @command
    def context(self) -> tuple[Caller, int, datetime, str]:
        return caller(), block().height, now(), block().origin

    @command
    def zeros(self, length: int) -> bytes:
        return bytes(length)

    @command(open_to_all=True)
    def sign_guest_book(self, text: str) -> int:
        return self.write(f"{caller().account[:4]}: {text}")

    @sign_guest_book.check
    def require_open_door(self, text: str) -> None:
        if "closed" in self.entries.values() or text == "rude":
            raise Rejected("the door is closed")

    @command
    def announce(self, text: str) -> None:
        emit(text.encode())

    @end_of_block
    def count(self) -> None:
        self.blocks += 1

    @query
    def read(self) -> list[str]:
        return list(self.entries.values())

    @query
    def seen(self) -> tuple[int, datetime]:
        return self.blocks, now()

    @query
    def ratio(self, by: int) -> int:
        return 1 // by


class Link:
    """A transport that loses all messages from and to its node while it `is_cut`."""

    def __init__(self, transport):
        self.transport, self.peers, self.is_cut = transport, transport.peers, False

    async def send(self, peer, data):
        if not self.is_cut:
            await self.transport.send(peer, data)

    async def receive(self):
        while True:
            message = await self.transport.receive()
            if not self.is_cut:
                return message


class Group:
    """The genesis, the disks and the network of some nodes."""

    def __init__(self, size=4, **genesis):
        self.genesis = Genesis("diary", {key.public_key: 1 for key in KEYS[:size]}, **genesis)
        self.disks = [MemoryStorage() for _ in range(size)]
        self.network, self.links = MemoryNetwork(), {}

    def config(self, index):
        return ValidatorConfig(self.genesis, self.disks[index], workers=0)

    @asynccontextmanager
    async def node(self, index=0, application=None, **options):
        with closing(self.network.connect(KEYS[index].public_key)) as transport:
            link = self.links[index] = Link(transport)
            async with Node(self.config(index), KEYS[index], application or Diary(), transport=link, **options) as node:
                yield node


async def call(node, method, *arguments):
    return await node.within(PATIENCE_S).call(method, *arguments)


async def until(condition):
    with anyio.fail_after(PATIENCE_S):
        while not condition():
            await anyio.sleep(0.005)
