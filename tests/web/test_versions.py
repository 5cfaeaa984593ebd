"""A gateway serves a version whose class it has not loaded."""

import json
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum, Flag
from random import Random
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict
from uuid import UUID, uuid4

import anyio
import msgspec
import pytest

from bftkit import Client, Replicated, Table, command, encode_call, query, renamed_from
from bftkit.admin import Operator
from bftkit.app.typed.json_values import value_as_json
from bftkit.app.typed.machine import interface_of
from bftkit.app.typed.samples import random_call
from bftkit.batteries.ledger import Ledger
from bftkit.batteries.store import Store
from bftkit.web.description import describe
from bftkit.web.documents import json_calls_of
from bftkit.web.versions import Versions
from tests.admin.backup.clusters import new_net, running
from tests.web.market import code_of, site_of, until
from tests.web.test_documents import VALUES, Till

Size = Enum("Size", {"SMALL": "s", "LARGE": "l"})
Extras = Flag("Extras", ["ICE", "LEMON"])


class Point(NamedTuple):
    x: int
    y: float = 0.5


ORIGIN = Point(0)


class Route(msgspec.Struct, array_like=True, tag=7):
    stops: list[Point]
    day: date | None = None


class Label(TypedDict):
    text: NotRequired[Annotated[str, msgspec.Meta(max_length=9)]]


@dataclass
class Drink:
    label: Label
    route: Route | None
    cost: Annotated[Decimal, renamed_from("price")] = Decimal("1.50")
    size: Size = Size.SMALL
    at: Point = ORIGIN
    notes: dict[int, list[str]] = field(default_factory=dict)


class Bar(Replicated):
    drinks: Table[tuple[Size, UUID], Drink]

    @command
    def order(self, drink: Drink, extras: Extras, more: Any = (1, 2), *, tab: Literal[1, 2] = 2) -> Drink:
        return drink


FULL = Drink({"text": "tea"}, Route([Point(1, 2)], date.max), Decimal(3), Size.LARGE, Point(2), {1: ["hot"]})
CALLS = {
    Bar: [
        encode_call(Bar.order, Drink({}, Route([])), Extras(0)),
        encode_call(Bar.order, FULL, Extras(3), {"a": 1}, tab=1),
    ],
    Till: [encode_call(Till.pay, *VALUES)],
}


@pytest.mark.parametrize("owner", [Bar, Ledger, Store, Till])
def test_a_derived_version_converts_calls_like_the_class(owner):
    real, random = interface_of(owner), Random(0)
    derived = Versions(real).with_schema(msgspec.structs.replace(real.program.schema, version=9))
    calls, own = json_calls_of(derived), json_calls_of(real)
    assert describe(derived, calls, is_open=True)["paths"].keys() == describe(real, own, is_open=True)["paths"].keys()
    for name, procedure in real.procedures.items():
        for call in CALLS.get(owner) or [random_call(procedure, random) for _ in range(10)]:
            text, other = (
                bytes(value_as_json(msgspec.structs.asdict(each.decode(call)), each.by_name))
                for each in (procedure, derived.procedures[name])
            )
            assert json.loads(text) == json.loads(other)
            assert calls[name].from_body(text) == own[name].from_body(text)


class Fee(msgspec.Struct, frozen=True):
    cents: int


class Unusual(Replicated):
    @command
    def send(self, sender: Annotated[int, renamed_from("from")]) -> None: ...

    @command
    def charge(self, fee: Any = Fee(3)) -> None: ...  # noqa: B008


def test_a_method_that_cannot_be_derived_does_not_disable_the_others(caplog):
    schema = msgspec.structs.replace(interface_of(Unusual).program.schema, version=2)
    calls = json_calls_of(Versions(interface_of(Bar)).with_schema(schema))
    assert calls["send"].from_body(b'{"from": 5}') == encode_call(Unusual.send, 5)
    assert "does not offer charge" in caplog.text


@dataclass
class Guest:
    name: str
    id: UUID = field(default_factory=uuid4)


class Hotel(Replicated, name="hotel"):
    @command
    def book(self, guest: Guest) -> str:
        return guest.name

    @query
    def door(self) -> Literal["open"]:
        return "open"


class NewHotel(Replicated, name="hotel", version=2, previous=Hotel):
    drinks: Table[Size, Drink]
    book = Hotel.book

    @command
    def order(self, size: Size) -> Drink:
        return self.drinks.setdefault(size, Drink({}, None, size=size))

    @query
    def door(self) -> Literal["open", "closed"]:
        return "closed"


async def follow_an_upgrade(directory):
    net = new_net(directory, application=f"{__name__}:Hotel")
    net.machines["n0"] = NewHotel
    async with (
        running(net),
        Client.open(directory, sessions=0) as client,
        Operator.open(directory) as operator,
        site_of(directory, client) as site,
        site.stream("/watch/door") as answers,
    ):
        assert (await anext(answers))["result"] == "open"
        assert code_of(await site.command("order", size="l"))[0] == 404
        await operator.upgrade(2, timeout=60)
        await until(lambda: client._runtime.application_version == 2)
        assert (await anext(answers))["result"] == "closed"
        assert (await site.command("book", guest={"name": "ann"})).json()["result"] == "ann"
        ordered = (await site.command("order", size="l")).raise_for_status().json()
        assert (ordered["result"]["size"], ordered["result"]["price"]) == ("l", "1.50")
        assert (await site.http.get("/proofs/drinks/l")).json()["row"] == ordered["result"]
        assert (await site.http.get(f"/blocks/{ordered['height']}")).json()["commands"][0]["name"] == "order"
        assert "/api/v1/commands/order" in (await site.http.get(f"{site.url}/openapi.json")).json()["paths"]


@pytest.mark.full
@pytest.mark.network
def test_a_gateway_follows_an_upgrade_without_the_new_class(tmp_path):
    anyio.run(follow_an_upgrade, tmp_path / "net")
