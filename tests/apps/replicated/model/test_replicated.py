"""Typed classes: calls, refusals, and the mistakes that are reported at the start."""

import enum
import gc
import typing
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from random import Random
from textwrap import dedent
from typing import Any
from uuid import UUID

import msgspec
import pytest

from bftkit import ConfigurationError, Rejected, Replicated, Table, command, genesis, query
from bftkit.apps.replicated.model.machine import TypedMachine, interface_of
from bftkit.apps.replicated.model.procedures import procedure_of
from tests.apps.replicated.model.bank import Bank, Odd, Point


def call(machine, method, *arguments, **options):
    """Call a method as a caller does."""
    procedure = procedure_of(method)
    execute = machine.query if procedure.is_query else machine.apply
    return procedure.decode_result(execute(procedure.encode(arguments, options)))


def test_a_call_returns_the_result():
    bank = TypedMachine(Bank())
    assert call(bank, Bank.deposit, "eve", 5) == 5
    assert call(bank, Bank.deposit, name="eve", amount=2) == 7
    assert call(bank, Bank.balance, "eve") == 7
    assert call(bank, Bank.balance, "bob") == 0


def test_arguments_have_the_types_of_the_annotations():
    odd = Odd()
    assert call(TypedMachine(odd), Odd.add, [Point(1, 2)], at=3) == 1
    assert odd.points == [Point(1.0, 2.0)]
    assert type(odd.points[0].x) is float


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (("eve", "5"), r"Bank\.deposit: Expected `int`, got `str`"),
        (("eve",), "missing a required argument: 'amount'"),
        (("eve", 5, 6), "too many positional arguments"),
        (("eve", 2**256), r"Bank\.deposit: integer too large: more than 256 bits"),
        (("eve", {5}), r"Bank\.deposit: Expected `int`, got `array`"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_is_sent(arguments, problem):
    with pytest.raises(TypeError, match=problem):
        procedure_of(Bank.deposit).encode(arguments, {})


@pytest.mark.parametrize("data", [b"", b"five", b"\x91\xa7deposit", b"\x92\xa7balance\xa3eve", b"\x90", b"\x91" * 5000])
def test_what_is_no_call_is_refused_with_one_constant_reason(data):
    with pytest.raises(Rejected, match="Bank has no such command, or it takes other arguments"):
        TypedMachine(Bank()).apply(data)


class Helped(Bank):
    def empty(self) -> None:
        self.accounts = {}


def test_only_decorated_methods_can_be_called():
    with pytest.raises(TypeError, match=r"Helped\.empty is neither a @command nor a @query"):
        procedure_of(Helped.empty)
    with pytest.raises(Rejected):
        TypedMachine(Helped()).apply(msgspec.msgpack.encode(["empty"]))


class Color(enum.Enum):
    RED = 1


@dataclass
class Pair:
    left: str
    right: Color


def broken(namespace, **annotations):
    """Return a typed class with these methods and fields."""
    return type("Broken", (Replicated,), {"__annotations__": annotations, "__module__": __name__, **namespace})


@command
def touch(self) -> None:
    pass


@command
def many(self, *names: str) -> None:
    pass


@command
def named(self, name: set[str]) -> None:
    pass


@command
def gives(self) -> set[str]:
    return set()


@command
async def later(self) -> None:
    pass


@query
def look(self) -> None:
    pass


class Own:
    pass


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda: broken({"look": look}), "has no @command"),
        (lambda: broken({"touch": touch}, names=set[str]), r"set type in Broken\.names.*use a dict"),
        (lambda: broken({"touch": touch}, names=dict[str, list[frozenset[int]]]), r"set type in Broken\.names"),
        (lambda: broken({"touch": touch}, own=Own), r"type Own in Broken\.own: msgpack cannot encode"),
        (lambda: broken({"many": many}), r"parameter `\*names: str` in .*many"),
        (lambda: broken({"named": named}), r"set type in .*named: name"),
        (lambda: broken({"gives": gives}), r"set type in .*gives: its result"),
        (lambda: broken({"later": later}), "later must be an ordinary method"),
    ],
)
def test_a_mistake_in_a_class_is_one_clear_sentence_at_the_start(make, problem):
    kind = make()
    with pytest.raises(ConfigurationError, match=problem):
        interface_of(kind)
    with pytest.raises(ConfigurationError, match=problem):
        TypedMachine(kind())


