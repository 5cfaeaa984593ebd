"""Which edits of a typed class extend its schema, and what the next version reads and retires."""

import sys
from datetime import timedelta
from functools import partial, reduce
from itertools import count
from types import ModuleType
from typing import Annotated, Any

import msgspec
import pytest

from bftkit import CommandFailed, ConfigurationError, Rejected, Replicated, Table, command, now, schedule
from bftkit.apps.replicated import retired
from bftkit.apps.replicated.model.encoding import dump
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.apps.replicated.model.replicated import application_name
from bftkit.apps.replicated.model.schema import changes, decode_schema, differences
from bftkit.apps.replicated.model.shapes import type_info
from bftkit.errors import ApplicationError
from bftkit.testing import Sandbox
from tests.apps.replicated.model.hosted import CALLER

SOURCE = """
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from typing import Annotated, Literal
from msgspec import Struct
from bftkit import emit, Replicated, Table, command, query
from bftkit.apps.replicated import renamed_from, retired
from bftkit.apps.replicated.batteries.locks import Locks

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

class Changed(Struct):
    row: Account
    fee: int = 50

class Bank(Replicated, name="bank", events=[Changed]):
    accounts: Table[str, Account]
    unused: Table[int, int]
    total: int = 0
    rate: float = 0.5
    state: Literal["open", "closed"] = "open"

    @command
    def deposit(self, name: str, amount: int) -> None:
        self.accounts.setdefault(name, Account(balance=0, address=Address("Bern"))).balance += amount
        self.total += amount
        emit(Changed(self.accounts[name]))
        self.rate = amount

    @command
    def replace(self, name: str, account: Account) -> Account:
        before, self.accounts[name] = self.accounts[name], account
        return before

    @command()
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


def compared(old, new):
    return list(differences(interface_of(old).program.schema, interface_of(new).program.schema))


def successor(owner, previous) -> Any:
    """Return a class like `owner` that is the next version of `previous`."""
    options = {"name": application_name(previous), "version": previous.__bftkit_version__ + 1, "previous": previous}
    return type(owner.__name__, (owner,), {}, **options)


def running(*versions):
    """Return a sandbox that has loaded these classes, newest first, and runs the last one."""
    return Sandbox(reduce(lambda old, new: successor(new, old), reversed(versions))(), version=1)


def with_attribute(line):
    return LAST_ATTRIBUTE, f"{LAST_ATTRIBUTE}    {line}\n"


COMPATIBLE = {
    "nothing": (),
    "Python names": ("Bank", "Institute", "Account", "Client", "Kind", "Sort", "Address", "Place"),
    "a Struct for a dataclass": ("@dataclass\nclass Account:", "class Account(Struct):"),
    "new fields": (
        *("    total:", "    added: list[int] = [1]\n    more: Table[int, str]\n    total:"),
        *("self.rate = amount", "self.rate = amount; self.added.append(2); self.more[1] = name"),
    ),
    "new part": ("    total:", "    locks: Locks\n    total:"),
    "use of a new part": (
        *("    total:", "    locks: Locks\n    total:"),
        *("self.rate = amount", "self.rate = amount; self.locks.acquire(name * 999, name * 999_999, 5)"),
    ),
    "new event": ("[Changed]", "[Changed, Address]", "self.rate = amount", "self.rate = amount; emit(Address(name))"),
    "new attribute of an event": ("= 50", "= 50\n    note: str = ''", "[name]))", "[name], note=name))"),
    "retired field": ("Table[int, int]", "Annotated[Table[int, int], retired()]"),
    "new attribute": (
        *with_attribute("limit: Decimal = Decimal('0.00')"),
        *('Address("Bern"))', 'Address("Bern"), limit=Decimal(5))'),
    ),
    "new list": with_attribute("notes: list[str] = field(default_factory=list)"),
    "new inner attribute": ("city: str", "city: str\n    height: float = 0.0"),
    "order of attributes": ("balance: int\n    address: Address | None", "address: Address | None\n    balance: int"),
    "new member of an enum": ('FIRM = "firm"', 'FIRM = "firm"\n    CLUB = "club"'),
    "renamed member": ('FIRM = "firm"', 'COMPANY = "firm"\n    FIRM = COMPANY'),
    "new literal": ('"closed"]', '"closed", "bankrupt"]'),
    "wider union": ("balance: int", "balance: int | None"),
    "new command": ("    @query", "    @command\n    def other(self) -> None: ...\n    @query"),
    "new argument": ("amount: int", "amount: int, note: str = ''"),
    "retired command": ("@command()", "@command(retired=True)"),
    "renamed field": ("total", "sums", "sums: int", "sums: Annotated[int, renamed_from('total')]"),
    "renamed table": (
        *("accounts", "clients"),
        *("Table[str, Account]", "Annotated[Table[str, Account], renamed_from('accounts')]"),
    ),
    "renamed attribute": ("balance", "funds", "funds: int", "funds: Annotated[int, renamed_from('balance')]"),
    "renamed argument": ("amount", "cents", "cents: int", "cents: Annotated[int, renamed_from('amount')]"),
    "renamed command": ("@command\n    def deposit", "@command(renamed_from='deposit')\n    def pay"),
}
CALLS = [
    ["deposit", "eve", 5],
    ["deposit", "eve", 2**70],
    ["deposit", "eve", 5, "a note"],
    ["deposit", "eve", 5, ""],
    ["other"],
    ["acquire", "lock", "eve", 1.0],
    ["later", 1],
    ["replace", "eve", {"balance": 1, "address": None, "kind": "firm"}],
    ["replace", "eve", {"balance": 1, "address": None, "kind": "club"}],
    ["replace", "eve", {"balance": None, "address": None}],
    ["replace", "eve", {"funds": 1, "address": None}],
    ["replace", "eve", {"balance": 1, "address": {"city": "Rome", "height": 1.0}}],
    ["replace", "eve", {"balance": 1, "address": None, "limit": "1"}],
    ["deposit", "bob", 5],
]


def run_calls(sandbox, calls):
    return sandbox._run_block(0, [(CALLER, dump(each)) for each in calls])


def outcome(sandbox):
    results = run_calls(sandbox, CALLS)
    return results, sandbox._hash, sandbox._machine.state_root(), sandbox._machine.snapshot()


@pytest.mark.parametrize("edit", COMPATIBLE)
def test_the_previous_class_runs_until_the_upgrade(load, edit):
    old, new = load(), load(*COMPATIBLE[edit])
    assert compared(old, new) == []
    assert outcome(running(old)) == outcome(running(new, old))


INCOMPATIBLE = {
    "renamed field": (("total", "sum_of_all"), "field total exists in the deployed schema"),
    "removed empty field": (("    unused: Table[int, int]\n", ""), "field unused exists in the deployed schema"),
    "type of a field": (("total: int = 0", "total: float = 0"), "field total is int in the deployed schema but float"),
    "default of a field": (
        ("total: int = 0", "total: int = 1"),
        "total has the default 0 in the deployed schema but the default 1",
    ),
    "a field becomes a table": (("total: int = 0", "total: Table[str, int]"), "field total is plain"),
    "type of keys": (("Table[str, Account]", "Table[bytes, Account]"), "bytes keys"),
    "integers where they became floats": (("rate: float", "rate: int | float"), "field rate"),
    "renamed attribute": (("balance", "funds"), "balance of the field accounts exists in the deployed schema"),
    "removed attribute": ((LAST_ATTRIBUTE, ""), "kind of the field accounts exists in the deployed schema"),
    "attribute without default": (
        ("city: str", "city: str\n    street: str"),
        "address.street of the field accounts is new",
    ),
    "attribute with a factory": (
        with_attribute("made: int = field(default_factory=int)"),
        "made of the field accounts is new",
    ),
    "default of an attribute": (("= Kind.PRIVATE", "= Kind.FIRM"), "kind of the field accounts has the default"),
    "an attribute gets a default": (
        ("city: str", "city: str = 'Bern'"),
        "city of the field accounts has no constant default",
    ),
    "narrower union": (("Address | None", "Address"), "address of the field accounts is"),
    "value of an enum": (('"firm"', '"company"'), "is 'firm' in the deployed schema but 'company'"),
    "name in an enum": (("FIRM", "CLUB"), "the member FIRM of"),
    "removed literal": ((', "closed"]', "]"), "the member 'closed' of"),
    "tag": (("Struct, forbid", "Struct, tag='a', forbid"), "type='a'"),
    "as a list": (("Struct, forbid", "Struct, array_like=True, forbid"), "array"),
    "renamed event": (("Changed", "Edited"), "event Changed exists in the deployed schema"),
    "default in an event": (("= 50", "= 0"), "fee of the event Changed has the default 50"),
    "renamed command": (("def deposit", "def pay"), "command deposit exists in the deployed schema"),
    "type of an argument": (
        ("amount: int", "amount: float"),
        "amount of deposit is int in the deployed schema but float",
    ),
    "order of arguments": (("name: str, amount: int", "amount: int, name: str"), "name of deposit is at position 1"),
    "required argument": (("amount: int", "amount: int, note: str"), "note of deposit is new"),
    "type of a result": (("sum(self) -> int", "sum(self) -> str"), "result of sum is int"),
    "a query becomes a command": (("@query", "@command"), "sum is a query"),
}


@pytest.mark.parametrize("edit", INCOMPATIBLE)
def test_an_incompatible_edit_is_named(load, edit):
    edits, expected = INCOMPATIBLE[edit]
    assert expected in "\n".join(compared(load(), load(*edits)))


def test_a_new_attribute_is_stored_only_after_the_upgrade():
    with pytest.MonkeyPatch.context() as patches:
        old, new = edited(patches, ""), edited(patches, "", *COMPATIBLE["new attribute"])
        sandbox = running(new, old)
        sandbox.call(new.deposit, "before", 1)
        sandbox.upgrade()
        sandbox.call(new.deposit, "after", 1)
        assert {name: row.limit for name, row in sandbox._machine.application.accounts.items()} == {
            "before": 0,
            "after": 5,
        }


class Reminders(Replicated):
    notes: Table[int, str]

    @command
    def plan(self) -> None:
        self.notes[0] = "call"
        schedule(now() + timedelta(days=1), Reminders.remind)

    @command
    def remind(self) -> None:
        self.notes.clear()


class Retiring(Reminders):
    notes: Annotated[Table[int, str], retired()]

    @command
    def plan(self) -> None:
        self.notes[0] = "call"

    @command(retired=True)
    def remind(self) -> None:
        self.notes.clear()


def test_what_is_retired_stays_in_the_schema_while_it_is_in_use():
    sandbox = running(Retiring, Retiring, Reminders)
    application = sandbox._machine.application
    sandbox.call(Reminders.plan)
    sandbox.upgrade()
    schema = decode_schema(sandbox._machine.schema.encoded())
    assert [*schema.fields, *schema.methods] == ["notes", "plan", "remind"]
    with pytest.raises(Rejected, match="no such command"):
        sandbox.call(Retiring.remind)
    sandbox.advance(timedelta(days=1))
    assert not application.notes
    sandbox.upgrade()
    schema = decode_schema(sandbox._machine.schema.encoded())
    assert [*schema.fields, *schema.methods] == ["plan"]
    with pytest.raises(CommandFailed):
        sandbox.call(Retiring.plan)


def test_a_reader_decodes_the_events_of_a_compatible_class_only(load):
    sandbox = running(old := load())
    run_calls(sandbox, [CALLS[0]] * 2)
    newer, other = (load(*edits).__bftkit_events__[0] for edits in (COMPATIBLE["renamed attribute"], ("= 50", "= 0")))
    assert [(each.row.funds, each.fee) for each in sandbox.emitted(newer)] == [(5, 50), (10, 50)]
    with pytest.raises(ApplicationError, match=r"fee of the event Changed has the default 50"):
        sandbox.emitted(other)
    sandbox = running(new := load(*COMPATIBLE["new attribute of an event"]))
    sandbox.call(new.deposit, "eve", 5)
    assert [each.fee for each in sandbox.emitted(old.__bftkit_events__[0])] == [50]


def test_a_block_describes_an_event_whose_first_emitter_has_failed(load):
    sandbox = running(
        bank := load(
            "self.rate = amount", "if amount > 9: raise Rejected(name)", "import emit", "import emit, Rejected"
        )
    )
    run_calls(sandbox, [CALLS[1], CALLS[0], CALLS[0]])
    assert [bool(each.shape) for each in sandbox._runner.emitted.events] == [True, False]
    assert len(sandbox.emitted(bank.__bftkit_events__[0])) == 2


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ((", events=[Changed]", ""), "undeclared event Changed"),
        (("int) -> None:\n", "int):\n        return [Address(name)]\n"), "undeclared class Address"),
    ],
)
def test_an_object_outside_the_schema_does_not_leave_a_command(load, edit, expected):
    with pytest.raises(CommandFailed) as raised:
        running(bank := load(*edit)).call(bank.deposit, "eve", 5)
    assert expected in str(raised.value.__cause__)


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (("city: str", "city: Annotated[str, retired()]"), "city cannot be retired"),
        (("Table[int, int]", "Table[int, dict[bytearray, int]]"), "unsupported dict key type"),
        (("Table[int, int]", "Table[int, dict[tuple[int, list[int]], int]]"), "unsupported dict key type"),
        (("Table[int, int]", "Table[int, dict[bytearray | None, int]]"), "unsupported dict key type"),
        (("[Changed]", "[Kind]"), "invalid `events` of Bank"),
        (("[Changed]", "[Changed, type('Changed', (Address,), {})]"), "duplicate event class name: Changed"),
    ],
)
def test_a_declaration_without_a_meaning_is_refused(load, edit, expected):
    with pytest.raises(ConfigurationError, match=expected):
        interface_of(load(*edit))


def test_the_changes_name_who_gains_access(load):
    internal, public = load("@command()", "@command(internal=True)"), load()
    without = load("    @command()\n    def later(self, day: int) -> None: ...\n", "")
    for old, new, expected in [(internal, public, True), (without, public, False), (public, internal, False)]:
        found = changes(*(interface_of(each).program.schema for each in (old, new)))
        assert ("lets nodes call the command later, which was internal" in found) == expected


def test_the_changes_name_each_command_that_is_opened(load):
    check = "    @query", "    @later.check\n    def admit(self, day: int) -> None: ...\n    @query"
    internal, public, opened = (
        load("@command()", f"@command({options})", *check) for options in ("internal=True", "", "open_to_all=True")
    )
    without = load("    @command()\n    def later(self, day: int) -> None: ...\n", "")
    for old in (internal, public, without, opened):
        found = changes(*(interface_of(each).program.schema for each in (old, opened)))
        assert ("opens the command later to all keys" in found) == (old is not opened)


def test_a_type_of_keys_with_a_lower_limit_is_incompatible(load):
    assert compared(*(load("day: int", f"day: dict[{keys}, int]") for keys in ("int", "int | tuple[int, int]")))


def test_an_upgrade_does_not_decode_the_arguments_of_timers(load):
    base = "import Struct", "import Struct, Raw", "import emit", "import emit, now, schedule", "day: int", "day: Raw"
    timer = "self.rate = amount", "schedule(now().replace(year=2100), Bank.later, Raw(bytes([0xD4, 5, 0])))"
    sandbox = running(new := load(*base, *timer, *COMPATIBLE["retired command"]), load(*base, *timer))
    sandbox.call(new.deposit, "eve", 5)
    sandbox.upgrade()
    assert decode_schema(sandbox._machine.schema.encoded()).methods["later"].is_retired


def test_a_retired_command_stays_until_its_last_timer_has_run():
    sandbox = running(Retiring, Retiring, Reminders)
    sandbox.call(Reminders.plan)
    sandbox.advance(timedelta(hours=12))
    sandbox.call(Reminders.plan)
    for stays in (True, False):
        sandbox.advance(timedelta(hours=13))
        sandbox.upgrade()
        assert ("remind" in decode_schema(sandbox._machine.schema.encoded()).methods) == stays


def test_equal_annotations_do_not_share_a_cached_description():
    for annotation in (int | str, str | int):
        assert type_info(annotation) == msgspec.inspect.type_info(annotation)
