"""Generated pairs of programs are upgraded under load, while members restart, lag or lack a class."""

import sys
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path
from random import random
from tempfile import TemporaryDirectory
from types import ModuleType

import anyio
import pytest
from hypothesis import HealthCheck, example, given, settings, strategies as st

from bftkit import CommandFailed, ConfigurationError, Rejected, migration, query
from bftkit.admin import ChangeConditions, upgrade
from bftkit.errors import ApplicationError
from bftkit.testing import simulate
from tests.node.state.clusters import ENGINES, NO_SNAPSHOTS, PATIENCE_S, TUNING, Bank, OnDisk, until

SOURCE = """
from dataclasses import dataclass
from datetime import timedelta
from decimal import Context, Decimal
from enum import Enum
from typing import Annotated, Literal
from bftkit import *
from bftkit.batteries.locks import Locks
from bftkit.batteries.counter import Counter

class Rank(Enum):
    LOW = 0

@dataclass
class User:
    city: str
    age: int
    rank: Rank = Rank.LOW

@dataclass
class Joined:
    number: int

class Club(Replicated, name="club", events=[Joined]):
    users: Annotated[Table[int, User], Index("age")]
    drafts: Table[int, int]
    tally: Counter
    visits: int = 0
    state: Literal["open"] = "open"

    @command
    def visit(self, key: int) -> int:
        self.users[key % 9] = User(city="Bern", age=key % 5)
        emit(Joined(key))
        self.tally.add(1)
        emit(str(Decimal(key) / 7).encode())
        schedule(now() + timedelta(milliseconds=20), Club.remind, key % 9)
        self.visits += 1
        return self.visits

    @command
    def look(self, way: int) -> int:
        if way % 3 == 0:
            raise Rejected("closed")
        return len(list(self.users.filter(city="Bern") if way % 3 == 1 else self.users.filter(age=1)))

    @command(internal=True)
    def remind(self, whom: int) -> None:
        self.users[whom].age += 1

    @remind.check
    def is_present(self, whom: int) -> None:
        assert whom % 4

    @end_of_block
    def settle(self) -> None:
        emit(Joined(10 // (self.visits % 3)))

    @query
    def size(self) -> int:
        return len(self.users)

    @query
    def first(self) -> User | None:
        return self.users.get(0)
"""


def member(text):
    return "    @command\n    def look", f"    {text}\n\n    @command\n    def look"


def statement(text):
    return "        self.visits += 1", f"        {text}\n        self.visits += 1"


