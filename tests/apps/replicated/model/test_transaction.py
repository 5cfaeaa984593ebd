"""The rule for all fields: no object survives its command, and a command that raises has changed nothing."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from cProfile import Profile
from dataclasses import dataclass, field
from functools import partial
from threading import Event
from typing import Any
from unittest.mock import patch

import pytest

from bftkit import Rejected, Replicated, Table, command, query
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.transaction import LARGE_FIELD_BYTES
from bftkit.chain.storage.sqlite import SqliteDatabase
from bftkit.errors import StateDamaged, StorageError
from tests.apps.replicated.model.hosted import Hosted
from tests.apps.replicated.state.states import small_nodes


@dataclass
class Account:
    balance: int = 0
    notes: list[Any] = field(default_factory=list)


SCRIPTS = []


class Ledger(Replicated):
    """Its command and its query run the last function in `SCRIPTS`."""

    accounts: Table[str, Account]
    numbers: Table[int, int]
    left: list[int] = []
    right: list[int] = []
    total: int = 0

    @command
    def change(self) -> Any:
        return SCRIPTS[-1](self)

    @query
    def look(self) -> Any:
        return SCRIPTS[-1](self)


def content(ledger):
    accounts = {name: [account.balance, account.notes] for name, account in ledger.accounts.items()}
    return [accounts, len(ledger.accounts), ledger.left, ledger.right, ledger.total]


class OnNode:
    def __init__(self, database=None):
        self.hosted = Hosted(Ledger, database)

    def run(self, script, method=Ledger.change):
        SCRIPTS[:] = [script]
        return self.hosted.call(method)


class Restarting(OnNode):
    def run(self, script, method=Ledger.change):
        self.hosted.commit()
        self.hosted.restart()
        return super().run(script, method)


class Direct:
    def __init__(self):
        self.ledger = Ledger()

    def run(self, script, method=Ledger.change):
        SCRIPTS[:] = [script]
        try:
            return method(self.ledger)
        except Exception as error:
            return CommandFailure("", error.reason) if type(error) is Rejected else CommandFailure(type(error).__name__)


WAYS = [OnNode, Restarting, Direct]
START = [{"eve": [5, []]}, 1, [1], [], 5]


def begin(ledger):
    ledger.accounts["eve"], ledger.left, ledger.total = Account(5), [1], 5


def started(way):
    ledger = way()
    assert ledger.run(begin) is None
    return ledger


def change_everything(ledger):
    ledger.accounts["eve"].balance += 1
    ledger.left.append(2)
    ledger.right.append(3)
    ledger.total += 1
    ledger.accounts["bob"] = Account(1)
    del ledger.accounts["eve"]
    ledger.accounts["eve"] = Account(9)
    del ledger.accounts["eve"]
    assert list(ledger.accounts) == ["bob"]


@pytest.mark.parametrize("way", WAYS)
def test_no_object_survives_its_command(way):
    ledger, outside = started(way), []

    def share(self):
        self.right = list(self.left)
        self.left.append(2)
        self.accounts["a"], self.accounts["b"] = Account(1), Account(1)
        self.accounts["a"].notes.append(list(self.left))
        outside.extend([self.left, self.accounts["eve"]])

    ledger.run(share)
    outside[0].append(99)
    outside[1].balance = 99
    ledger.run(lambda self: self.left.append(3))
    assert ledger.run(content) == [{"a": [1, [[1, 2]]], "b": [1, []], "eve": [5, []]}, 3, [1, 2, 3], [1], 5]
    assert Ledger().left == Ledger().right == []


@pytest.mark.parametrize("way", WAYS)
def test_a_row_is_one_object_until_it_is_replaced_or_deleted(way):
    ledger = started(way)

    def script(self):
        eve = self.accounts["eve"]
        self.accounts["eve"] = eve
        eve.balance += 1
        self.accounts["eve"].balance += 1
        replaced, deleted = (self.accounts.setdefault(name, Account()) for name in "ab")
        self.accounts["a"] = Account(1)
        del self.accounts["b"]
        replaced.balance = deleted.balance = 99

    ledger.run(script)
    assert ledger.run(content)[:2] == [{"a": [1, []], "eve": [7, []]}, 2]


def refuse(ledger):
    raise Rejected("no")


def contain_itself(ledger):
    notes = ledger.accounts["bob"].notes
    notes.append(notes)


def nest_deeply(ledger):
    notes = ledger.accounts["bob"].notes
    for _ in range(100):
        notes.append([])
        notes = notes[0]


FAILURES = {
    "Rejected": (refuse, "Rejected"),
    "exception": (lambda self: self.accounts["absent"], "KeyError"),
    "assigned misfit": (lambda self: setattr(self, "total", "1"), "TypeError"),
    "misfit in a field": (lambda self: self.left.append("1"), "TypeError"),
    "misfit in a row": (lambda self: setattr(self.accounts["bob"], "balance", 0.5), "TypeError"),
    "set": (lambda self: self.accounts["bob"].notes.append({"a", "b"}), "TypeError"),
    "surrogate": (lambda self: self.accounts["bob"].notes.append("\ud800"), "TypeError"),
    "contains itself": (contain_itself, "TypeError"),
    "too deep": (nest_deeply, "TypeError"),
    "misfit as result": (lambda self: {"a", "b"}, "TypeError"),
    "no field": (lambda self: setattr(self, "other", 1), "AttributeError"),
}


@pytest.mark.parametrize("name", FAILURES)
@pytest.mark.parametrize("way", WAYS)
def test_a_command_that_fails_has_changed_nothing(way, name):
    ledger, (failure, exception) = started(way), FAILURES[name]
    result = ledger.run(lambda self: change_everything(self) or failure(self))
    assert isinstance(result, CommandFailure)
    assert result.exception == exception
    assert ledger.run(content) == START


@pytest.mark.parametrize("way", WAYS)
def test_integers_have_any_size(way):
    ledger = started(way)
    ledger.run(lambda self: setattr(self, "total", -(7**100)) or setattr(self.accounts["eve"], "balance", 7**100))
    assert ledger.run(content) == [{"eve": [7**100, []]}, 1, [1], [], -(7**100)]


@pytest.mark.parametrize("way", WAYS)
def test_a_query_cannot_change_the_state(way):
    ledger = started(way)
    ledger.run(lambda self: self.left.append(2) or self.accounts["eve"].notes.append(2), Ledger.look)
    for script in (begin, lambda self: self.accounts.clear(), lambda self: setattr(self, "total", 1)):
        assert ledger.run(script, Ledger.look) == CommandFailure("RuntimeError")
    assert ledger.run(content) == START


def test_a_field_that_is_back_at_its_default_leaves_no_trace():
    ledger = started(OnNode)
    ledger.run(lambda self: self.accounts.clear() or self.left.clear() or setattr(self, "total", 0))
    assert ledger.hosted.machine.state_root() == TypedMachine(Ledger()).state_root()
    assert ledger.hosted.machine.rows.application.page(b"", b"\x01") == ([], [])


def test_a_test_changes_its_own_object_in_place_and_a_node_starts_from_that():
    ledger = Ledger(total=5, accounts={"eve": Account()})
    ledger.accounts["eve"].balance += 5
    ledger.left.append(1)
    assert content(ledger) == START
    machine = TypedMachine(ledger)
    SCRIPTS[:] = [change_everything]
    machine.apply(encode_call(Ledger.change))
    TypedMachine(ledger)
    assert content(ledger) == START


def test_the_object_of_a_node_gives_copies_and_refuses_changes():
    ledger = started(OnNode).hosted.application
    ledger.left.append(2)
    ledger.accounts["eve"].balance = 99
    for change in (ledger.change, ledger.accounts.clear, lambda: begin(ledger)):
        with pytest.raises(RuntimeError):
            change()
    assert content(ledger) == START


def test_another_thread_never_sees_a_part_of_a_command():
    node, is_reading = started(OnNode), Event()
    ledger, reads = node.hosted.application, []

    def read():
        is_reading.set()
        return content(ledger)

    with ThreadPoolExecutor(1) as pool:

        def script(self):
            change_everything(self)
            reads.append(pool.submit(read))
            is_reading.wait()
            with suppress(TimeoutError):
                reads[0].result(0.02)
            refuse(self)

        node.run(script)
        assert reads[0].result() == START


@pytest.mark.parametrize(
    "scan", [Table.items, Table.values, lambda table: table.items(limit=9), lambda table: table.values(limit=9)]
)
def test_a_scan_from_outside_survives_a_command_at_any_moment(scan):
    node = started(OnNode)
    rows = node.hosted.machine.rows

    class YieldingLock:
        """Lets a command delete the row as soon as the reader has released the lock."""

        def __enter__(self):
            pass

        def __exit__(self, *error):
            rows.lock = lock
            node.run(lambda self: self.accounts.clear())

    found = iter(scan(node.hosted.application.accounts))
    lock, rows.lock = rows.lock, YieldingLock()
    assert next(found) in (Account(5), ("eve", Account(5)))


def swallow(read):
    def script(self):
        with suppress(BaseException):
            read(self)

    return script


def replace_error(self):
    try:
        self.accounts["eve"]
    except BaseException:
        raise Rejected("no such account") from None


def cool_down(node, reopen=None):
    """Restart with so many accounts that a command must read the database."""
    node.run(lambda self: self.accounts.update({str(number): Account() for number in range(200)}))
    node.hosted.commit()
    node.hosted.restart(reopen)
    node.run(lambda self: None)


CATCHING = [swallow(lambda self: self.accounts["eve"]), swallow(lambda self: list(self.accounts)), replace_error]


@pytest.mark.parametrize("script", CATCHING)
def test_user_code_cannot_turn_an_error_of_the_database_into_a_result(script):
    for method in (Ledger.change, Ledger.look):
        node = started(OnNode)
        cool_down(node)
        database = node.hosted.database
        blobs, database.blobs = database.blobs, {}
        with pytest.raises(StateDamaged):
            node.run(script, method)
        database.blobs = blobs
        with pytest.raises(StateDamaged):
            node.run(lambda self: None)
        with pytest.raises(StateDamaged):
            len(node.hosted.application.accounts)


def test_an_error_of_sqlite_passes_the_handlers_of_a_command(tmp_path):
    node, caught = OnNode(SqliteDatabase(str(tmp_path / "state"))), []

    def script(self):
        try:
            list(self.accounts)
        except Exception as error:
            caught.append(error)

    cool_down(node, partial(SqliteDatabase, str(tmp_path / "state")))
    node.hosted.database.close()
    with pytest.raises(StorageError):
        node.run(script)
    assert not caught


def depth_reached(use):
    """Return a script that recurses and uses the state at each depth, and returns where that has ended."""

    def descend(self, depth=0):
        try:
            use(self, depth)
            return descend(self, depth + 1)
        except RecursionError:
            return depth

    return descend


USES = {
    "read": lambda self, depth: depth > 700 and self.numbers.get(depth),
    "scan": lambda self, depth: depth > 700 and next(self.numbers.keys(start=depth)),
    "write": lambda self, depth: depth > 700 and self.numbers.__setitem__(-depth, 0),
    "delete and scan": lambda self, depth: depth > 700 and self.numbers.popitem(),
}


@pytest.mark.parametrize("name", USES)
@small_nodes()
@patch("bftkit.apps.replicated.state.tree.LEAF_BYTES", 1)
def test_a_recursion_ends_at_the_same_depth_with_warm_and_cold_caches(name, tmp_path):
    ends = set()
    for cache in ("unhashed", "warm", "cold"):
        with closing(SqliteDatabase(str(tmp_path / cache))) as database:
            node = OnNode(database)
            node.run(lambda self: self.numbers.update(dict.fromkeys(range(700, 1_000), 0)))
            if cache != "unhashed":
                node.hosted.commit()
                node.run(lambda self: sum(self.numbers.values()))
            if cache == "cold":
                node.hosted.restart(partial(SqliteDatabase, str(tmp_path / cache)))
            depth = node.run(depth_reached(USES[name]))
            ends.add((depth, node.hosted.machine.state_root()))
            assert len(node.hosted.application.numbers) == len(list(node.hosted.application.numbers))
            node.hosted.database.close()
    assert len(ends) == 1
    assert 700 < ends.pop()[0] < sys.getrecursionlimit()


def test_a_large_field_is_reported_once():
    node, reports = OnNode(), []
    node.hosted.machine.report_large_fields(lambda name, size: reports.append((name, size > LARGE_FIELD_BYTES)))
    node.run(lambda self: self.left.extend([0] * (LARGE_FIELD_BYTES - 9)))
    node.run(lambda self: self.accounts.update(eve=Account(notes=[0] * 2 * LARGE_FIELD_BYTES)))
    assert reports == []
    for _ in range(2):
        node.run(lambda self: self.left.extend([0] * 20))
        node.run(lambda self: setattr(self, "right", list(self.left)))
    assert reports == [("left", True), ("right", True)]


def test_the_report_of_a_large_field_cannot_change_a_result():
    """Only a replica that has not reported the field yet calls the function, which may log through many handlers."""

    def report(name, size, calls=100):
        return calls and report(name, size, calls - 1)

    def use(self, depth):
        if depth == 790:
            self.left = [0] * LARGE_FIELD_BYTES

    node = OnNode()
    node.hosted.machine.report_large_fields(report)
    assert node.run(depth_reached(use)) == node.run(depth_reached(use))


NAMES = """check apply apply_batch query snapshot restore state_root digests in_dir make_command make_query rows
application application_name application_version name program interface close commit state keys values fields""".split()  # noqa: SIM905


def declared(body):
    namespace = {"Replicated": Replicated, "Table": Table, "as_command": command, "__name__": __name__}
    exec(f"class Named(Replicated):\n{body}", namespace)
    return namespace["Named"]


@pytest.mark.parametrize("name", [*NAMES, "list", "dict"])
def test_any_name_can_be_a_command_or_a_field(name):
    for names in ((name, "second", "third"), ("first", name, "third"), ("first", "second", name)):
        owner = declared(
            """
    {1}: list[int] = []
    {2}: Table[str, dict[str, int]]
    @as_command
    def {0}(self, unused: list[dict[str, int]] | None = None) -> int:
        self.{1}.append(1)
        self.{2}[str(len(self.{1}))] = {{}}
        return len(self.{2})
""".format(*names)
        )
        hosted = Hosted(owner)
        assert hosted.call(getattr(owner, names[0])) == 1
        hosted.commit()
        hosted.machine.restore(hosted.machine.snapshot())
        hosted.restart()
        assert hosted.call(getattr(owner, names[0])) == 2
        assert (hosted.machine.interface.name, hosted.machine.application_version) == ("Named", 1)


def test_the_work_of_a_loop_of_writes_and_clears_is_linear():
    def calls_for(count):
        def script(self):
            for number in range(count):
                self.numbers[number] = 0
                self.accounts.clear()
                self.accounts.setdefault(str(number), Account()).balance = 1

        node = OnNode()
        with Profile() as profile:
            node.run(script)
        assert dict(node.hosted.application.accounts) == {str(count - 1): Account(1)}
        return sum(each.callcount for each in profile.getstats())

    assert calls_for(400) < 5 * calls_for(100)
