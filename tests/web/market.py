"""An application with many kinds of arguments, and a cluster of it in this process, for the tests of the gateway."""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import anyio
import httpx
import msgspec

from bftkit import Client, Node, Rejected, Replicated, Table, caller, command, emit, query
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.web import GatewaySettings, Right, Tokens, app, serving


class Offer(msgspec.Struct):
    price: int
    tags: list[str] = []


class Paid(msgspec.Struct):
    name: str
    amount: int
    note: str = "none"


class Other(msgspec.Struct):
    """An event that is never emitted."""


@dataclass(frozen=True)
class Stall:
    name: str
    rent: int = 5


class Market(Replicated, events=[Paid, Other]):
    accounts: Table[str, int]
    offers: Table[tuple[str, int], Offer]

    @command
    def deposit(self, name: str, amount: int, times: Literal[1, 2, 3] = 1) -> int:
        """Add to an account."""
        if amount <= 0:
            raise Rejected("the amount must be positive")
        for _ in range(times):
            self.accounts[name] = self.accounts.get(name, 0) + amount
            emit(Paid(name, amount))
        return self.accounts[name]

    @command
    def offer(self, name: str, number: int, offer: Offer, *, picture: bytes = b"") -> None:
        self.offers[name, number] = offer
        emit(picture)

    @command
    def who(self) -> str:
        return caller().hex()

    @command(internal=True)
    def close(self) -> None:
        self.accounts.clear()

    @query
    def balance(self, name: str) -> int:
        return self.accounts.get(name, 0)

    @query
    def page(self, after: str = "", limit: int | None = None, only: list[str] | None = None) -> dict[str, int]:
        rows = [row for row in self.accounts.items(start=after) if only is None or row[0] in only]
        return dict(rows[:limit])


class OddMarket(Market):
    """With what no valid request should meet."""

    @command
    def divide(self, by: int) -> float:
        return 1 / by

    @query
    def pairs(self) -> dict[tuple[str, int], int]:
        return {("a", 1): 2}

    @query
    def stalls(self) -> dict[str, list[Stall]]:
        return {"north": [Stall("a"), Stall("b", 7)]}

    @query
    def positive(self, name: str) -> int:
        if self.accounts.get(name, 0) > 9:
            raise Rejected("too rich")
        return self.accounts.get(name, 0)


@asynccontextmanager
async def running(directory: Path, kind: type[Replicated], engine: str, replicas: int) -> AsyncIterator[list[Node]]:
    name = f"{kind.__module__}:{kind.__name__}"
    write_testnet(directory, NewCluster(replicas=replicas, engine=engine, base_port=0, application=name))
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node.open(directory / f"n{i}", kind())) for i in range(replicas)]
        for node in nodes:
            await node.ready()
        yield nodes


class Site:
    """A gateway, and an HTTP client of it that shows the token `eve`."""

    def __init__(self, client: Client, gateway: Any, url: str, http: httpx.AsyncClient) -> None:
        self.client, self.gateway, self.url, self.http = client, gateway, url, http

    async def command(self, method: str, /, key: str = "", token: str = "", **arguments: Any) -> httpx.Response:
        headers = ({"Idempotency-Key": key} if key else {}) | (bearer(token) if token else {})
        return await self.http.post(f"/commands/{method}", json=arguments, headers=headers)

    async def deposit(self, name: str, amount: int = 1, **more: Any) -> int:
        return (await self.command("deposit", name=name, amount=amount, **more)).raise_for_status().json()["height"]

    @asynccontextmanager
    async def stream(self, path: str, **headers: str) -> AsyncIterator[AsyncIterator[Any]]:
        async def messages() -> AsyncIterator[Any]:
            sent_id = None
            async for line in lines:
                field, _, value = line.partition(": ")
                sent_id = value if field == "id" else sent_id
                if field == "data":
                    assert json.loads(value).get("id", sent_id) == sent_id
                    yield json.loads(value)

        async with self.http.stream("GET", path, headers=headers) as response:
            assert (response.status_code, response.headers["content-type"]) == (200, "text/event-stream")
            lines = response.aiter_lines()
            yield messages()


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


_TEXTS: dict[Path, str] = {}


def token_of_eve(directory: Path) -> str:
    if directory not in _TEXTS:
        _TEXTS[directory] = Tokens.of_client(directory).add("eve", (Right.READ, Right.WRITE, Right.EVENTS))
    return _TEXTS[directory]


@asynccontextmanager
async def site_of(directory: Path, client: Client, **settings: Any) -> AsyncIterator[Site]:
    headers = bearer(token_of_eve(directory))
    gateway = app(client, settings=GatewaySettings(**{"timeout_s": 60} | settings))
    async with (
        serving(gateway, "127.0.0.1:0") as url,
        httpx.AsyncClient(base_url=f"{url}/api/v1", headers=headers, timeout=90, verify=False) as http,
    ):
        yield Site(client, gateway, url, http)


def code_of(response: httpx.Response) -> tuple[int, str]:
    assert response.headers["content-type"] == "application/problem+json", response.text
    assert response.json()["status"] == response.status_code
    return response.status_code, response.json()["code"]


async def until(condition: Any) -> None:
    with anyio.fail_after(60):
        while not condition():
            await anyio.sleep(0.01)
