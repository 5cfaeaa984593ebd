"""A command leaves the state that it would leave in plain dicts and lists, or fails with the reason."""

import sys
from copy import deepcopy
from dataclasses import dataclass, field
from decimal import Decimal
from importlib import import_module
from textwrap import dedent
from types import MappingProxyType, ModuleType, SimpleNamespace
from typing import Annotated, Any

import msgspec
import pytest
from hypothesis import example, given, strategies as st

from bftkit import CommandFailed, Index, Rejected, Replicated, Table, command
from bftkit.apps.replicated.model.objects import mutable_objects, objects_of_modules
from bftkit.testing import Sandbox


@dataclass
class Account:
    money: int = 0
    notes: list[int] = field(default_factory=list)


@dataclass
class Person:
    name: str

    def __post_init__(self):
        self.initial = self.name[0]


@dataclass
class Voucher:
    total: int
    left: int = field(init=False)

    def __post_init__(self):
        self.left = self.total


class Card(msgspec.Struct):
    number: int
    limits: dict[str, int] = {}


def with_money(rows, money):
    if isinstance(rows, Table):
        return list(rows.filter(money=money))
    return [row for _, row in sorted(rows.items()) if row.money == money]


def run_script(state, script):
    names = globals() | {"self": state, "x": Account(), "y": Account(1), "seen": []}
    exec(script, names)
    return repr([names[each] for each in ("x", "y", "seen")])


class Bank(Replicated):
    rows: Annotated[Table[int, Account], Index("money")]
    cards: Annotated[Table[int, Card], Index("number", unique=True)]
    people: Table[int, Person]
    last: Account | None = None
    vouchers: Table[int, Voucher]
    anything: Any = None
    pair: tuple[int, ...] = ()

    @command
    def run(self, script: str) -> str:
        return run_script(self, script)


STATEMENTS = """\
{v} = Account({k})
{v} = deepcopy({w})
{v} = self.rows.get({k}) or Account()
{v} = self.rows.setdefault({k}, {w})
{v} = self.rows.pop({k}, {w})
{v} = self.last or {w}
self.rows[{k}] = {v}
self.rows[{k}] = {v} = Account()
self.rows = {{{k}: {v}}}
self.rows.clear()
self.last = {v}
{v}.money += 1
{v}.notes.append({k})
{v}.notes = {w}.notes
for row in self.rows.values(): row.money += 1
for {v} in with_money(self.rows, {k}): seen.append({v})
seen.append([len(self.rows), self.rows.get({k}) is {v}])""".splitlines()
LINES = [each.format(v=v, w=w, k=k) for each in STATEMENTS for v, w in ("xy", "yx") for k in range(3)]
DEPOSIT = ["x = self.rows.get(0) or Account()", "self.rows[0] = x", "x.money += 5"]
MOVE = [
    "self.rows[0] = self.rows[1] = x",
    *["seen += with_money(self.rows, 1)", "x.money = 1"] * 2,
    "del self.rows[0]",
]


def assert_like_plain_objects(scripts):
    plain, sandbox = SimpleNamespace(rows={}, last=None), Sandbox(bank := Bank())
    for script in map("\n".join, scripts):
        expected = run_script(changed := deepcopy(plain), script)
        notes = [id(row.notes) for row in (*changed.rows.values(), changed.last) if row]
        if len(set(notes)) < len(notes):
            with pytest.raises(CommandFailed) as failure:
                sandbox.call(Bank.run, script)
            assert "contain the same" in str(failure.value.__cause__)
        else:
            assert sandbox.call(Bank.run, script) == expected
            plain = changed
        assert (dict(bank.rows), len(bank.rows), bank.last) == (plain.rows, len(plain.rows), plain.last)
        assert with_money(bank.rows, 1) == with_money(plain.rows, 1)


@pytest.mark.full
@given(st.lists(st.lists(st.sampled_from(LINES), min_size=4, max_size=14), min_size=2, max_size=4))
@example([DEPOSIT, DEPOSIT])
@example([MOVE])
def test_commands_compute_what_plain_objects_compute(scripts):
    assert_like_plain_objects(scripts)


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("self.anything = [[0]] * 2", "the same list"),
        ("self.rows = dict.fromkeys([1, 2], x)", r"rows\[1\] and rows\[2\] contain the same Account"),
        ("self.rows[0] = x; x.mony = 5", "undeclared attribute Account.mony"),
        ("self.people[0].initial = 'x'", "undeclared attribute Person.initial"),
        ("self.rows = rows = {}; rows[0] = x", "changed after it was assigned"),
        ("old = self.people; self.people = {}; len(old)", "was replaced"),
        ("self.vouchers.setdefault(0, Voucher(9)).left -= 1", "would overwrite an attribute"),
        ("self.people = self.rows", "cannot share a table"),
    ],
)
def test_what_cannot_be_stored_fails_with_the_reason(script, reason):
    people = (bank := Bank(people={0: Person("eve")})).people
    with pytest.raises((TypeError, RuntimeError), match=reason):
        bank.run(script)
    assert (people, bank.people[0].initial, bank.rows) == ({0: Person("eve")}, "e", {})


