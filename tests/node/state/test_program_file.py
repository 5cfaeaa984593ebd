"""A node compares its program with the schema of its state, and with the results of the last program."""

import logging
from dataclasses import dataclass

import pytest

from bftkit import Cluster, CommandFailed, Replicated, Table, command, query
from bftkit.cli.main import run
from bftkit.errors import ConfigurationError, Rejected
from bftkit.node.state.program_file import PROGRAM_FILE
from tests.node.state.clusters import (
    INTERVAL,
    NO_SNAPSHOTS,
    PATIENCE_S,
    Account,
    Bank,
    OnDisk,
    until,
)

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


class Renamed(Bank):
    deposit = None.__class__  # type: ignore[misc]

    @command
    def pay_in(self, number: int, reference: str = "") -> int:
        return 0


class OtherArgument(Bank):
    @command
    def deposit(self, number: str, reference: str = "") -> int:  # type: ignore[override]
        return 0


class RenamedField(Replicated, name="bank"):
    customers: Table[int, Account]
    deposits: int = 0
    open, deposit, audit = Bank.open, Bank.deposit, Bank.audit


class OtherKeys(Bank):
    accounts: Table[str, Account]


@dataclass
class Richer:
    note: str
    balance: int = 100


class OtherRows(Bank):
    accounts: Table[int, Richer]


class OtherType(Bank):
    deposits: float = 0


class OtherDefault(Bank):
    deposits: int = 1


REFUSED = {
    Renamed: "the command deposit exists in the deployed schema",
    OtherArgument: "the argument number of deposit is int in the deployed schema but str",
    RenamedField: "the field accounts exists in the deployed schema",
    OtherKeys: "the field accounts is a table with int keys in the deployed schema but a table with str keys",
    OtherRows: "balance of the field accounts has the default 0 in the deployed schema but the default 100",
    OtherType: "the field deposits is int in the deployed schema but float",
    OtherDefault: "the field deposits has the default 0 in the deployed schema but the default 1",
}


async def refused_twice(disks: OnDisk, program: type[Replicated], words: str, name: str = "n0") -> None:
    """Check that a program does not start on a stopped member, and reaches no peer or client."""
    earlier, disks.program, listened = disks.program, program, disks.hits[name]["node.before_listen"]
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=words) as refusal:
            await disks.cluster.start(name)
        assert "deterministic" not in str(refusal.value)
    assert disks.hits[name]["node.before_listen"] == listened
    disks.program = earlier


@pytest.mark.parametrize("program", REFUSED)
async def test_an_incompatible_program_is_refused_and_the_old_one_still_starts(tmp_path, program):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit(INTERVAL + 1)
        await cluster.stop("n0")
        await refused_twice(disks, program, REFUSED[program])
        await cluster.start("n0")
        await disks.check("n0")


class OtherResult(Bank):
    @command
    def deposit(self, number: int, reference: str = "") -> int:
        return Bank.deposit(self, number) + 1


class OtherState(Bank):
    @command
    def deposit(self, number: int, reference: str = "") -> int:
        self.accounts[number].note = "paid"
        return Bank.deposit(self, number)


class Reworded(Bank):
    @command
    def deposit(self, number: int, reference: str = "") -> int:
        self.deposits, account = self.deposits + 1, self.accounts[number]
        account.balance += 1
        return self.deposits


@pytest.mark.full
@pytest.mark.parametrize("program", [OtherResult, OtherState])
@pytest.mark.parametrize("commits", [0, 3], ids=["at once", "after commits"])
async def test_a_body_with_other_results_stops_the_start(tmp_path, monkeypatch, program, commits):
    monkeypatch.setattr("bftkit.node.state.in_database.LARGE_BATCH_NODES", 10)
    disks = OnDisk(tmp_path, 1, "raft", interval=100)
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit()
        for number in range(commits):
            await disks.open(512, str(number))
        await disks.deposit()
        for _ in range(2):  # until the session has no reply of a deposit any more
            await cluster.within(PATIENCE_S).call(Bank.audit)
        roots = await disks.roots()
        await cluster.stop("n0")
        await refused_twice(disks, program, "has changed, .* different results .* `accept_other_results = true`")
        await cluster.start("n0")
        assert await disks.roots() == roots


async def test_a_member_with_another_body_sends_nothing_to_its_peers(tmp_path):
    disks = OnDisk(tmp_path, interval=16)
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit(20)
        await disks.settle()
        await cluster.stop("n3")
        await refused_twice(disks, OtherState, "different results", "n3")
        await cluster.start("n3")
        await disks.deposit(16)
        await disks.check("n3")


