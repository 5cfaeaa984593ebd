"""Edits of a genesis file: which of them request another engine, and when they are proposed."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import anyio
import msgspec
import pytest

from bftkit.admin import operator as operator_module
from bftkit.admin.operator import Operator
from bftkit.client.reconfigure import SwapRequest
from bftkit.host.network.credentials import read_signing_key
from bftkit.node.reconfig import config_watch
from bftkit.node.reconfig.config_watch import RequestedEngines, read_requested, watch_genesis_file
from bftkit.protocol.reconfig.proposal import EngineProposal
from tests.host.network.loopback_net import loopback_net
from tests.node.parts import proposer_of

FILE = '[cluster]\nid = "x"\nengine = "{}"\n\n[engine_options]\n{}\n'


def test_a_request_is_an_engine_with_its_options(tmp_path):
    path = tmp_path / "genesis.toml"
    path.write_text(FILE.format("raft", "heartbeat_ms = 30"))
    requested = read_requested(path)
    assert requested == EngineProposal(engine="raft", options={"heartbeat_ms": 30}, why="the genesis file requests it")
    assert str(requested) == "bftkit engine swap raft --option heartbeat_ms=30"


@pytest.mark.parametrize("text", ["", "[cluster", "[cluster]\nid = 1", "[cluster]\nengine = 7", "cluster = 1", "\xff"])
def test_a_half_written_file_is_no_request(tmp_path, text):
    (tmp_path / "genesis.toml").write_bytes(text.encode("latin-1"))
    assert read_requested(tmp_path / "genesis.toml") is None
    assert read_requested(tmp_path / "nothing") is None


@pytest.mark.parametrize(("polls", "expected"), [(1, 0), (5, 1)])
def test_a_file_that_stays_invalid_is_reported_once(tmp_path, polls, expected):
    (path := tmp_path / "genesis.toml").write_text("[cluster]\nengine = hotstuff")
    edits = RequestedEngines(path, (warnings := list[str]()).append)
    assert not any(edits.newest() for _ in range(polls))
    assert len(warnings) == expected


@pytest.fixture
def reads(monkeypatch):
    """Read files often; return a list that grows with each read."""
    monkeypatch.setattr(config_watch, "POLL_S", 0.002)
    found = []

    def read(path):
        requested = read_requested(path)
        found.append(requested)  # after reading: a test that waits for this may write the file again
        return requested

    monkeypatch.setattr(config_watch, "read_requested", read)
    return found


@pytest.mark.anyio
async def test_each_edit_is_proposed_once(tmp_path, reads):
    path, proposed = tmp_path / "genesis.toml", []
    path.write_text(FILE.format("pbft", ""))
    seen = anyio.Event()

    async def propose(requested):
        proposed.append(requested.engine)
        seen.set()
        return True

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch_genesis_file, path, propose)
        while not reads:
            await anyio.sleep(0.001)
        for text in ("", FILE.format("pbft", ""), FILE.format("raft", "")):
            path.write_text(text)
            before = len(reads)
            while len(reads) < before + 3:
                await anyio.sleep(0.001)
        await seen.wait()
        tasks.cancel_scope.cancel()
    assert proposed == ["raft"]


@pytest.mark.anyio
async def test_a_request_is_proposed_until_it_is_answered_or_replaced(tmp_path, reads):
    path, proposed = tmp_path / "genesis.toml", []
    path.write_text(FILE.format("pbft", ""))
    answered = anyio.Event()

    async def propose(requested):
        proposed.append(requested.engine)
        if len(proposed) == 3:
            path.write_text(FILE.format("raft", ""))
        if len(proposed) > 3 and proposed[-1] == "raft":
            answered.set()
        return answered.is_set()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch_genesis_file, path, propose)
        while not reads:
            await anyio.sleep(0.001)
        path.write_text(FILE.format("hotstuff", ""))
        await answered.wait()
        before = len(reads)
        while len(reads) < before + 3:
            await anyio.sleep(0.001)
        tasks.cancel_scope.cancel()
    assert proposed[:3] == ["hotstuff"] * 3
    assert proposed.count("raft") == 1


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_request_during_another_change_is_proposed_after_it(tmp_path, reads, monkeypatch, logged):
    monkeypatch.setattr(operator_module, "SCHEDULED_S", 0.05)
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        operator_key = read_signing_key(net.directory / "operator" / "signing.key")
        await net.stop("n0")
        net.adapt = lambda parts: msgspec.structs.replace(parts, operators=(operator_key,))
        node = await net.start("n0")
        path = net.directory / "n0" / "genesis.toml"
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch_genesis_file, path, proposer_of(node, has_key=True).propose_edit)
            tomorrow = datetime.now(UTC) + timedelta(days=1)
            later = SwapRequest(engine="raft", at=tomorrow, allow_downgrade=True)
            assert not (await operator.swap(later)).live
            await net.until_changing()
            path.write_text(path.read_text().replace('engine = "pbft"', 'engine = "hotstuff"'))
            while not logged:
                await anyio.sleep(0.01)
            before = len(reads)
            while len(reads) < before + 3:
                await anyio.sleep(0.001)
            await operator.cancel_change()
            while len(logged) < 3:
                await anyio.sleep(0.01)
            tasks.cancel_scope.cancel()
        assert node.runtime.settings.spec.name == "hotstuff"
    assert "another change is in progress (waits for " in logged[0]["detail"]
    assert [record["event"] for record in logged] == ["cluster_change", "cluster_change", "cluster_changed"]
