"""An application with every kind of data, and exports of it."""

import json
from contextlib import asynccontextmanager
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated
from uuid import UUID

import msgspec

from bftkit import Caller, Cluster, Index, Table, block, caller, command, genesis, now, query, schedule, unschedule
from bftkit.apps.replicated import generation
from bftkit.apps.replicated.batteries.store import Store

HEADER, END = {"format": "bftkit export 2"}, {"end": True}


class Size(Enum):
    SMALL = "s"


class Order(msgspec.Struct):
    customer: UUID
    code: str


class Shop(Store, name="shop"):
    orders: Annotated[Table[int, Order], Index("customer"), Index("code", unique=True)]
    reminded: Table[str, Caller]
    keyed: Table[tuple[str, bytes, int, UUID, date, datetime, Decimal, Size, tuple[int, ...]], None]
    currency: str = ""
    sold: int = 0

    @genesis
    def open(self, currency: str = "EUR") -> None:
        self.currency = currency

    @command
    def sell(self, customer: UUID) -> None:
        self.orders[customer.int] = Order(customer, f"c{customer.int}")
        self.sold += 1

    @command
    def plan(self, name: str) -> int:
        return schedule(now() + timedelta(hours=1), Shop.remind, name)

    @command
    def cancel(self, name: str, timer: int) -> bool:
        return unschedule(timer)

    @command(internal=True)
    def remind(self, name: str, length: int = 64) -> None:
        self.reminded[name] = Caller(caller().account[:length], caller().name)

    @query
    def reminder_of(self, name: str) -> Caller | None:
        return self.reminded.get(name)

    @query
    def position(self) -> tuple[int, int]:
        return generation(), block().height

    @query
    def orders_of(self, customer: UUID) -> list[int]:
        return list(self.orders.filter(customer=customer).keys())

    @query
    def totals(self) -> tuple[int, int, str]:
        return len(self.orders), self.sold, self.currency


def order(number, **more):
    """Return the line for the order that `Shop.sell` stores."""
    return {"table": "orders", "key": number, "value": {"customer": str(UUID(int=number)), "code": f"c{number}"}} | more


def write_lines(path, lines):
    """Write a file from JSON values, or from strings that are the lines' text."""
    path.write_text("".join(f"{line if isinstance(line, str) else json.dumps(line)}\n" for line in lines))
    return path


def read_lines(path):
    """Parse all lines of a file."""
    return [*map(json.loads, path.read_bytes().splitlines())]


@asynccontextmanager
async def cluster_from(lines, factory=Shop, nodes=1, engine="raft", **more):
    """Run a cluster that has started from a file, which no longer exists."""
    with TemporaryDirectory() as directory:
        file = write_lines(Path(directory, "shop.jsonl"), lines)
        async with Cluster.in_memory(nodes, factory, engine=engine, initial_state=file, **more) as cluster:
            file.unlink()
            yield cluster


async def first_app_hash(cluster):
    """Start and stop a cluster, and return the app hash of its first state."""
    async with cluster as running:
        return running.nodes[0]._state.committed.app_hash
