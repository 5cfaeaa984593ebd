"""`/api/v1/cluster` and the controls in a sharded cluster."""

import pytest

from bftkit import Client
from bftkit.web import Right, Tokens
from tests.client.routing.clusters import running, write_two_groups
from tests.web.market import bearer
from tests.web.page.test_routes import Owner, cluster_once, visiting

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_all_groups_are_listed_and_the_worst_is_shown_unless_one_is_chosen(tmp_path):
    net, owner, tokens = write_two_groups(tmp_path / "net"), Owner(), Tokens()
    control = bearer(tokens.lend("page", Right))
    async with (
        running(net, 0),
        Client.open(net, sessions=0, open_timeout_s=60) as client,
        visiting(client, owner=owner, tokens=tokens) as http,
    ):
        worst = await cluster_once(http, lambda cluster: cluster["groups"][0]["can_decide"])
        assert (worst["group"], worst["can_decide"]) == (1, False)
        assert worst["groups_summary"] == "2 groups: 1 without a quorum, 1 healthy."
        chosen = await cluster_once(http, lambda cluster: cluster["can_decide"], params={"group": 0})
        assert [member["id"] for member in chosen["members"]] == ["n0"]
        assert (await http.get("/readyz")).status_code == 200
        assert (await http.get("/api/v1/cluster?group=2")).status_code == 404
        for query, status in (("", 404), ("?group=x", 404), ("?group=1", 204)):
            assert (await http.post(f"/api/v1/control/engine/raft{query}", headers=control)).status_code == status
        assert owner.done == ["raft False in 1"]
        async with running(net, 1):
            await cluster_once(http, lambda cluster: cluster["can_decide"])
