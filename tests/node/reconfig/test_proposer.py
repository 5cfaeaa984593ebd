"""A node's policy: it proposes with an operator's key, and a broken one does no harm."""

from __future__ import annotations

import anyio
import msgspec
import pytest

from bftkit import Client
from bftkit.host.network.credentials import read_signing_key
from bftkit.node.reconfig import proposer as proposer_module
from bftkit.node.reconfig.proposer import figures_of, keep_policy
from bftkit.plugins import load_policy
from bftkit.protocol.reconfig.policy import PolicySpec
from tests.host.network.loopback_net import loopback_net
from tests.machines import put
from tests.node.parts import proposer_of

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


async def test_a_group_that_loses_its_leader_goes_back_to_another_engine(tmp_path, monkeypatch, logged):
    monkeypatch.setattr(proposer_module, "POLICY_POLL_S", 0.01)
    async with loopback_net(tmp_path) as net:
        operator = read_signing_key(net.folder / "operator" / "signing.key")
        await net.stop("n1")
        net.adapt = lambda parts: msgspec.structs.replace(parts, operators=(operator,))
        node = await net.start("n1")
        async with anyio.create_task_group() as tasks, Client.open(net.folder) as client:
            proposer = proposer_of(node, has_key=True)
            options = {"engine": "hotstuff", "lost_views": 1}
            tasks.start_soon(keep_policy, proposer, load_policy("retreat"), options)
            await client.submit(put(b"k", b"v"))
            while figures_of(node.runtime.replica).lost_views is None:
                await anyio.sleep(0.01)  # others may have answered before this node knows of a decision
            await net.stop("n0")
            while node.runtime.settings.epoch < 1:
                await client.submit(put(b"k", b"v"), timeout=30)
            tasks.cancel_scope.cancel()
    assert node.runtime.settings.spec.name == "hotstuff"
    assert logged[0]["detail"].startswith("pbft has lost 1 views within")


async def test_a_policy_that_raises_is_not_called_again(tmp_path, monkeypatch, logged):
    monkeypatch.setattr(proposer_module, "POLICY_POLL_S", 0.01)

    def decide(options, figures):
        raise ZeroDivisionError(figures.engine)

    async with loopback_net(tmp_path, "solo", 1) as net:
        proposer = proposer_of(net.nodes["n0"], has_key=True)
        await keep_policy(proposer, PolicySpec("broken", msgspec.defstruct("None_", []), decide), {})
        assert net.nodes["n0"].runtime.is_running
    (record,) = logged
    assert (record["event"], record["policy"]) == ("policy_failed", "broken")
    assert record["exc_info"][0] is ZeroDivisionError