async def test_a_body_with_the_same_behaviour_starts(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster as cluster:
        await disks.open(3)
        for disks.program in (Reworded, Bank, Reworded):
            await disks.deposit(2 * INTERVAL + 1)
            await cluster.stop("n0")
            await cluster.start("n0")
        await disks.check("n0")


async def test_other_results_are_accepted_on_request(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft", interval=100)
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit(2)
        before = await disks.roots()
        await cluster.stop("n0")
        await refused_twice(disks, OtherState, "different results")
        disks.program, disks.settings = OtherState, {"accept_other_results": True}
        await cluster.start("n0")
        accepted = await disks.roots()
        await cluster.stop("n0")
        disks.settings = {}
        await cluster.start("n0")
        assert before != accepted == await disks.roots()


class Erratic(Bank):
    @command
    def deposit(self, number: int, reference: str = "") -> int:
        self.accounts[number].note = str(id(self))
        return Bank.deposit(self, number)


async def test_accepting_other_results_repairs_members_with_different_states(tmp_path):
    disks = OnDisk(tmp_path, program=Erratic, interval=8)
    async with disks.cluster as cluster:
        await disks.open(3)
        commits = [node.runtime.replica.commits for node in cluster.nodes]
        while commits[0].position < 8:
            await disks.deposit()
        await until(lambda: all(each.executed >= 8 for each in commits))
        assert len({(await node.status()).state_root for node in cluster.nodes}) == 4
        for name in ("n0", "n1", "n2", "n3"):
            await cluster.stop(name)
        await refused_twice(disks, Bank, "different results")
        disks.program, disks.settings = Bank, {"accept_other_results": True}
        for name in ("n0", "n1", "n2", "n3"):
            await cluster.start(name)
        await disks.settle()
        await disks.deposit(8)
        await disks.check("n3")


async def test_a_skipped_command_loses_its_effect_although_the_database_has_it(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft", interval=100, tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit()
        height = disks["n0"].runtime.replica.commits.height
        await disks.deposit()
        disks.settings, disks.deposits = {"skip": frozenset({(height, 0)})}, 1
        for _ in range(2):
            await cluster.stop("n0")
            await cluster.start("n0")
            await disks.check("n0")


class Todo(Replicated):
    items: Table[str, bool]
    calls: int = 0

    @command
    def add(self, text: str) -> None:
        self.items[text] = False

    @command
    def check(self, text: str) -> None:
        self.calls += 1

    @command
    def apply(self, text: str) -> None:
        self.calls += 1

    @command
    def snapshot(self) -> None:
        self.calls += 1

    @command
    def restore(self, data: bytes) -> None:
        self.calls += 1

    @command
    def apply_batch(self, texts: list[str]) -> None:
        self.calls += 1

    @query
    def state_root(self) -> int:
        return self.calls


async def test_no_name_of_a_command_is_taken_for_a_hook(tmp_path):
    disks = OnDisk(tmp_path, program=Todo)
    async with disks.cluster as cluster:
        for text in "abcdef":
            await cluster.within(PATIENCE_S).call(Todo.add, text)
        await cluster.within(PATIENCE_S).call(Todo.check, "a")
        assert len(await disks.roots()) == 1
        assert [await node.within(PATIENCE_S).call(Todo.state_root) for node in cluster.nodes] == [1] * 4


class Users(Replicated):
    by_number: dict[int, Account] = {}
    by_name: dict[str, Account] = {}

    @command
    def register(self, number: int, name: str, shares: bool) -> None:
        self.by_number[number] = account = Account(name)
        self.by_name[name] = account if shares else Account(name)

    @command
    def pay(self, number: int, fails: bool) -> None:
        self.by_number[number].balance += 1
        if fails:
            raise Rejected("on purpose")

    @query
    def balances(self) -> tuple[int, int]:
        return self.by_number[1].balance, self.by_name["eve"].balance


async def test_fields_share_no_object_before_or_after_checkpoints_and_restarts(tmp_path):
    async with OnDisk(tmp_path, 1, "raft", Users).cluster as cluster:
        calls = cluster.within(PATIENCE_S)
        with pytest.raises(CommandFailed, match="TypeError"):
            await calls.call(Users.register, 1, "eve", True)
        await calls.call(Users.register, 1, "eve", False)
        for paid in range(1, 2 * INTERVAL):
            await calls.call(Users.pay, 1, False)
            with pytest.raises(Rejected):
                await calls.call(Users.pay, 1, True)
            if paid == INTERVAL:
                await cluster.stop("n0")
                await cluster.start("n0")
            assert await calls.call(Users.balances) == (paid, 0)


class Diary(Replicated):
    text: str = ""

    @command
    def write(self) -> None:
        self.text = self.text[-20_000:] + "x" * 10_000


async def test_a_large_field_is_logged_once(caplog):
    async with Cluster.in_memory(1, Diary, engine="raft") as cluster:
        for _ in range(5):
            await cluster.within(PATIENCE_S).call(Diary.write)
    (warning,) = [record for record in caplog.records if "make it a Table" in record.getMessage()]
    assert warning.levelno == logging.WARNING
    assert "text" in warning.getMessage()


@pytest.mark.full
def test_check_app_names_a_large_field(capsys):
    assert run(["check-app", "tests.node.state.test_program_file:Diary", "--count", "10"]) == 0
    assert "".join(capsys.readouterr()).count("make it a Table") == 1


@dataclass
class Stamped(Account):
    stamp: int = 0


class StampedRows(Bank):
    """Its types extend those of the state, but it declares no new version."""

    accounts: Table[int, Stamped]  # type: ignore[assignment]


async def test_the_earlier_program_starts_after_one_with_wider_types_or_other_results(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft", interval=100)
    async with disks.cluster as cluster:
        await disks.open(3)
        await disks.deposit(2)
        await cluster.stop("n0")
        program_file = tmp_path / "n0" / PROGRAM_FILE
        accepted = program_file.read_bytes()
        await refused_twice(disks, StampedRows, "extends the definition of the field accounts.*version=2, previous=")
        await refused_twice(disks, OtherState, "different results")
        assert program_file.read_bytes() == accepted
        await cluster.start("n0")
        await disks.check("n0")
