"""`@genesis`: its arguments, its errors, and when it runs."""

import json
from contextlib import closing
from datetime import date
from typing import Any

import pytest

from bftkit import (
    Cluster,
    ConfigurationError,
    Genesis,
    Node,
    SigningKey,
    ValidatorConfig,
    block,
    caller,
    genesis,
    now,
    query,
)
from bftkit.apps.replicated import Limits
from bftkit.apps.replicated.batteries.counter import Counter
from bftkit.apps.replicated.execution.first_state import plain_arguments, run_genesis
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.chain import MemoryNetwork
from bftkit.cli.main import CHECK_FAILED, USAGE, run
from tests.apps.replicated.model.founded import RUNS, Grant, Mint
from tests.apps.replicated.model.replicas import run_replicas

pytestmark = pytest.mark.anyio

MINT = "tests.apps.replicated.model.founded:Mint"


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


def founded(application: Any, **arguments: Any) -> Any:
    run_genesis(state_machine_of(application), arguments, 1, Limits())
    return application


def test_arguments_get_their_types_and_each_method_those_that_it_names():
    got: list[Any] = []

    class Rich(Mint):
        @genesis
        def then(self, supply: int, grants: list[Grant], shares: dict[bytes, int], *, key: bytes | None, day: date):
            got.extend((self.supply, supply, grants, shares, key, day))

    day, grants = date(2030, 1, 2), [{"to": "abcd", "amount": 1}]
    rich = founded(Rich(), supply=5, founder=b"raw", grants=grants, shares={"0102": 3}, key="ff00", day=day)
    assert got == [5, 5, [Grant(b"\xab\xcd", 1)], {b"\x01\x02": 3}, b"\xff\x00", day]
    assert dict(rich.coins) == {b"raw": 20}


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({}, "missing genesis argument `supply: int` for Mint.start"),
        ({"supply": "many"}, "argument supply of Mint.start: Expected `int`"),
        (
            {"supply": 1, "founder": "eve="},
            "argument founder of Mint.start: invalid bytes value: expected hexadecimal digits",
        ),
        ({"supply": 1, "surplus": 1}, "unknown genesis argument surplus for Mint; expected supply, founder"),
        ({"supply": -1}, "the genesis of Mint failed: a supply is not negative"),
        ({"supply": 0}, "the genesis of Mint raised ZeroDivisionError"),
        ({"supply": 1 << 70}, "as a string of digits"),
    ],
)
async def test_a_cluster_with_wrong_arguments_does_not_start(arguments, problem):
    with pytest.raises(ConfigurationError, match=problem):
        async with Cluster.in_memory(4, Mint, genesis_arguments=arguments):
            pytest.fail("it has started")


def test_arguments_arrive_exactly_or_are_refused():
    got: list[Any] = []

    class Exact(Mint):
        @genesis
        def then(self, grants: dict[int, Grant], rate: float = 0.0) -> None:
            got.append(grants)

    founded(Exact(), supply=1, grants={"7": {"to": "ab", "amount": str(2**200)}}, rate=0.1)
    assert got == [{7: Grant(b"\xab", 2**200)}]
    with pytest.raises(ConfigurationError, match="unknown field `locked`"):
        founded(Exact(), supply=1, grants={"7": {"to": "ab", "amount": 1, "locked": True}})
    with pytest.raises(ConfigurationError, match="cannot be represented"):
        founded(Exact(), supply=1, grants={}, rate=2**53 + 1)


def test_arguments_need_a_genesis():
    with pytest.raises(ConfigurationError, match=r"arguments: supply; Counter has no genesis"):
        founded(Counter(), supply=1)


@pytest.mark.parametrize(("ask", "problem"), [(caller, "has no caller"), (now, "cannot access the current block")])
def test_a_genesis_has_no_caller_and_no_block(ask, problem):
    class Curious(Mint):
        @genesis
        def wonder(self) -> None:
            ask()

    with pytest.raises(ConfigurationError, match=problem):
        founded(Curious(), supply=1)


def test_a_genesis_names_its_parameters():
    class Vague(Mint):
        @genesis
        def anything(self, **arguments: int) -> None: ...

    with pytest.raises(ConfigurationError, match="require named parameters"):
        state_machine_of(Vague())


def test_the_order_of_the_arguments_does_not_matter():
    one, other = plain_arguments({"a": 1, "b": {"c": 2, "d": 3}}), plain_arguments({"b": {"d": 3, "c": 2}, "a": 1})
    assert repr(one) == repr(other)


class Tall(Mint):
    @query
    def height(self) -> int:
        return block().height


async def test_it_runs_once_on_each_node_without_a_block_and_not_after_a_restart():
    RUNS.clear()
    async with Cluster.in_memory(4, Tall, genesis_arguments={"supply": 5}) as cluster:
        for index in range(2):
            await cluster.nodes[index].within(60).call(Mint.total)  # a block confirms the first state
            await cluster.stop_node(index)
            await cluster.start_node(index)
            assert [await node.within(60).call(Mint.total) for node in cluster.nodes] == [5] * 4
            assert [await node.within(60).call(Tall.height) for node in cluster.nodes] == [0] * 4
    assert len(RUNS) == 4


async def test_it_does_not_run_after_an_import(tmp_path):
    RUNS.clear()
    async with Cluster.in_memory(1, Mint, genesis_arguments={"supply": 5}) as cluster:
        assert await cluster.within(60).call(Mint.mint, 2) == 7
        await cluster.nodes[0].export(tmp_path / "rows.jsonl", timeout=60)
    async with Cluster.in_memory(1, Mint, initial_state=tmp_path / "rows.jsonl") as cluster:
        assert await cluster.within(60).call(Mint.total) == 7
    assert RUNS == ["Mint"]


async def test_a_mistake_in_the_arguments_can_be_corrected_after_a_failed_start(tmp_path):
    key = SigningKey.generate()
    config, network = ValidatorConfig(Genesis("mint", {key.public_key: 1}), tmp_path, workers=0), MemoryNetwork()
    with pytest.raises(ConfigurationError, match="ZeroDivisionError"), closing(network.connect(key.public_key)) as link:
        async with Node(config, key, Mint(), genesis_arguments={"supply": 0}, transport=link):
            pytest.fail("it has started")
    with closing(network.connect(key.public_key)) as link:
        async with Node(config, key, Mint(), genesis_arguments={"supply": 5}, transport=link) as node:
            assert await node.within(60).call(Mint.total) == 5


def test_check_app_runs_the_genesis_under_all_conditions(capsys):
    words = ["--count", "2", "--json", "--genesis-argument", "supply=5"]
    assert run(["check-app", "tests.apps.replicated.model.founded:Dated", *words]) == CHECK_FAILED
    finding = json.loads(capsys.readouterr().out)["finding"]
    assert finding["cause"] == "clock"
    assert "before the first command" in finding["detail"]
    assert run(["check-app", MINT]) == USAGE


def test_replicas_begin_alike():
    for seed in range(2):
        run_replicas(Mint, seed, genesis_arguments={"supply": 5})
    with pytest.raises(ConfigurationError, match="supply"):
        run_replicas(Mint)
