"""One Byzantine fault-tolerant cluster for each file of tests, on asyncio, which the WebSocket client needs."""

import pytest

from bftkit import Client
from tests.web.market import OddMarket, running, site_of


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
async def directory(tmp_path_factory, anyio_backend):
    path = tmp_path_factory.mktemp("web") / "net"
    async with running(path, OddMarket, "pbft", 4):
        yield path


@pytest.fixture(scope="module")
async def client(directory):
    async with Client.open(directory, sessions=0) as opened:
        yield opened


@pytest.fixture(scope="module")
async def site(directory, client):
    async with site_of(directory, client) as opened:
        yield opened
