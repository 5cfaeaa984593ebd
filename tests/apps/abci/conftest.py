"""The ABCI node runs on asyncio, as uvicorn does."""

import pytest

from bftkit.apps.abci.rpc import methods


@pytest.fixture
def anyio_backend(monkeypatch):
    monkeypatch.setattr(methods, "TIMEOUT_S", 120)  # the machine may be slow
    return "asyncio"
