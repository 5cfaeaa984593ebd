"""The table of permissions lists exactly the requests that exist, and nodes enforce it."""

from typing import get_args

import pytest

from bftkit import Client, Node
from bftkit.admin.clients import add_client
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.requests import AnyRequest
from bftkit.batteries.counter import Counter
from bftkit.client.admin_messages import AdminOperation, GetBlocks, GetStatus, TryChange
from bftkit.core.batch import BatchBody
from bftkit.errors import Rejected
from bftkit.node.frontend import client_listener
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.wire.permissions import ALLOWED, BARRIER, ENGINE_MESSAGES, PERMISSIONS, SenderRole
from bftkit.replication.member.gossip.messages import ToSource
from bftkit.replication.replica.messages import AnyReplicaMessage
from tests.ports import base_port


def test_each_request_has_one_row():
    requests = get_args(AdminOperation | AnyRequest | ToSource | AnyReplicaMessage | BatchBody)
    listed = [name for row in PERMISSIONS for name in row.requests]
    assert sorted(listed) == sorted([BARRIER, ENGINE_MESSAGES, *(each.__name__ for each in requests)])


def test_an_operator_of_another_organization_has_a_fixed_set_of_requests():
    assert {request for role, request in ALLOWED if role is SenderRole.FOREIGN_OPERATOR} == {
        *("GetStatus", "GetMachine", "GetExplanation", "GetEpochs", "GetConfirmations", "Listen", BARRIER),
        *("SubmitChange", "IsChangeClosed", "RevokeGrant", "GetRevocations"),
    }


@pytest.mark.anyio
@pytest.mark.network
async def test_a_node_serves_each_role_only_its_requests(tmp_path, monkeypatch):
    write_testnet(tmp_path, NewCluster(replicas=1, engine="solo", base_port=int(base_port())))
    add_client(tmp_path, "plain")

    async def refusal(client: Client, operation) -> str:
        response = await client.admin.ask_one("n0", operation, timeout=60)
        return response.refusal.text if response.refusal else ""

    async with (
        Node.open(tmp_path / "n0", Counter()) as node,
        Client.open(tmp_path / "clients" / "plain", open_timeout_s=60) as client,
        Client.open(tmp_path, open_timeout_s=60) as reader,
        Client.open(tmp_path, as_operator=True, open_timeout_s=60) as operator,
    ):
        genesis = node.runtime.settings.genesis
        dry_run = TryChange(Change(genesis.config, 1))
        assert "the role client may not try" in await refusal(client, dry_run)
        assert "the role reader may not try" in await refusal(reader, dry_run)
        assert await refusal(operator, dry_run) == ""
        assert "may not read blocks" in await refusal(client, GetBlocks(0))
        assert await refusal(reader, GetBlocks(0)) == await refusal(client, GetStatus()) == ""
        # A check that was refused must not count as one that has passed.
        with pytest.raises(Rejected, match="needs the role operator"):
            await Operator(reader.admin, genesis).lacks_key("n0", dry_run.change)

        monkeypatch.setattr(client_listener, "ALLOWED", {pair for pair in ALLOWED if pair[1] != "GetStatus"})
        assert await refusal(operator, GetStatus())
