"""The command line, HTTP, transactions, the genesis and exports read and write values in the same text form."""

import json
from dataclasses import dataclass
from decimal import ROUND_DOWN, Context, Decimal
from typing import Annotated, NamedTuple, TypedDict

import msgspec
import pytest

from bftkit import CommandStatus, Rejected, Replicated, SignedTransaction, command
from bftkit.app.export.exact_json import encoded_to_json, from_json
from bftkit.app.typed.encoding import dump
from bftkit.app.typed.json_values import value_as_json, value_from_json
from bftkit.app.typed.machine import interface_of
from bftkit.app.typed.samples import call_from_words, key_from_words
from bftkit.app.typed.signed import transaction_call
from bftkit.app.typed.values import Layout
from bftkit.cli.options import as_plain
from bftkit.web.description import describe
from bftkit.web.documents import BlockDocuments, json_calls_of, result_json
from bftkit.web.problems import HttpProblem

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


TILL = interface_of(Till)
CALLS, PAY = json_calls_of(TILL), TILL.procedures["pay"]
VALUES = KEY, Order(Card(KEY), {KEY: [KEY, b"", None]}, ({"text": KEY}, KEY))
TEXT = (
    '{"to": "@", "order": {"means": {"type": "Card", "owner": "@", "memo": "ff"}, "shares": {"@": ["@", "", null]}, '
    '"rest": [{"text": "@"}, "@"]}}'
)


def words(text):
    return {name: each if isinstance(each, str) else json.dumps(each) for name, each in json.loads(text).items()}


READERS = {
    "body": lambda text: PAY.decode(CALLS["pay"].from_body(text.encode())),
    "url": lambda text: PAY.decode(CALLS["pay"].from_parameters(words(text).items())),
    "shell": lambda text: PAY.decode(call_from_words(TILL.procedures, ["pay", *words(text).values()])[1]),
    "transaction": lambda text: PAY.decode(transaction_call(SignedTransaction(b"", b"", "1", 1, "pay", text), PAY)),
    "genesis": lambda text: value_from_json(json.loads(text), PAY.by_name),
    "export": lambda text: PAY.by_name.decode(dump(from_json(json.loads(text), PAY.by_name.shape))),
}
REFUSED = HttpProblem, Rejected, ValueError


def with_each(mark, replacement):
    """Return variants of the arguments, in each of which one occurrence of `mark` is replaced."""
    places = [at for at, each in enumerate(TEXT) if each == mark]
    return [(TEXT[:at] + replacement + TEXT[at + 1 :]).replace("@", KEY.hex()) for at in places]


@pytest.mark.parametrize("reader", READERS)
def test_a_printed_key_is_read_as_that_key(reader):
    for digits in (KEY.hex(), KEY.hex().upper()):
        assert value_from_json(digits, Layout(bytes, "key")) == KEY
        assert msgspec.structs.astuple(READERS[reader](TEXT.replace("@", digits))) == VALUES
        assert key_from_words(tuple[bytes, int], [digits, "1"]) == (KEY, 1)


@pytest.mark.parametrize("reader", READERS)
def test_other_forms_of_bytes_are_refused(reader):
    for wrong in (msgspec.to_builtins(KEY), f"0x{KEY.hex()}", KEY.hex(" "), KEY.hex()[1:], "\u0661" * 64):
        with pytest.raises(Rejected, match="hexadecimal"):
            key_from_words(bytes, [wrong])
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
    assert json.loads(bytes(value_as_json(value))) == expected
    assert as_plain(value) == expected
    assert encoded_to_json(dump(value), PAY.by_name.shape) == expected


def test_openapi_has_the_lengths_and_defaults_of_hexadecimal_digits():
    document = describe(TILL, CALLS, is_open=True)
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
    interface, sent, exact = interface_of(Mint), {"amount": f"{10**40}.019"}, {"amount": f"{10**40}.01"}
    call, result = msgspec.msgpack.encode(["mint", sent]), msgspec.msgpack.encode(exact)
    calls = json_calls_of(interface)["mint"]
    assert msgspec.msgpack.decode(calls.from_body(msgspec.json.encode({"money": sent}))) == ["mint", exact]
    assert msgspec.json.decode(result_json(calls.procedure, result)) == exact
    shown = BlockDocuments(interface).command(interface.program.schema, KEY, call, result, CommandStatus.EXECUTED)
    assert msgspec.json.decode(msgspec.json.encode([shown.arguments, shown.result])) == [{"money": exact}, exact]