CHANGES = {
    "field": (*member("last: int = 0"), *statement("self.last = key")),
    "table": (
        *member("seen: Annotated[Table[int, Joined], Index('number', unique=True)]"),
        *statement("self.seen[key % 9] = Joined(key % 9)"),
    ),
    "part": (*member("locks: Locks"), *statement("self.locks.acquire('door', 'ann', 1)")),
    "attribute": ("Rank.LOW\n", "Rank.LOW\n    note: str = ''\n", "key % 5", "key % 5, note='new'"),
    "order of attributes": ("city: str\n    age: int", "age: int\n    city: str"),
    "argument": ("key: int)", "key: int, guests: int = 0)"),
    "enum": ("LOW = 0", "LOW = 0\n    HIGH = 1", "key % 5", "key % 5, rank=Rank.HIGH"),
    "literal": ('["open"]', '["open", "full"]', *statement("self.state = 'full'")),
    "union": ("way: int", "way: int | None"),
    "command": member("@command\n    def reset(self) -> None: self.users.clear()"),
    "query": member("@query\n    def is_open(self) -> bool: return True"),
    "event": ("[Joined]", "[Joined, User]", *statement("emit(self.users[key % 9])")),
    "attribute of an event": ("number: int", "number: int\n    fee: int = 0", "Joined(key)", "Joined(key, 5)"),
    "index": ('Index("age")', 'Index("age"), Index("city")'),
    "dropped index": ('Index("age")', 'Index("rank")'),
    "hook": member("@end_of_block\n    def audit(self) -> None: emit(b'audited')"),
    "failing hook": member("@end_of_block\n    def alarm(self) -> None: raise KeyError"),
    "hook for evidence": member("@on_evidence\n    def punish(self, evidence) -> None: ..."),
    "dropped hook": ("@end_of_block\n    def settle", "def settle"),
    "check": (
        "    @command(int",
        "    @look.check\n    def may(self, way: int) -> None: assert way % 2\n    @command(int",
    ),
    "decimal context": ("events=", "decimal_context=Context(prec=5), events="),
    "failure": ('Rejected("closed")', "OverflowError"),
    "migration": member(
        "@migration\n    def age(self) -> None:\n        for each in self.users.values(): each.age += 9"
    ),
    "retired field": ("Table[int, int]", "Annotated[Table[int, int], retired()]"),
    "retired command": ("internal=True", "retired=True", "schedule(", "max(0, 1) or ("),
    "retired query": ("@query\n    def size", "@query(retired=True)\n    def size"),
    "renamed argument": ("whom", "user", "user: int", "user: Annotated[int, renamed_from('whom')]"),
    "dropped check": ("    @remind.check\n", ""),
    "opened command": (
        "@command\n    def look",
        "@command(open_to_all=True)\n    def look",
        "    @query\n    def first",
        "    @look.check\n    def anyone(self, way: int) -> None: ...\n    @query\n    def first",
    ),
    "renamed command": ("@command\n    def visit", "@command(renamed_from='visit')\n    def enter"),
    "renamed query": ("@query\n    def first", "@query(renamed_from='first')\n    def founder"),
    "renamed attribute": ("city", "town", "town: str", "town: Annotated[str, renamed_from('city')]"),
    "renamed part": ("tally", "score", "score: Counter", "score: Annotated[Counter, renamed_from('tally')]"),
    "renamed member": ("LOW = 0", "BASIC = 0\n    LOW = BASIC"),
    "renamed class": ("User", "Guest"),
    "renamed field": ("visits", "calls", "calls: int", "calls: Annotated[int, renamed_from('visits')]"),
}
"""Each allowed change, as pairs of old and new text, in the order in which they must be applied."""
CHANGES["union"] = CHANGES.pop("union")  # after the check, which has the same parameter

FATES = ("runs", "restarts", "lags", "is down", "is down without the old class", "waits without the old class")
"""What happens to the last member during the upgrade."""
NUMBERS = count()


def load(source, **names):
    name = f"club_{next(NUMBERS)}"
    module = sys.modules[name] = ModuleType(name)
    vars(module).update(names)
    exec(source, vars(module))
    return module.Club


def programs(changes):
    """Return version 1, version 2 with version 1 as its previous class, and version 2 alone."""
    source = SOURCE.replace('"club"', '"club", version=2, previous=Previous')
    for edits in (edits for name, edits in CHANGES.items() if name in changes):
        for before, after in zip(edits[::2], edits[1::2], strict=True):
            assert before in source
            source = source.replace(before, after)
    return (old := load(SOURCE)), load(source, Previous=old), load(source, Previous=None)


class Load:
    """Calls through one member, and checks that each visit succeeds and counts once."""

    def __init__(self, node, program):
        self._call, self._program = node.within(PATIENCE_S).call, program
        self.visits, self.is_stopped = 0, False

    async def run(self):
        while not self.is_stopped:
            assert await self._call(self._program.visit, self.visits) == self.visits + 1
            self.visits += 1
            with suppress(Rejected, CommandFailed):
                await self._call(self._program.look, self.visits)

    async def advance(self):
        wanted = self.visits + 3
        await until(lambda: self.visits >= wanted)


async def restart(disks, name, program):
    if name in [node.name for node in disks.cluster.nodes]:
        await disks.cluster.stop(name)
    disks.program = program
    return await disks.cluster.start(name)


