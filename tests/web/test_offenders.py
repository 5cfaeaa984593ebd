"""The gateway names the token that causes work at the members, and not the tokens that wait behind it."""

import pytest

from bftkit import Client, Rejected, query
from bftkit.app.execution.requests import QUERY_TOO_SLOW
from bftkit.node.frontend import local_reads
from bftkit.node.history import watches
from bftkit.web import GatewaySettings, Right, Tokens, clients
from tests.web.market import Market, bearer, code_of, running, site_of, until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

COST_S = 1_000
_runs = []


class CostlyMarket(Market):
    @query
    def is_rich(self, name: str) -> bool:
        _runs.append(name)
        if not name:
            raise Rejected("no name")
        return self.accounts.get(name, 0) > 1


@pytest.fixture(scope="module")
async def directory(tmp_path_factory, anyio_backend):
    path = tmp_path_factory.mktemp("offenders") / "net"
    async with running(path, CostlyMarket, "raft", 1):
        yield path


@pytest.fixture
async def site(directory, client, monkeypatch):
    """Only `is_rich` advances the member's clock."""
    _runs.clear()
    for module in (local_reads, watches):
        monkeypatch.setattr(module, "perf_counter", lambda: COST_S * len(_runs))
    async with site_of(directory, client) as opened:
        yield opened


def runs_of(site):
    return {name: user.seconds // COST_S for name, user in site.gateway._guard.users.items()}


def warnings_about_tokens(caplog):
    return [line for line in caplog.messages if "the token" in line and not line.endswith("gateway: time")]


async def test_queries_count_for_their_token_even_if_they_fail(directory, site, caplog):
    shop = bearer(Tokens.of_client(directory).add("shop", [Right.READ]))
    for name, status in [("ann", 200), ("", 409)]:
        assert (await site.http.get(f"/queries/is_rich?name={name}")).status_code == status
        for _ in range(3):
            (await site.http.get("/queries/balance?name=ann", headers=shop)).raise_for_status()
    assert runs_of(site) == {"eve": 2, "shop": 0}
    assert warnings_about_tokens(caplog) == [
        "the token eve sends expensive queries: the members have reported 1000.0 s of work within 5 s"
    ]


async def test_every_run_of_a_watch_counts_even_if_the_answer_stays_the_same(site, monkeypatch):
    def rerun(*arguments):
        reruns.append(sources := sources_of(*arguments))
        return sources

    reruns, sources_of = [], watches._sources_of
    monkeypatch.setattr(watches, "_sources_of", rerun)
    async with site.stream("/watch/is_rich?name=bob") as messages:
        assert (await anext(messages))["result"] is False
        await until(lambda: len(reruns) == 1)
        await site.deposit("bob")
        await until(lambda: len(reruns) == 2)
        await site.deposit("bob")
        assert (await anext(messages))["result"] is True
        await until(lambda: len(reruns) == 4)  # the first run of the next request, which is not reported yet
        assert runs_of(site) == {"eve": len(_runs) - 1}


async def test_a_token_whose_query_is_interrupted_is_named(site, monkeypatch, caplog):
    (await site.http.get("/queries/balance?name=ann")).raise_for_status()
    monkeypatch.setattr(local_reads, "answer_problem", lambda answer, limits: QUERY_TOO_SLOW)
    assert code_of(await site.http.get("/queries/balance?name=ann")) == (503, "unavailable")
    assert site.gateway._guard.users["eve"].limited["interrupted"] == 1
    assert warnings_about_tokens(caplog) == ["the members have interrupted a query of the token eve"]


async def test_a_token_that_fills_its_pending_commands_is_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(clients, "PENDING_BYTES", 100_000)
    async with (
        running(tmp_path, Market, "raft", 1) as (node,),
        Client.open(tmp_path, sessions=0) as client,
        site_of(tmp_path, client) as site,
    ):
        await site.deposit("a")
        await node.close()
        monkeypatch.setattr(site.gateway._calls.clients, "_settings", GatewaySettings(timeout_s=0.05))
        assert code_of(await site.command("deposit", name="a" * 60_000, amount=1)) == (504, "outcome_unknown")
        assert warnings_about_tokens(caplog) == []
        assert code_of(await site.command("deposit", name="a" * 60_000, amount=1)) == (503, "unavailable")
    assert warnings_about_tokens(caplog) == ["the token eve has reached its limit at the gateway: pending_commands"]