class Homonyms(Replicated):
    """Uses the names that `TypedMachine` has for its methods."""

    apply: int = 0

    @command
    def snapshot(self) -> int:
        self.apply += 1
        return self.apply

    @query
    def restore(self) -> int:
        return self.apply


def test_the_names_of_a_state_machine_are_free_in_a_typed_class():
    machine, again = TypedMachine(Homonyms()), TypedMachine(Homonyms())
    assert call(machine, Homonyms.snapshot) == 1
    again.restore(machine.snapshot())
    assert call(machine, Homonyms.restore) == call(again, Homonyms.restore) == 1


class Forward(Replicated):
    pairs: dict[str, "Pair"] = {}
    extra: Any = None

    @command
    def add(self, pair: "Pair") -> "Pair | None":
        known = self.pairs.get(pair.left)
        self.pairs[pair.left] = pair
        return known


def test_dataclasses_enums_and_forward_references_travel():
    machine, pair = TypedMachine(Forward()), Pair("a", Color.RED)
    assert call(machine, Forward.add, pair) is None
    assert call(machine, Forward.add, pair) == pair
    again = Forward()
    TypedMachine(again).restore(machine.snapshot())
    assert (again.pairs, again.extra) == ({"a": pair}, None)


class Thing:
    def __init__(self, value):
        self.value = value


@dataclass
class Shelf:
    apples: int = 0


@dataclass
class Friend:
    friends: "list[Friend]"


@command
def lists(self, numbers: list[int] = [1]) -> None:  # noqa: B006  # the mistake that is tested
    pass


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda: broken({"touch": touch}, people=list[Friend]), r"recursive type in Broken\.people"),
        (lambda: broken({"touch": touch}, places=dict[Pair, int]), r"dict key type in Broken\.places"),
        (lambda: broken({"lists": lists}), "lists: a default list or dict must be empty"),
    ],
)
def test_types_that_would_split_or_stop_a_group_are_refused(make, problem):
    with pytest.raises(ConfigurationError, match=problem):
        interface_of(make())


def defined(source: str) -> type:
    """Return the class `Shop` of a program whose annotations need not be valid."""
    namespace = vars(typing) | globals() | {"Table": Table, "genesis": genesis}
    exec(dedent(source), namespace)
    return namespace["Shop"]


@pytest.mark.parametrize("mark", ["command", "query", "genesis"])
def test_an_undefined_name_in_the_annotation_of_a_method_is_reported(mark):
    source = f"""
        class Shop(Replicated):
            touch = touch
            @{mark}
            def stock(self, item: Unknown) -> None: ...
    """
    with pytest.raises(ConfigurationError, match=r"Shop\.stock: name 'Unknown' is not defined"):
        interface_of(defined(source))


def test_a_command_of_a_mixin_hides_no_type_and_its_constants_stay_visible():
    source = """
        class Listing:
            MOST: int = 1
            @command
            def list(self, numbers: Annotated[list[int], msgspec.Meta(max_length=MOST)]) -> list[int]:
                return numbers
        class Shop(Listing, Replicated): ...
    """
    shop: Any = defined(source)
    assert call(TypedMachine(shop()), shop.list, [1]) == [1]


def shop_with(row: str, table: str = "Table[int, Sale]") -> type:
    return defined(f"{row}\nclass Shop(Replicated):\n    sales: {table}\n    touch = touch")


@pytest.mark.parametrize(
    "row",
    [
        "@dataclass\nclass Sale: date: Optional[date] = None",
        "@dataclass\nclass Sale: created: date; date: int | None = None",
        "@dataclass(slots=True)\nclass Sale: created: date; date: int | None = None",
        "class Sale(NamedTuple): created: date; date: int | None = None",
    ],
)
def test_a_row_is_refused_if_a_default_of_none_has_replaced_a_type(row):
    shop = shop_with(row)
    gc.collect()  # `slots=True` discards the class in which the annotations were written
    with pytest.raises(ConfigurationError, match=r"Sale\.\w+ has the type None.*hides the type"):
        interface_of(shop)


