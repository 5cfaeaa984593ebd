"""HTTP, the genesis and exports read and write values in the same text form."""

import json
from dataclasses import dataclass
from decimal import ROUND_DOWN, Context, Decimal
from typing import Annotated, NamedTuple, TypedDict

import msgspec
import pytest

from bftkit import Rejected, Replicated, command
from bftkit.apps.replicated.export.exact_json import encoded_to_json, from_json
from bftkit.apps.replicated.http.description import describe
from bftkit.apps.replicated.http.documents import Version, result_json
from bftkit.apps.replicated.http.problems import Problem
from bftkit.apps.replicated.model.encoding import dump
from bftkit.apps.replicated.model.json_values import json_form, value_from_json
from bftkit.apps.replicated.model.machine import interface_of
from bftkit.apps.replicated.model.values import Layout

Address = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
KEY = bytes(range(200, 232))


class Card(msgspec.Struct, tag=True):
    owner: Address
    memo: bytes = b"\xff"


class Cash(msgspec.Struct, tag=True):
    owner: bytes


class Pair(NamedTuple):
    left: bytes


class Note(TypedDict):
    text: bytes


@dataclass
class Order:
    means: Card | Cash | Pair | None
    shares: dict[Address, list[bytes | None]]
    rest: tuple[Note, bytes]


class Till(Replicated):
    @command
    def pay(self, to: bytes, order: Order) -> None: ...


def version_of(kind):
    return Version(interface_of(kind).program, interface_of(kind).procedures)


TILL = version_of(Till)
CALLS, PAY = TILL.calls, TILL.procedures["pay"]
VALUES = KEY, Order(Card(KEY), {KEY: [KEY, b"", None]}, ({"text": KEY}, KEY))
TEXT = (
    '{"to": "@", "order": {"means": {"type": "Card", "owner": "@", "memo": "ff"}, "shares": {"@": ["@", "", null]}, '
    '"rest": [{"text": "@"}, "@"]}}'
)


def words(text):
    return {name: each if isinstance(each, str) else json.dumps(each) for name, each in json.loads(text).items()}


READERS = {
    "body": lambda text: PAY.decode(CALLS["pay"].from_body(text.encode())),
    "url": lambda text: PAY.decode(CALLS["pay"].from_url(words(text))),
    "genesis": lambda text: value_from_json(json.loads(text), PAY.by_name),
    "export": lambda text: PAY.by_name.decode(dump(from_json(json.loads(text), PAY.by_name.shape))),
}
REFUSED = Problem, Rejected, ValueError


def with_each(mark, replacement):
    """Return variants of the arguments, in each of which one occurrence of `mark` is replaced."""
    places = [at for at, each in enumerate(TEXT) if each == mark]
    return [(TEXT[:at] + replacement + TEXT[at + 1 :]).replace("@", KEY.hex()) for at in places]


@pytest.mark.parametrize("reader", READERS)
def test_a_printed_key_is_read_as_that_key(reader):
    for digits in (KEY.hex(), KEY.hex().upper()):
        assert value_from_json(digits, Layout(bytes, "key")) == KEY
        assert msgspec.structs.astuple(READERS[reader](TEXT.replace("@", digits))) == VALUES


@pytest.mark.parametrize("reader", READERS)
def test_other_forms_of_bytes_are_refused(reader):
    for wrong in (msgspec.to_builtins(KEY), f"0x{KEY.hex()}", KEY.hex(" "), KEY.hex()[1:], "\u0661" * 64):
        for text in with_each("@", wrong):
            with pytest.raises(REFUSED):
                READERS[reader](text)


@pytest.mark.parametrize("reader", READERS)
def test_unknown_attributes_and_two_spellings_of_a_key_are_refused_at_any_depth(reader):
    for text in with_each("}", f', "{KEY.hex().upper()}": []}}'):
        with pytest.raises(REFUSED):
            READERS[reader](text)


def test_bytes_are_written_as_they_are_read():
    value, expected = PAY.by_name.annotation(*VALUES), json.loads(TEXT.replace("@", KEY.hex()))
    assert json_form(value) == expected
    assert encoded_to_json(dump(value), PAY.by_name.shape) == expected


def test_openapi_has_the_lengths_and_defaults_of_hexadecimal_digits():
    document = describe(TILL, is_public=True)
    assert "base64" not in json.dumps(document)
    card, cash, order = (document["components"]["schemas"][name]["properties"] for name in ("Card", "Cash", "Order"))
    for address in (card["owner"], order["shares"]["propertyNames"]):
        assert (address["minLength"], address["maxLength"]) == (64, 64)
    assert "maxLength" not in cash["owner"]
    assert card["memo"]["default"] == "ff"


@dataclass
class Money:
    amount: Decimal

    def __post_init__(self):
        self.amount = self.amount.quantize(Decimal("0.01"))


class Mint(Replicated, decimal_context=Context(prec=60, rounding=ROUND_DOWN)):
    @command
    def mint(self, money: Money) -> Money:
        return money


def test_values_are_converted_in_the_declared_decimal_context():
    sent, exact = {"amount": f"{10**40}.019"}, {"amount": f"{10**40}.01"}
    calls = version_of(Mint).calls["mint"]
    assert msgspec.msgpack.decode(calls.from_body(msgspec.json.encode({"money": sent}))) == ["mint", exact]
    assert json.loads(result_json(calls.procedure, msgspec.msgpack.encode(exact))) == {"result": exact}
