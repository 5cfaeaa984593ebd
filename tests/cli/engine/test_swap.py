"""`engine swap`: what may be typed, and what is said; the change itself is tried in tests/integration."""

from __future__ import annotations

import json
from pathlib import Path

import anyio
import pytest

from bftkit.admin.observers import new_observer
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import USAGE, run
from bftkit.host.config.chain_file import read_chain
from bftkit.protocol.reconfig.lease import LEASE_MS
from tests.admin.backup.clusters import new_net, running


@pytest.mark.parametrize(
    "arguments",
    [
        ["--at", "soon"],
        ["--at", "+0"],
        ["--at", "-3"],
        ["--at", "2030-01-31T12:00"],  # without a zone
        ["--option", "chain"],
        ["--option", "=2"],
        ["--timeout", "x"],
        [],
    ],
)
def test_invalid_options_are_refused(arguments, tmp_path, capsys):
    # Without arguments at fault, it is the directory.
    assert run(["engine", "swap", "hotstuff", "--cluster", str(tmp_path), *arguments]) == USAGE
    assert capsys.readouterr().err


def test_a_cluster_that_is_down_is_unreachable(tmp_path, capsys):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    assert run(["engine", "swap", "--cluster", str(tmp_path / "net"), "hotstuff", "--dry-run"]) == 3
    assert "cannot reach" in capsys.readouterr().err


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.full
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_a_change_reports_the_tolerance_and_writes_the_anchor_once_old_keys_are_a_quorum(tmp_path, capsys):
    async def report(*words: str) -> dict:
        line = [*words, "--cluster", str(net.directory), "--timeout", "120", "--json"]
        assert await anyio.to_thread.run_sync(run, line) == 0
        return json.loads(capsys.readouterr().out)

    async with running(new_net(tmp_path / "net", "raft", 7)) as net:
        for name in ("n6", "n5", "n4"):
            assert "trust_anchor" not in await report("cluster", "remove", name)
        predicted = (await report("engine", "swap", "pbft", "--dry-run"))["tolerance"]
        assert (predicted["now"], predicted["target"], predicted["remaining_ms"]) == (0, 1, LEASE_MS)
        replaced = (await report("cluster", "replace", "n0", "n7", "--dry-run"))["tolerance"]
        assert (replaced["epoch"], replaced["anchor_epoch"]) == (5, 1), "the prediction includes the promotion"
        last = await report("engine", "swap", "pbft")
        assert last["tolerance"]["anchor_epoch"] == predicted["anchor_epoch"] == 1
        assert len(read_chain(Path(last["trust_anchor"])).links) == 4
    new_observer(tmp_path / "o1", net.directory, ["127.0.0.1:1"])
    assert len(read_chain(tmp_path / "o1/chain.json").links) == 4
