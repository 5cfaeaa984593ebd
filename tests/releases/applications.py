"""The applications of the recorded chains, and how their nodes run. A change of their results breaks the recordings."""

import io
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from decimal import Decimal
from hashlib import sha256
from typing import Annotated

from bftkit import Index, Rejected, Table, command, emit, query
from bftkit.apps.replicated.batteries import Store
from bftkit.chain import Executed, Validator
from bftkit.chain.network.memory import MemoryNetwork
from bftkit.chain.storage.store import LARGE_PAYLOAD_BYTES
from bftkit.ops import Home
from tests.ports import choose_ports

STOPS = {"pbft": 4, "raft": 8, "hotstuff": 12}
"""For each engine, the height of the block that it has ordered, and that is not final in its recording."""


class Digests:
    """The state is the list of the payloads' digests. Block 1 has a file of its own, and block 2 changes a power."""

    def __init__(self, home: Home) -> None:
        self._file, self._powers = home.data_dir / "digests", home.config().genesis.validators
        self._data = self._file.read_bytes() if self._file.exists() else b""

    def tip(self):
        return len(self._data) // 32

    def propose(self, context):
        return bytes(LARGE_PAYLOAD_BYTES + 1) if context.height == 1 else b"%d" % context.time_ms

    def validate(self, block, pending):
        return True

    def execute(self, block):
        app_hash = sha256(self._data + sha256(block.payload).digest()).digest()
        powers = dict.fromkeys(self._powers, 10) | {min(self._powers): 11} if block.height == 2 else None
        return Executed(block.height, app_hash, validators=powers)

    def commit(self, block, certificate):
        self._data += sha256(block.payload).digest()
        self._file.write_bytes(self._data)

    def export(self, highest):
        return highest, io.BytesIO(self._data[: 32 * highest])

    def restore(self, height, file):
        self._data = file.read()
        self._file.write_bytes(self._data)
        return Executed(height, sha256(self._data).digest())


@dataclass(frozen=True)
class Item:
    price: Decimal
    shelf_life: timedelta
    labels: tuple[str, ...]


@dataclass(frozen=True)
class Delivered:
    name: str


class Shop(Store, events=[Delivered]):
    """The batteries, which have timers, with a field, an event, and an indexed table that needs several tree nodes."""

    items: Annotated[Table[tuple[str, int], Item], Index("price")]
    deliveries: int = 0

    @command
    def deliver(self, name: str, count: int) -> int:
        if count < 1:
            raise Rejected("nothing to deliver")
        emit(Delivered(name))
        for number in range(count):
            self.items[name, number] = Item(Decimal("1.50") * number, timedelta(days=number), (name, "ü"))
        self.deliveries += 1
        return self.deliveries

    @query
    def price(self, name: str, number: int) -> Decimal:
        return self.items[name, number].price


@asynccontextmanager
async def validators_in(homes: list[Home], wrap=lambda transport: transport):
    """Run the validators of `Digests` in this event loop, without sockets."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        validators = []
        for home in homes:
            config = replace(home.config(), listen=None, advertise=None, seeds=(), allowed_peers=(), monitor=None)
            stack.callback((transport := network.connect(home.public_key())).close)
            validator = Validator(replace(config, file=None), home.key(), Digests(home), transport=wrap(transport))
            validators.append(await stack.enter_async_context(validator))
        yield validators


def with_free_ports(home: Home) -> Home:
    """Move the servers of a class or of an ABCI node to ports that are free now."""
    peers, api, application = (f"127.0.0.1:{port}" for port in choose_ports(3))
    table = home.application()
    table |= {"http": table["http"] | {"listen": api}} if "class" in table else {"rpc": api, "abci": application}
    home.edit(listen=peers, advertise=None, monitor=None, seeds=[], application=table)
    return home
