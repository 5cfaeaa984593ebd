"""No ordinary mistake splits or stops a chain."""

import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

from bftkit import Cluster, Rejected, Replicated, Table, command
from bftkit.apps.replicated import ErrorCode, Limits, encode_call
from tests.apps.replicated.model.guard.classes import act, load, source_of
from tests.apps.replicated.model.hosted import Hosted
from tests.apps.replicated.node.blocks import Blocks
from tests.virtual_nodes import with_virtual_nodes

MISTAKES = st.sampled_from(
    [
        *("time.time_ns()", "datetime.now(UTC)", "random.random()", "uuid.uuid4()", "secrets.token_hex()"),
        *("os.getpid()", "os.environ.get('NODE')", "hash('a')", "id([])", "random.Random().random()"),
        *("list(set('abcdefgh'))", "{*'abcdefgh'}.pop()", "str(frozenset('abcdefgh'))"),
        "sum(1 for _ in itertools.count())",
    ]
)

DISGUISES = st.sampled_from(
    [
        "def {new}(): return {old}",
        "{new} = lambda: [{old} for _ in 'a']",
        "@functools.cache\ndef {new}(): return {old}",
        "{new} = functools.partial(lambda _: {old}, 0)",
        "class {new}_:\n    @classmethod\n    def get(cls): return {old}\n{new} = {new}_.get",
        "class {new}_:\n    def __call__(self): return {old}\n{new} = {new}_()",
        "def {new}_():\n    def inner(): yield {old}\n    return lambda: next(inner())\n{new} = {new}_()",
        "{new}_ = {{'a': [lambda: {old}]}}\ndef {new}(): return {new}_['a'][0]()",
        "def {new}():\n    try: return {old}\n    except Exception: return 0",
        "def {new}():\n    try: return {old}\n    except BaseException: return 0",
        "@dataclasses.dataclass\nclass {new}:\n    value: object = dataclasses.field(default_factory=lambda: {old})",
    ]
)


@st.composite
def careless_classes(draw) -> tuple[str, str]:
    """Return the body of a command, and the functions behind which its mistake is hidden."""
    expression, definitions = draw(MISTAKES), []
    for number, disguise in enumerate(draw(st.lists(DISGUISES, max_size=4))):
        definitions.append(disguise.format(new=f"f{number}", old=expression))
        expression = f"f{number}()"
    return f"value = {expression}", "\n".join(definitions) + "\n"


REPLAY = """
import sys
from importlib import import_module
from tests.apps.replicated.model.guard.test_chains import outcome
for name in sys.argv[1:]:
    print(outcome(import_module(name).Shop))
"""


def outcome(shop) -> str:
    hosted = Hosted(shop)
    return repr((act(hosted), act(hosted), hosted.machine.state_root()))


@pytest.mark.full
def test_another_process_gets_the_same_results_and_state_from_generated_classes(tmp_path):
    outcomes = {}

    @given(careless_classes())
    @settings(max_examples=80, derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    def run(parts):
        shop = load(tmp_path, *parts)
        outcomes[shop.__module__] = source_of(*parts), outcome(shop)

    run()
    environment = os.environ | {"PYTHONHASHSEED": "7", "PYTHONPATH": str(tmp_path), "NODE": "other"}
    replay = [sys.executable, "-c", REPLAY, *outcomes]
    lines = subprocess.run(replay, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout.splitlines()
    assert [source for (source, own), other in zip(outcomes.values(), lines, strict=True) if own != other] == []


class Loans(Replicated):
    stamps: Table[str, datetime]
    months: int = 0

    @command
    def stamp(self) -> None:
        self.stamps["tea"] = datetime.now(UTC)

    @command
    def plan(self, debt: int, instalment: int) -> int:
        self.months = 0
        while debt > 0:
            debt -= instalment
            self.months += 1
        return self.months


@pytest.mark.anyio
@pytest.mark.full
async def test_a_chain_goes_on_after_a_clock_and_an_endless_loop():
    async with Cluster.in_memory(4, Loans, limits=Limits(max_steps=1_000)) as cluster:
        calls = cluster.within(120)
        with pytest.raises(Rejected, match=r"now\(\).*in Loans\.stamp"):
            await calls.call(Loans.stamp)
        with pytest.raises(Rejected, match=r"1,000 loop iterations.*in Loans\.plan") as raised:
            await calls.call(Loans.plan, 100, 0)
        assert raised.value.code == ErrorCode.TOO_MANY_STEPS
        assert await calls.call(Loans.plan, 100, 10) == 10


@pytest.mark.slow
@with_virtual_nodes
async def test_the_default_limit_ends_an_endless_loop():
    async with Cluster.in_memory(1, Loans) as cluster:
        with pytest.raises(Rejected, match=r"\b2,500,000 loop iterations.*in Loans\.plan"):
            await cluster.call(Loans.plan, 100, 0)
        assert await cluster.call(Loans.plan, 100, 10) == 10


def test_a_block_runs_one_endless_call_of_a_caller():
    chain = Blocks(Loans, max_steps=1_000)
    first, second = (chain.signed(chain.new_call(encode_call(Loans.plan, 1, 0))) for _ in range(2))
    assert chain.run(first, second).unapplied == (second,)