async def require_equal_roots(disks):
    """Compare the roots of the rows, and those of the sessions and the chain of block hashes."""
    with anyio.fail_after(PATIENCE_S):
        while True:
            await disks.settle()
            roots = {await node.runtime.apply_loop.roots() for node in disks.cluster.nodes}
            if len({height for height, *_ in roots}) == 1:  # otherwise a timer has just run
                assert len(roots) == 1
                return


async def upgrade_under_load(changes, fate, engine="pbft", has_snapshots=True):
    old, both, alone = programs(changes)
    with TemporaryDirectory() as directory:
        disks = OnDisk(Path(directory), 4, engine, old, tuning=TUNING if has_snapshots else NO_SNAPSHOTS)
        async with disks.cluster as cluster:
            load = Load(await restart(disks, "n0", both), old)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(load.run)
                for name in ("n1", "n2"):
                    await load.advance()
                    await restart(disks, name, both)
                await restart(disks, "n3", alone if fate.startswith("waits") else both)
                await load.advance()
                if fate.startswith("is down"):
                    await cluster.stop("n3")
                elif fate == "lags":
                    cluster.network.isolate("n3")
                elif fate == "restarts":
                    tasks.start_soon(restart, disks, "n3", both)
                await upgrade(
                    disks["n0"], 2, ChangeConditions(allow_missing=fate not in ("runs", "restarts")), timeout=PATIENCE_S
                )
                await load.advance()
                cluster.network.heal()
                if fate.startswith("is down"):
                    await restart(disks, "n3", both if fate == "is down" else alone)
                await restart(disks, "n1", alone)
                await load.advance()
                load.is_stopped = True
            await require_equal_roots(disks)
            assert [(await node.status()).application_version for node in cluster.nodes] == [2] * 4


SUBSETS = st.sets(st.sampled_from(list(CHANGES)))
CLUSTERS = settings(deadline=None, suppress_health_check=list(HealthCheck))


@pytest.mark.full
@pytest.mark.parametrize("fate", FATES)
def test_an_upgrade_with_every_change(fate):
    number = FATES.index(fate)
    anyio.run(upgrade_under_load, CHANGES, fate, ENGINES[number % 3], number % 2 == 0)


@pytest.mark.full
@given(SUBSETS, st.sampled_from(FATES), st.sampled_from(ENGINES), st.booleans())
@example({"hook"}, "runs", "hotstuff", True)
@example({"index"}, "runs", "pbft", False)
@settings(CLUSTERS, max_examples=2)
def test_generated_upgrades(changes, fate, engine, has_snapshots):
    anyio.run(upgrade_under_load, changes, fate, engine, has_snapshots)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("fate", FATES)
@given(changes=SUBSETS, has_snapshots=st.booleans())
@settings(CLUSTERS, max_examples=5)
def test_more_generated_upgrades(changes, fate, engine, has_snapshots):
    anyio.run(upgrade_under_load, changes, fate, engine, has_snapshots)


@pytest.mark.full
@given(SUBSETS, st.sampled_from(ENGINES), st.integers(0, 1 << 30))
@settings(CLUSTERS, max_examples=4)
def test_generated_upgrades_under_simulated_faults(changes, engine, seed):
    outcome = simulate(programs(changes)[1], engine=engine, seed=seed, faults="changes")
    assert outcome.ok, outcome.violations


class Converting(Bank, version=2, previous=Bank):
    @migration
    def convert(self) -> None:
        self.accounts[0].note = "converted"
        if self.deposits % 2:
            raise Rejected("the deposits are odd")

    @query
    def totals(self) -> tuple[int, int, int]:
        return -1, -1, -1


