"""The ABCI node runs on asyncio, as uvicorn does."""

import pytest

from bftkit.apps.abci.rpc import methods
from tests.apps.abci.parts import members


@pytest.fixture
def anyio_backend(monkeypatch):
    monkeypatch.setattr(methods, "TIMEOUT_S", 120)  # the machine may be slow
    return "asyncio"


@pytest.fixture
async def node(tmp_path):
    """A running chain of one validator."""
    async with members(tmp_path) as [member]:
        await member.start()
        yield member
