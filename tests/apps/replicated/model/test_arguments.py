"""An argument arrives exactly as it was sent, or the call fails: from Python, from JSON and from the command line."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag
from functools import cache
from types import GenericAlias
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from bftkit import ConfigurationError, Rejected, Replicated, command
from bftkit.apps.replicated import renamed_from
from bftkit.apps.replicated.model.encoding import MAX_COLLIDING_KEYS, MAX_INTEGER_KEYS, dump
from bftkit.apps.replicated.model.json_values import call_from_json, json_form, parse_json
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import Procedure
from bftkit.apps.replicated.model.samples import call_from_words

Color = Enum("Color", {"RED": "red", "ONE": "1"})
Level = Enum("Level", ["LOW", "HIGH"])
Right = Flag("Right", ["READ", "WRITE"])


@dataclass
class Order:
    cents: Annotated[int, renamed_from("amount")]
    dry_run: bool = False


class Point(NamedTuple):
    x: int
    y: int = 0


class Options(TypedDict, total=False):
    limit: int


class Card(msgspec.Struct, tag=True):
    number: int


class Cash(msgspec.Struct, tag=True, array_like=True):
    data: bytes


@dataclass
class Fee:
    net: int

    def __post_init__(self):
        self.net -= 1


@dataclass
class Trail:
    steps: list[str] = field(compare=False)

    def __post_init__(self):
        self.steps.append("seen")


@dataclass
class Weight:
    unit: str
    value: float

    def __post_init__(self):
        self.unit = self.unit.lower()


class Retry(msgspec.Struct):
    times: int = 0


class Persistent(Retry, omit_defaults=True):
    times: int = 5


class Delayed(Retry, omit_defaults=True):
    delay: int = 5


INTEGERS = st.integers(1 - 2**256, 2**256 - 1) | st.sampled_from(
    [2**53 - 1, 2**53 + 1, 2**64, -(2**63) - 1, 2**256 - 1]
)
TEXTS = st.text() | st.sampled_from(["null", '"null"', "5", "-h", "9007199254740993", "[1]"])
ZONES = st.sampled_from([None, UTC, timezone(timedelta(hours=9))])
VALUES: dict[Any, st.SearchStrategy[Any]] = {
    **{
        kind: st.from_type(kind)
        for kind in (bool, bytes, date, time, timedelta, UUID, Color, Level, Right, Literal[1, "a"])
    },
    int: INTEGERS,
    Annotated[int, msgspec.Meta(ge=0)]: INTEGERS.map(abs),
    float: st.floats(allow_nan=False),
    Decimal: st.builds("{}e{}".format, st.integers(-(10**50), 10**50), st.integers(-100, 49)).map(Decimal),
    str: TEXTS,
    str | None: st.none() | TEXTS,
    int | None: st.none() | INTEGERS,
    bytes | None: st.none() | st.binary(),
    datetime: st.datetimes(datetime.min + timedelta(1), datetime.max - timedelta(1), timezones=ZONES),
    list[Order]: st.lists(st.builds(Order, INTEGERS, st.booleans()), max_size=2),
    dict[int, str]: st.dictionaries(INTEGERS, TEXTS, max_size=2),
    dict[tuple[int, str], bool]: st.dictionaries(st.tuples(INTEGERS, TEXTS), st.booleans(), max_size=2),
    dict[bytes, list[bytes]]: st.dictionaries(st.binary(), st.lists(st.binary(), max_size=2), max_size=2),
    Point: st.builds(Point, INTEGERS, INTEGERS),
    Options: st.fixed_dictionaries({}, optional={"limit": INTEGERS}),
    Card | None: st.none() | st.builds(Card, INTEGERS),
    Cash: st.builds(Cash),
    bytearray: st.binary().map(bytearray),
    time | None: st.times(timezones=ZONES),
    list[Any]: st.lists(st.none() | TEXTS | st.integers(-9, 9) | st.booleans(), max_size=3),
    list[int | str]: st.lists(TEXTS | st.integers(-9, 9), max_size=3),
}


@cache
def echo_of(kind: Any) -> tuple[TypedMachine, Procedure]:
    class Echo(Replicated):
        @command
        def echo(self, value: kind, amount: int = 0) -> kind:
            return value

    machine = TypedMachine(Echo())
    return machine, machine.interface.procedures["echo"]


def from_json(procedure: Procedure, text: str | bytes) -> bytes:
    return call_from_json(procedure, parse_json(text))


def result_json(procedure: Procedure, result: bytes) -> str:
    return json.dumps(json_form(procedure.decode_result(result), procedure.results.layout))


@pytest.mark.full
@pytest.mark.parametrize("kind", VALUES, ids=str)
@given(data=st.data(), amount=st.sampled_from([0, 2**200]))
@settings(max_examples=25, deadline=None)
def test_values_of_every_type_pass_through_all_interfaces(kind, data, amount):
    (machine, echo), value = echo_of(kind), data.draw(VALUES[kind])
    result = machine.apply(echo.encode((value, amount), {}))
    assert echo.decode_result(result) == value
    in_javascript = json.loads(result_json(echo, result), parse_int=lambda digits: int(float(digits)))
    assert machine.apply(from_json(echo, json.dumps({"value": in_javascript, "amount": amount}).encode())) == result
    printed = json_form(echo.decode_result(result), echo.results.layout)
    word = printed if isinstance(printed, str) else json.dumps(printed)
    if kind == str | None and value in ("null", '"null"'):
        word = f'"{value}"'
    assert machine.apply(call_from_words(machine.interface.procedures, ["echo", word, str(amount)])[1]) == result


@pytest.mark.parametrize(
    ("kind", "text", "words"),
    [
        (dict[str, list[Order]], '{"a": [{"amount": 1, "dryRun": true}]}', "dryRun"),
        (Options, '{"maximum": 1}', "maximum"),
        (Cash, '["Cash", "", 1]', "too many"),
        (Order, '{"amount": 1, "amount": 2}', "duplicate key"),
        (dict[int, int], '{"1": 1, "1.0": 2}', "Duplicate key"),
        (int, "1.5", "float"),
        (int, str(2**256), "256 bits"),
        (int, "1e999999", "cannot be represented"),
        (float, str(2**53 + 1), "cannot be represented"),
        (list[datetime], '["2027-01-01T00:00:00.0000001Z"]', "microseconds"),
        (Fee, '{"net": 10}', "lossy conversion"),
        (Trail, '{"steps": []}', "lossy conversion"),
        (Order, '{"amount": 1, "cents": 2}', "cents"),
        (int, "1.2e+21", "lost precision"),
        (int, "9007199254740993.0", "lost precision"),
    ],
    ids=range(15),
)
def test_json_that_would_change_is_refused(kind, text, words):
    machine, echo = echo_of(kind)
    with pytest.raises(ValueError, match=words):
        from_json(echo, b'{"value": %s}' % text.encode())
    with pytest.raises(Rejected, match=words):
        call_from_words(machine.interface.procedures, ["echo", text])


@dataclass
class Express(Order):
    is_urgent: bool = True


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Order, Express(1)),
        (Order, {"cents": 1, "dryRun": True}),
        (float, 2**53 + 1),
        (Any, Decimal(1)),
        (Any, [Order(1)]),
        (list[int], {1}),
        (Fee, Fee(10)),
        (Trail, Trail([])),
        (Weight, Weight("g", 2**53 + 1)),
        (Weight, {"unit": "g", "value": 2**53 + 1}),
        (Retry, Persistent()),
        (Retry, Delayed()),
        (Order, {"cents": 1, "amount": 2}),
        (datetime, "2027-01-01T00:00:00.0000001Z"),
        (dict[time, int], {"00:00:00.0000001": 1}),
    ],
)
def test_a_python_value_that_would_change_is_refused(kind, value):
    with pytest.raises(TypeError):
        echo_of(kind)[1].encode((value,), {})


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (Order, {"cents": 1}, Order(1)),
        (Card, {"type": "Card", "number": 1}, Card(1)),
        (Cash, ["Cash", b"a"], Cash(b"a")),
        (Point, [1], Point(1)),
        (Retry, Persistent(3), Retry(3)),
        (Weight, Weight("KG", 2), Weight("kg", 2.0)),
        (dict[time, Level], {"00:00:00.000001000": 1}, {time(microsecond=1): Level.LOW}),
    ],
)
def test_an_annotation_converts_a_python_value_without_loss(kind, value, expected):
    machine, echo = echo_of(kind)
    assert machine.interface.commands.decode(echo.encode((value,), {}))[1].value == expected


def test_bytes_are_hexadecimal_in_json():
    _, echo = echo_of(bytes)
    assert from_json(echo, '{"value": "abcd"}') == echo.encode((b"\xab\xcd",), {})


def test_a_time_with_a_zone_arrives_in_utc():
    machine, echo = echo_of(datetime)
    _, arguments = machine.interface.commands.decode(from_json(echo, b'{"value": "2027-01-01T08:00:00+09:00"}'))
    assert arguments.value.isoformat() == "2026-12-31T23:00:00+00:00"


@dataclass
class Ticket:
    id: UUID = field(default_factory=uuid4)


def test_members_run_no_default_factory_for_an_argument():
    machine, echo = echo_of(Ticket)
    with pytest.raises(Rejected):
        machine.apply(dump(["echo", {}]))
    call = from_json(echo, b'{"value": {}}')
    assert machine.apply(call) == machine.apply(call)


def test_members_bound_large_integers():
    with pytest.raises(Rejected):
        echo_of(int)[0].apply(dump(["echo", 2**256]))


EQUAL_HASHES = [(2**61 - 1) * (number + 9) for number in range(MAX_COLLIDING_KEYS + 1)]


@pytest.mark.parametrize("amount", [0, 2**200], ids=["small", "large"])
@pytest.mark.parametrize(
    ("kind", "key"),
    [
        (dict[UUID, int], lambda number: UUID(int=number)),
        (dict[Decimal, int] | None, Decimal),
        (dict[tuple[int, int], int], lambda number: divmod(number, 2**32)),
        (dict[float, int], float),
        (dict[int, int], int),
        (dict[Any, int], float),
        (Any, lambda number: divmod(number, 2**32)),
        (Any, int),
    ],
)
def test_keys_that_may_collide_are_limited_in_each_dictionary(kind, key, amount):
    (machine, echo), value = echo_of(GenericAlias(list, kind)), dict.fromkeys(map(key, EQUAL_HASHES), 0)
    with pytest.raises(Rejected):
        machine.apply(dump(["echo", [value], amount]))
    with pytest.raises(TypeError, match=str(MAX_COLLIDING_KEYS)):
        echo.encode(([value], amount), {})
    if kind not in (Any, dict[Any, int]):  # their keys in JSON are strings
        with pytest.raises(ValueError, match="keys that are not strings"):
            from_json(echo, json.dumps(json_form({"value": [value]})))
    value.popitem()
    assert echo.decode_result(machine.apply(echo.encode(([value] * 2, amount), {}))) == [value] * 2


@pytest.mark.parametrize("number", [0, 2**64])
def test_too_many_keys_are_refused_before_one_is_hashed(number, monkeypatch):
    (machine, echo), hashed = echo_of(tuple[int, dict[UUID, int]]), []
    value = number, {str(UUID(int=each)): 0 for each in EQUAL_HASHES}
    monkeypatch.setattr(UUID, "__hash__", lambda key: hashed.append(key) or 0)
    with pytest.raises(Rejected):
        machine.apply(dump(["echo", value]))
    with pytest.raises(ValueError):
        from_json(echo, json.dumps({"value": value}).encode())
    assert not hashed


@pytest.mark.parametrize("kind", [dict[int, int], dict[int | str, int], Any])
def test_integer_keys_are_limited(kind):
    (machine, echo), value = echo_of(kind), dict.fromkeys(range(MAX_INTEGER_KEYS + 1), 0)
    with pytest.raises(Rejected):
        machine.apply(dump(["echo", value]))
    with pytest.raises(TypeError, match=str(MAX_INTEGER_KEYS)):
        echo.encode((value,), {})
    value.popitem()
    assert echo.decode_result(machine.apply(echo.encode((value,), {}))) == value


def test_strings_and_small_integers_do_not_count_as_colliding_keys():
    machine, echo = echo_of(tuple[dict[UUID, int], dict[str, float], dict[int, int], Any])
    texts = dict.fromkeys(map(str, range(1_000)), 0.5)
    value = {}, texts, dict.fromkeys(range(1_000), 2**64), texts
    assert echo.decode_result(machine.apply(from_json(echo, json.dumps({"value": value}).encode()))) == value


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        (list[int], '[9007199254740991, "-9007199254740992"]'),
        (list[float], '["NaN", "Infinity", "-Infinity", 0.5]'),
        (dict[tuple[int, int], bool], '{"[1, 2]": true}'),
        (dict[bytes, list[bytes]], '{"abcd": ["abcd"]}'),
    ],
)
def test_an_argument_in_json_loses_nothing(kind, text):
    machine, echo = echo_of(kind)
    _, call = call_from_words(machine.interface.procedures, ["echo", text])
    assert result_json(echo, machine.apply(call)) == text
    result = machine.apply(from_json(echo, b'{"value": %s}' % text.encode()))
    assert json.loads(result_json(echo, result)) == json.loads(text)


Status = IntEnum("Status", "OPEN CANCELLED")
OtherStatus = IntEnum("OtherStatus", "OPEN PAID")


class Swapped(NamedTuple):
    y: int
    x: int


@pytest.mark.parametrize(
    ("kind", "value"),
    [(time, time(1, tzinfo=ZoneInfo("Asia/Tokyo"))), (Status, OtherStatus(2)), (Point, Swapped(1, 2)), (Right, -1)],
)
def test_an_equal_value_with_another_meaning_is_refused(kind, value):
    with pytest.raises(TypeError, match="lossy conversion"):
        echo_of(kind)[1].encode((value,), {})


@pytest.mark.parametrize("value", [{"1": "sNaN"}, {"NaN": "1"}])
def test_a_decimal_nan_is_refused(value):
    machine, echo = echo_of(dict[Decimal, Decimal])
    with pytest.raises(Rejected):
        machine.apply(dump(["echo", value]))
    with pytest.raises(TypeError, match="NaN"):
        echo.encode((value,), {})


@pytest.mark.parametrize(("kind", "text", "value"), [(bytes | None, "null", None), (str | None, '"null"', "null")])
def test_a_word_can_express_none(kind, text, value):
    machine, echo = echo_of(kind)
    assert call_from_words(machine.interface.procedures, ["echo", text])[1] == echo.encode((value,), {})


@pytest.mark.parametrize(
    "kind",
    [
        IntFlag("Open", ["READ"]),
        Flag("Wide", [f"BIT{bit}" for bit in range(17)]),
    ],
)
def test_a_flag_whose_cached_values_could_fill_the_memory_is_refused(kind):
    def grant(self, rights): ...

    grant.__annotations__ = {"rights": GenericAlias(list, kind)}
    with pytest.raises(ConfigurationError, match="unbounded Flag"):
        TypedMachine(type("Rights", (Replicated,), {"grant": command(grant)})())