@pytest.mark.parametrize(
    "attributes",
    [
        "date: date",
        "date: 'date | None' = None",
        "MOST: ClassVar[int | None] = None; count: Annotated[int, msgspec.Meta(le=MOST)]",
    ],
)
def test_a_row_whose_attributes_hide_no_type_is_accepted(attributes):
    assert interface_of(shop_with(f"@dataclass\nclass Sale: {attributes}")).fields


@pytest.mark.parametrize("table", ["Table[int, Sale]", "Table[Sale, int]"])
@pytest.mark.parametrize("kind", ["Unknown", "enum.Unknown"])
def test_an_undefined_name_in_a_key_or_a_row_is_reported(kind, table):
    with pytest.raises(ConfigurationError, match=r"Shop\.sales: .*Unknown"):
        interface_of(shop_with(f"@dataclass(frozen=True)\nclass Sale: item: {kind}", table))


class Pantry(Replicated):
    shelf: Shelf = Shelf()

    @command
    def add(self) -> int:
        self.shelf.apples += 1
        return self.shelf.apples


def test_states_do_not_share_an_object_that_is_a_default():
    one, other = TypedMachine(Pantry()), TypedMachine(Pantry())
    assert [call(machine, Pantry.add) for machine in (one, one, other)] == [1, 2, 1]
    assert Pantry().shelf == Shelf()


def test_a_field_needs_an_annotation():
    with pytest.raises(TypeError, match=r"missing type annotation for Broken\.total: write `total: int = \.\.\.`"):
        broken({"touch": touch, "total": 0})


def test_integers_of_any_size_are_results():
    bank = TypedMachine(Bank())
    for _ in range(3):
        total = call(bank, Bank.deposit, "eve", 2**63)
    assert total == call(bank, Bank.balance, "eve") == 3 * 2**63


class Notes(Replicated):
    shelves: dict[str, Shelf] = {}

    @command
    def put(self, name: str, shelf: Shelf) -> None:
        self.shelves[name] = shelf

    @command
    def put_and_list(self, name: str) -> list[str]:
        self.shelves[name] = Shelf()
        return {*self.shelves}  # type: ignore[return-value]  # the mistake that is tested


def test_members_refuse_an_unknown_attribute_in_an_argument():
    machine = TypedMachine(notes := Notes())
    with pytest.raises(Rejected, match="no such command"):
        machine.apply(msgspec.msgpack.encode(["put", "a", {"apples": 3, "unknown": 1}]))
    machine.apply(msgspec.msgpack.encode(["put", "a", {"apples": 3}]))
    assert notes.shelves == {"a": Shelf(3)}


def test_a_set_that_is_returned_fails_the_command():
    """Each replica would list it in another order."""
    notes = Notes()
    with pytest.raises(TypeError, match="its result: sets are not supported"):
        call(TypedMachine(notes), Notes.put_and_list, "a")
    assert notes.shelves == {}


class Kinds(Replicated):
    seen: list[str] = []

    @command
    def every(
        self,
        day: date,
        at: datetime,
        pause: timedelta,
        price: Decimal,
        number: UUID,
        color: Color,
        pair: Pair,
        some: tuple[int, str] | None,
    ) -> tuple[date, datetime, timedelta, Decimal, UUID, Color, Pair, tuple[int, str] | None]:
        self.seen.append(str(day))
        return day, at, pause, price, number, color, pair, some


def test_random_calls_fit_every_type_and_results_come_back_equal():
    kinds, random = Kinds(), Random(1)
    machine = TypedMachine(kinds)
    for _ in range(50):
        data = machine.make_command(random)
        name, *values = msgspec.msgpack.decode(data)
        assert name == "every"
        assert len(procedure_of(Kinds.every).decode_result(machine.apply(data))) == len(values)
    assert len(kinds.seen) == 50


def test_times_without_a_zone_travel():
    values = (date(2027, 1, 4), datetime(2027, 1, 4), timedelta(1), Decimal("1.5"), UUID(int=1), Color.RED)
    values = (*values, Pair("a", Color.RED), (1, "x"))
    assert call(TypedMachine(Kinds()), Kinds.every, *values) == values