TEMPLATES = MappingProxyType({"empty": Account()})
FROZEN = frozendict(notes=[1])


@pytest.mark.parametrize(
    "script",
    [
        "self.rows.setdefault(0, TEMPLATES['empty']).money += 1",
        "self.last = Account(1, TEMPLATES['empty'].notes); self.last.notes.append(1)",
        "self.rows.setdefault(0, x).notes = TEMPLATES['empty'].notes",
    ],
)
def test_a_constant_cannot_become_part_of_a_row(script):
    sandbox = Sandbox(Bank())
    with pytest.raises(CommandFailed) as failure:
        sandbox.call(Bank.run, script)
    assert "of the global TEMPLATES" in str(failure.value.__cause__)
    sandbox.call(Bank.run, script.replace("TEMPLATES['empty']", "deepcopy(TEMPLATES['empty'])"))
    assert TEMPLATES["empty"] == Account()


def test_a_constant_is_found_inside_a_frozendict():
    with pytest.raises(CommandFailed) as failure:
        Sandbox(Bank()).call(Bank.run, "self.last = Account(1, FROZEN['notes'])")
    assert "of the global FROZEN" in str(failure.value.__cause__)
    assert mutable_objects(FROZEN) == [[1]]


def test_a_refused_assignment_outside_a_command_leaves_no_row():
    bank = Bank(cards={0: Card(7)})
    with pytest.raises(Rejected):
        bank.cards[1] = Card(7)
    assert bank.cards.get(1) is None


def test_a_list_that_is_stored_as_a_tuple_keeps_its_later_changes():
    Sandbox(bank := Bank()).call(Bank.run, "self.pair = seen; seen.append(1)")
    assert bank.pair == (1,)


def test_a_constant_is_found_through_an_imported_function(monkeypatch):
    sources = {"rules": "EXTRAS = []\ndef extras(): return EXTRAS", "inn": "from rules import extras\nclass Inn: ..."}
    for name, source in sources.items():
        monkeypatch.setitem(sys.modules, name, module := ModuleType(name))
        exec(source, vars(module))
    assert id(module.extras()) in objects_of_modules([module.Inn])


INDIRECT = """
    import functools, types
    lazy from rates.loans.daily import RATE
    def plain(unused=None):
        return RATE
    cached, applied, bound = functools.cache(plain), functools.partial(plain), types.MethodType(plain, 1)
"""


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("lazy from rates.loans.daily import RATE", "RATE"),
        ("lazy from rates.loans import daily", "daily.RATE"),
        ("lazy import rates.loans.daily", "rates.loans.daily.RATE"),
        ("lazy import indirect", "indirect.RATE"),
        *((f"from indirect import {name}", f"{name}()") for name in ("plain", "cached", "applied", "bound")),
    ],
)
def test_a_lazy_import_does_not_run_in_the_first_call_that_needs_it(statement, name, tmp_path, monkeypatch):
    (tmp_path / "rates/loans").mkdir(parents=True)
    (tmp_path / "rates/loans/daily.py").write_text("from decimal import Decimal\nRATE = Decimal(1) / 3")
    (tmp_path / "indirect.py").write_text(dedent(INDIRECT))
    (tmp_path / "unusable.py").write_text("raise OSError('a library is missing')")
    source = f"""
        from decimal import Decimal, localcontext
        from bftkit import Replicated, command, query
        lazy import an_optional_package, unusable
        {statement}

        class Lender(Replicated):
            @query
            def rounded(self) -> Decimal:
                with localcontext(prec=2):
                    return +{name}

            @command
            def exact(self) -> Decimal:
                return {name}
    """
    (tmp_path / "lender.py").write_text(dedent(source))
    monkeypatch.syspath_prepend(tmp_path)
    try:
        sandbox = Sandbox((lender := import_module("lender").Lender)())
        assert (sandbox.call(lender.rounded), sandbox.call(lender.exact)) == (Decimal("0.33"), Decimal(1) / 3)
    finally:
        for module in ("lender", "indirect", "rates", "rates.loans", "rates.loans.daily"):
            sys.modules.pop(module, None)
