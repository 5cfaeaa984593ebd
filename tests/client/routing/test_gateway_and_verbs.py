"""HTTP and the command line in a sharded cluster."""

import json

import pytest
from anyio.from_thread import start_blocking_portal

from bftkit import Client
from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE, USAGE, run
from bftkit.client.config import cluster_of
from tests.client.routing.clusters import KEYS, running, write_two_groups
from tests.web.market import code_of, site_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def directory(tmp_path):
    return write_two_groups(tmp_path / "net")


async def test_the_gateway_routes_by_key_and_by_path(directory):
    async with (
        running(directory, 0, 1),
        Client.open(directory, sessions=0) as client,
        site_of(directory, client) as site,
    ):
        get, post, token = site.http.get, site.http.post, {"Authorization": site.http.headers.pop("authorization")}
        for group, key in enumerate(KEYS):
            async with (
                site.stream(f"/watch/get?key={key}") as values,
                site.stream(f"/groups/{group}/watch/size") as sizes,
            ):
                assert [(await anext(each))["result"] for each in (values, sizes)] == [None, 0]
                swap = {"key": key, "expected": None, "value": "v"}
                first, again = [
                    (await post("/commands/swap", json=swap, headers=token | {"Idempotency-Key": key})).json()
                    for _ in range(2)
                ]
                assert first == again == {"result": None, "group": group, "height": first["height"]}
                assert [(await anext(each))["result"] for each in (values, sizes)] == ["v", 1]
            block = await get(f"/groups/{group}/blocks/{first['height']}")
            assert f'"{key}"' in block.text
            async with site.stream(f"/groups/{group}/blocks?after={first['height'] - 1}") as blocks:
                assert block.json()["hash"] in [(await anext(blocks)).get("hash") for _ in range(2)]
            assert (await get(f"/queries/get?key={key}")).json()["result"] == "v"
        proof = (await get(f"/proofs/entries/{KEYS[1]}")).json()
        assert (proof["row"], proof["group"]) == ("v", 1)
        answers = (await get("/groups/all/queries/scan")).json()["groups"]
        assert [(each["group"], each["result"]) for each in answers] == [(0, {KEYS[0]: "v"}), (1, {KEYS[1]: "v"})]
        for path in ("queries/scan", "watch/size", "blocks", "blocks/1", "events"):
            assert code_of(await get(path)) == (400, "malformed")
        for path in ("2/queries/size", "-1/events", "all/watch/size", "all/queries/get?key=a"):
            assert code_of(await get(f"/groups/{path}")) == (404, "not_found")
        assert code_of(await post("/groups/0/commands/swap", json=swap, headers=token)) == (409, "rejected")

        paths = (await get(f"{site.url}/openapi.json")).json()["paths"]
        assert [path for path in paths if path.endswith(("queries/get", "queries/scan", "events"))] == [
            f"/api/v1/{path}"
            for path in (
                "groups/{group}/events",
                "queries/get",
                "groups/{group}/queries/scan",
                "groups/all/queries/scan",
            )
        ]
        names = [operation["operationId"] for path in paths.values() for operation in path.values()]
        assert len(set(names)) == len(names)
        described = paths["/api/v1/groups/all/queries/scan"]["get"]["responses"]["200"]["content"]["application/json"]
        assert described["schema"]["properties"]["groups"]["items"]["required"] == list(answers[0])


async def test_the_gateway_serves_one_group_while_another_is_down(directory):
    async with running(directory, 1), Client.open(directory, sessions=0) as client:
        async with site_of(directory, client) as site:
            assert (await site.http.post("/commands/delete", json={"key": KEYS[1]})).json()["group"] == 1
        async with site_of(directory, client, timeout_s=0.2) as site:
            assert code_of(await site.http.get("/groups/all/queries/size")) == (503, "unavailable")


def test_the_verbs_route_by_key_and_by_option(directory, capsys):
    def verb(words, status=FINE, where=f"--cluster={directory}"):
        assert run([*words.split(), where, "--json"]) == status
        return json.loads(capsys.readouterr().out)

    file, genesis = directory / "row.json", f"--genesis={directory / 'genesis.toml'}"
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(running(directory, 1)):
        receipt = verb(f"submit put {KEYS[1]} v")
        assert receipt["group"] == 1
        verb("call size --timeout=0.2", UNREACHABLE)
        with portal.wrap_async_context_manager(running(directory, 0)):
            assert verb(f"call delete {KEYS[0]}")["group"] == 0
            elsewhere = f"--cluster={cluster_of(directory).members[0].peer_address}"
            assert verb(f"query get {KEYS[1]} --client={directory}", where=elsewhere)["result"] == '"v"'
            assert [each["result"] for each in verb("call size")["groups"]] == [0, 1]
            verb(f"prove --row entries {KEYS[1]} --group=0 --out={file}")
        assert "belongs to group 1" in verb(f"verify {file}", CHECK_FAILED, genesis)["problem"]
        assert verb(f"verify {file} --group=0", FINE, genesis)["exists"] is False
        for words in (f"prove --row entries {KEYS[1]}", f"prove {receipt['height']} put {KEYS[1]} v"):
            file.unlink()
            assert verb(f"{words} --out={file}")["group"] == 1
            assert verb(f"verify {file}", FINE, genesis)["ok"]
        assert verb(f"watch get {KEYS[1]} --events=1")["answers"][0]["result"] == '"v"'
        assert any(block["commands"] for block in verb("blocks --group=1")["blocks"])
        for words in ("blocks", "watch size --events=1"):
            assert "add --group" in str(verb(words, USAGE))
