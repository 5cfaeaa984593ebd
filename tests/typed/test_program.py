"""Which edits of a typed class may start on the disk of the old one, and that these write the same rows."""

import sys
from functools import partial
from itertools import count
from types import ModuleType

import pytest

from bftkit import encode_call
from bftkit.typed.machine import TypedMachine, interface_of
from bftkit.typed.program import differences

SOURCE = """
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from typing import Literal
from msgspec import Struct
from bftkit import Replicated, Table, command, query

class Kind(Enum):
    PRIVATE = "private"
    FIRM = "firm"

class Address(Struct, forbid_unknown_fields=True):
    city: str

@dataclass
class Account:
    balance: int
    address: Address | None
    kind: Kind = Kind.PRIVATE

class Bank(Replicated, name="bank"):
    accounts: Table[str, Account]
    unused: Table[int, int]
    total: int = 0
    rate: float = 0.5
    state: Literal["open", "closed"] = "open"

    @command
    def deposit(self, name: str, amount: int) -> None:
        self.accounts.setdefault(name, Account(0, Address("Bern"))).balance += amount
        self.total += amount
        self.rate = amount

    @command(since=2)
    def later(self, day: int) -> None: ...

    @query
    def sum(self) -> int:
        return self.total
"""
LAST_ATTRIBUTE = "    kind: Kind = Kind.PRIVATE\n"
NUMBERS = count()


def edited(monkeypatch, first_line, *edits):
    """Return the class of `SOURCE` in a new module, with each edit's old text replaced by the new one behind it."""
    source, module = first_line + SOURCE, ModuleType(f"edited_bank_{next(NUMBERS)}")
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        assert old in source
        source = source.replace(old, new)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(source, vars(module))
    return vars(module).get("Bank") or module.Institute


@pytest.fixture(params=["", "from __future__ import annotations"], ids=["evaluated", "postponed"])
def load(request, monkeypatch):
    return partial(edited, monkeypatch, request.param)


def compared(old, new, version=1):
    return list(differences(interface_of(old).program, interface_of(new).program, version, ["accounts", "total"]))


def root_of(owner):
    machine = TypedMachine(owner())
    for name in ("eve", "bob", "eve"):
        machine.apply(encode_call(owner.deposit, name, 5))
    return machine.state_root()


def with_attribute(line):
    return LAST_ATTRIBUTE, f"{LAST_ATTRIBUTE}    {line}\n"


COMPATIBLE = {
    "nothing": (),
    "Python names": ("Bank", "Institute", "Account", "Client", "Kind", "Sort", "FIRM", "COMPANY", "Address", "Place"),
    "a Struct for a dataclass": ("@dataclass\nclass Account:", "class Account(Struct):"),
    "new fields": ("    total:", "    added: list[int] = [1]\n    more: Table[int, str]\n    total:"),
    "an empty field is gone": ("    unused: Table[int, int]\n", ""),
    "new attribute": with_attribute("limit: Decimal = Decimal('0.00')"),
    "new list": with_attribute("notes: list[str] = field(default_factory=list)"),
    "new inner attribute": ("city: str", "city: str\n    height: float = 0.0"),
    "new member of an enum": ('FIRM = "firm"', 'FIRM = "firm"\n    CLUB = "club"'),
    "new literal": ('"closed"]', '"closed", "bankrupt"]'),
    "wider union": ("balance: int", "balance: int | None"),
    "new command": ("    @query", "    @command(since=2)\n    def other(self) -> None: ...\n    @query"),
    "a command that is not in force": ("day: int", "day: str"),
    "other queries": ("def sum(self)", "def everything(self, since: int)"),
}


@pytest.mark.parametrize("edit", COMPATIBLE)
def test_a_compatible_edit_starts_and_computes_the_same_root(load, edit):
    old, new = load(), load(*COMPATIBLE[edit])
    assert compared(old, new) == []
    assert root_of(old) == root_of(new)
    assert TypedMachine(old()).describe_commands(1) == TypedMachine(new()).describe_commands(1)


INCOMPATIBLE = {
    "renamed field": (("total", "sum_of_all"), "field total is gone"),
    "type of a field": (("total: int = 0", "total: float = 0"), "was `int = 0`, and is `float = 0.0`"),
    "default of a field": (("total: int = 0", "total: int = 1"), "field total"),
    "a field becomes a table": (("total: int = 0", "total: Table[str, int]"), "field total"),
    "type of keys": (("Table[str, Account]", "Table[bytes, Account]"), "field accounts"),
    "integers where they became floats": (("rate: float", "rate: int | float"), "field rate"),
    "renamed attribute": (("balance", "funds"), "field accounts is still"),
    "removed attribute": ((LAST_ATTRIBUTE, ""), "field accounts"),
    "attribute without default": (("city: str", "city: str\n    street: str"), "field accounts"),
    "attribute with a factory": (with_attribute("made: int = field(default_factory=int)"), "field accounts"),
    "default of an attribute": (("= Kind.PRIVATE", "= Kind.FIRM"), "field accounts"),
    "an attribute gets a default": (("city: str", "city: str = 'Bern'"), "field accounts"),
    "order of attributes": (
        ("balance: int\n    address: Address | None", "address: Address | None\n    balance: int"),
        "field accounts",
    ),
    "narrower union": (("Address | None", "Address"), "field accounts"),
    "value of an enum": (('"firm"', '"company"'), "field accounts"),
    "removed literal": ((', "closed"]', "]"), "field state"),
    "tag": (("Struct, forbid", "Struct, tag='a', forbid"), "field accounts"),
    "as a list": (("Struct, forbid", "Struct, array_like=True, forbid"), "field accounts"),
    "renamed command": (("def deposit", "def pay"), "command deposit is gone"),
    "type of an argument": (("amount: int", "amount: float"), "(name: str, amount: float)"),
    "order of arguments": (("name: str, amount: int", "amount: int, name: str"), "command deposit"),
    "new argument": (("amount: int", "amount: int, note: str = ''"), "@command(since=2)"),
    "since of an old command": (("@command\n", "@command(since=2)\n"), "since version 1, not 2"),
    "new command without since": (("@query", "@command"), "bftkit cluster upgrade 2"),
    "a later command comes early": (("@command(since=2)", "@command"), "command later is new"),
}


@pytest.mark.parametrize("edit", INCOMPATIBLE)
def test_an_incompatible_edit_is_named(load, edit):
    edits, expected = INCOMPATIBLE[edit]
    assert expected in "\n".join(compared(load(), load(*edits)))


def test_a_command_is_fixed_once_its_version_is_in_force(load):
    assert compared(load(), load(), 2) == []
    assert "@command(since=3)" in compared(load(), load("day: int", "day: str"), 2)[0]


def test_a_new_attribute_cannot_be_taken_back(load):
    assert compared(load(*COMPATIBLE["new attribute"]), load())


def test_the_digest_of_the_code_shows_an_edited_body(load):
    old, same, edited = (interface_of(load(*edits)).program for edits in ((), (), ("total += amount", "total += 1")))
    assert old.code == same.code != edited.code
