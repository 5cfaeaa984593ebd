"""A client does not trust the replica at the address that it is given."""

import pytest

from bftkit import Client, NotReady
from bftkit.client import introduction
from bftkit.client.admin_messages import EpochHistory
from bftkit.node.frontend import admin_handler
from tests.client.epoch_chain import chain_of
from tests.host.network.loopback_net import loopback_net

pytestmark = [pytest.mark.anyio, pytest.mark.network]

FOREIGN = chain_of("raft", "pbft", "raft")[1]
"""Epochs 1 and 2 of another cluster."""


def claim(monkeypatch, links):
    """Let the replicas claim a late epoch and send these links."""
    monkeypatch.setattr(admin_handler, "epoch_history", lambda *_: EpochHistory(99, 0, None, b"", 0, links))


async def test_epochs_that_do_not_follow_the_genesis_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(introduction, "HISTORY_S", 60.0)
    async with loopback_net(tmp_path, "raft", 1) as net:
        address = (await net.nodes["n0"].status()).client_address
        claim(monkeypatch, FOREIGN)
        with pytest.raises(NotReady, match=f"{address}: .*does not follow"):
            await Client.open(net.directory, address=address, open_timeout_s=60)


async def test_an_endless_history_does_not_keep_the_client_from_its_members(tmp_path, monkeypatch):
    monkeypatch.setattr(introduction, "HISTORY_S", 0.3)
    async with loopback_net(tmp_path, "raft", 1) as net:
        address = (await net.nodes["n0"].status()).client_address
        claim(monkeypatch, FOREIGN[1:])  # not the next epoch, so the client asks again
        async with Client.open(net.directory, address=address, sessions=0, open_timeout_s=60) as client:
            assert [(each.id, each.epoch) for each in await client.admin.status(timeout=60)] == [("n0", 0)]
