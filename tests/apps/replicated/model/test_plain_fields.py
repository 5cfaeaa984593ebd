"""Plain fields of a typed class: the same objects on every replica, whatever commands try to store there."""

from collections import defaultdict
from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit import command
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.errors import StateDamaged
from tests.apps.replicated.model.bank import Bank, Odd, Point

PLACES = ["numbers", "anything", "log", "points"]

VALUES: list[tuple[Any, list[str]]] = [
    (2**70, ["numbers", "anything"]),
    (-(2**200), ["numbers", "anything"]),
    (5.5, ["anything"]),
    ("text", ["anything", "log"]),
    (None, ["anything"]),
    (True, ["anything"]),
    ({"b", "a"}, []),
    (object(), []),
    (1j, []),
    ("\ud800", []),
    ([(1, 2), {"x": {3, 1}}], []),
    ((1, 2), ["anything"]),
    (Point(1.0), ["points"]),
    (b"bytes", ["anything"]),
    (defaultdict(int, {"a": 1}), ["anything"]),
    (float("inf"), ["anything"]),
]
"""Values, each with the fields of `Odd` in which it fits."""


def storing(place: str, value: Any) -> TypedMachine:
    """Return a machine whose command `store` puts a value into a field, even one that no call could carry."""

    class Storing(Odd):
        @command
        def store(self) -> None:
            self.log.append("begun")
            match place:
                case "numbers":
                    self.numbers["eve"] = value
                case "anything":
                    self.anything = value
                case _:
                    getattr(self, place).append(value)

    return TypedMachine(Storing(points=[Point(1.0)], log=["before"], numbers={"before": 1}))


STORE = msgspec.msgpack.encode(["store"])


def restored(machine: TypedMachine) -> Any:
    """Return a new object of the same class, with the state of a snapshot."""
    other = TypedMachine(type(machine.application)())
    other.restore(machine.snapshot())
    assert (other.snapshot(), other.state_root()) == (machine.snapshot(), machine.state_root())
    return other.application


def shown(odd: Any) -> str:
    return repr([getattr(odd, place) for place in PLACES])


def assert_fails_and_changes_nothing(machine: TypedMachine, call: bytes, problem: str) -> None:
    before = shown(machine.application), machine.snapshot(), machine.state_root()
    with pytest.raises(TypeError, match=problem):
        machine.apply(call)
    assert (shown(machine.application), machine.snapshot(), machine.state_root()) == before


@pytest.mark.parametrize(("value", "fits"), VALUES, ids=range(len(VALUES)))
@pytest.mark.parametrize("place", PLACES)
def test_a_value_fails_its_command_or_is_equal_on_a_restored_replica(place, value, fits):
    machine = storing(place, deepcopy(value) if place in fits else value)
    odd: Any = machine.application
    if place in fits:
        machine.apply(STORE)
        assert odd.log[:2] == ["before", "begun"]
    else:
        assert_fails_and_changes_nothing(machine, STORE, rf"invalid value for Odd\.{place}:")
    assert shown(restored(machine)) == shown(odd)
    assert odd.points[0] == Point(1.0)
    assert odd.numbers["before"] == 1


LETTERS: Any = set("abcd")


@pytest.mark.parametrize(
    ("place", "value"),
    [
        ("anything", LETTERS),
        ("log", {"c", "d", frozenset("ab")}),
        ("numbers", [LETTERS]),
        ("points", Point(LETTERS)),
        ("anything", [make_dataclass("Task", ["owners"], slots=True)(LETTERS)]),
    ],
)
def test_a_set_fails_the_command_wherever_it_is_stored(place, value):
    """Each replica would iterate over it in another order."""
    assert_fails_and_changes_nothing(storing(place, value), STORE, "invalid value for")


def test_the_parts_of_a_state_have_names_and_digests():
    one, other = (TypedMachine(Odd(numbers={"a": 1, "b": number}, anything=2**70)) for number in (2, 3))
    differing = {part for part, _ in {*one.digests()} ^ {*other.digests()}}
    assert differing == {b"numbers"}


def test_integers_of_any_size_are_kept():
    machine = TypedMachine(Odd(numbers={"large": 2**70, "small": -(2**64)}))
    assert restored(machine).numbers == {"large": 2**70, "small": -(2**64)}


@pytest.mark.parametrize(("depth", "fits"), [(10, True), (63, True), (70, False), (5_000, False)])
def test_a_value_that_is_nested_too_deep_fails_the_command(depth, fits):
    value: Any = None
    for _ in range(depth):
        value = [value]
    machine = storing("anything", value)
    if fits:
        machine.apply(STORE)
        assert restored(machine).anything == value
    else:
        assert_fails_and_changes_nothing(machine, STORE, "invalid value for")


def test_a_value_that_contains_itself_fails_the_command():
    assert_fails_and_changes_nothing(TypedMachine(Odd()), encode_call(Odd.loop), "invalid value for")


@given(st.lists(st.text(max_size=3), unique=True))
def test_dictionaries_keep_their_order(names):
    bank = Bank(accounts=dict.fromkeys(names, 1))
    assert list(restored(TypedMachine(bank)).accounts) == names
    assert list(bank.accounts) == names


@pytest.mark.parametrize("data", [b"", b"\x00", b"\x81\xa1x\x01", b"\xc1", b"\x81\xa8accounts\xd4\x05\x00"])
def test_what_is_no_state_is_refused_and_changes_nothing(data):
    bank = Bank(accounts={"eve": 5})
    with pytest.raises(StateDamaged):
        TypedMachine(bank).restore(data)
    assert bank.accounts == {"eve": 5}


def test_new_attributes_do_not_change_a_state_while_they_have_their_defaults():
    @dataclass
    class Old:
        name: str
        count: int = 0

    @dataclass
    class New(Old):
        tags: list[str] = field(default_factory=list)
        limit: int = 5

    old, new = ValueCodec(dict[str, Old], "old"), ValueCodec(dict[str, New], "new")
    assert old.encode({"a": Old("x")}) == new.encode({"a": New("x", 0, [], 5)})
    assert old.encode({"a": Old("x")}) != new.encode({"a": New("x", limit=6)})
    assert new.decode(old.encode({"a": Old("x")})) == {"a": New("x")}