class Alone(Bank, version=2):
    pass


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.mark.anyio
async def test_a_migration_is_tried_on_a_copy_and_a_late_failure_is_reported(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        await disks.open(3)
        await disks.deposit()
        node, roots = await restart(disks, "n0", Converting), await disks.roots()
        with pytest.raises(Rejected, match="fails on a copy of the state: it raises Rejected"):
            await upgrade(node, 2)
        assert {node.runtime.apply_loop.executor.roots()[0]} == roots
        await disks.deposit()

        async def spoil():
            await until(lambda: (pending := node.runtime.replica.changes.open) and pending.ends_at)
            await disks.deposit()
            while not node.runtime.replica.settings.epoch:
                await node.within(PATIENCE_S).call(Bank.audit)

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(spoil)
            with pytest.raises(ApplicationError, match="version 2 is active, but its migration"):
                await upgrade(node, 2, ChangeConditions(at=node.runtime.replica.commits.height + 9))
        assert (await node.status()).has_failed_migration
        await disks.deposit()


@pytest.mark.anyio
async def test_a_member_is_ready_only_if_the_migration_succeeds_on_its_current_state():
    with TemporaryDirectory() as directory:
        disks = OnDisk(Path(directory), 3, "raft")
        async with disks.cluster, anyio.create_task_group() as tasks:
            await disks.open(3)
            for name in ("n1", "n0"):
                node = await restart(disks, name, Converting)
            await disks.deposit(2, node)
            tasks.start_soon(upgrade, node, 2)
            await until(lambda: len(node.runtime.replica.readiness.ready_signatures()) == 2)
            await disks.deposit(1, node)
            await disks.settle()
            late = (await restart(disks, "n2", Converting)).runtime.replica
            await until(lambda: late.readiness.problem or late.settings.epoch)
            tasks.cancel_scope.cancel()
    assert "fails on a copy of the state" in late.readiness.problem


@pytest.mark.anyio
async def test_a_watch_runs_again_with_the_new_code(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        node = await restart(disks, "n0", type("New", (Bank,), {"totals": Converting.totals}, version=2, previous=Bank))
        with anyio.fail_after(PATIENCE_S):
            async with aclosing(node.watch(Bank.totals)) as answers:
                assert await anext(answers) == (0, 0, 0)
                await upgrade(node, 2)
                assert await anext(answers) == (-1, -1, -1)


@pytest.mark.anyio
@pytest.mark.parametrize("members", [1, 3])
async def test_forgetting_the_previous_class_loses_nothing(tmp_path, caplog, members):
    disks = OnDisk(tmp_path, members, "raft")
    async with disks.cluster:
        await disks.open(3)
        await disks.deposit(20)
        if members == 1:
            with pytest.raises(ConfigurationError, match="declare its class as `previous`"):
                await restart(disks, "n0", Alone)
        else:
            node = await restart(disks, "n0", Alone)
            await disks.deposit(20, disks["n1"])
            assert "declare the old class as `previous`" in caplog.text
            assert (node.runtime.failure, node.runtime.apply_loop.executor.applied) == (None, 0)
        await restart(disks, "n0", Converting)
        await disks.check("n0")


class Erratic(Bank, version=2, previous=Bank):
    @migration
    def convert(self) -> None:
        self.accounts[0].note = str(random())


@pytest.mark.anyio
async def test_members_that_have_signed_different_handoffs_still_report_it_after_a_restart(tmp_path):
    disks = OnDisk(tmp_path, 2, "raft")
    async with disks.cluster as cluster:
        await disks.open(1)
        for name in ("n0", "n1"):
            node = await restart(disks, name, Erratic)
        await disks.deposit()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(upgrade, node, 2)
            await until(lambda: all(each.runtime.replica.checkpoints.divergence for each in cluster.nodes))
            tasks.cancel_scope.cancel()
        await cluster.stop("n1")
        disks.settings = {"accept_other_results": True}
        replica = (await restart(disks, "n0", Erratic)).runtime.replica
        await until(lambda: replica.checkpoints.divergence)
