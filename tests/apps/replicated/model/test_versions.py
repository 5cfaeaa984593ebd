"""Typed commands of a later version in runs that upgrade at random heights."""

import msgspec
import pytest

from bftkit import Replicated, command
from bftkit.apps.replicated import migration
from bftkit.apps.replicated.model.machine import TypedMachine
from tests.apps.replicated.model.replicas import run_replicas


class First(Replicated, name="growing"):
    counts: dict[int, int] = {}
    later: int = 0

    @command
    def count(self, key: int) -> int:
        self.counts[key] = self.counts.get(key, 0) + 1
        return self.counts[key]


class Second(First, version=2, previous=First):
    @migration
    def count_keys(self) -> None:
        self.later = 1 + len(self.counts)

    @command
    def use(self) -> None:
        self.later += 1
        raise LookupError  # the outcome of a run counts these, and so the executed calls


class Growing(Second, version=3, previous=Second):
    @command
    def reset(self) -> None:
        self.later = 0
        raise ArithmeticError


@pytest.mark.full
def test_members_agree_from_which_height_on_a_version_is_in_force():
    totals = dict.fromkeys(["Rejected", "LookupError", "ArithmeticError"], 0)
    for seed in range(8):
        raised = run_replicas(Growing, seed, version=1)
        for name in totals:
            totals[name] += raised[name]
    assert all(totals.values()), totals


@pytest.mark.full
def test_a_run_without_upgrades_begins_with_the_newest_version():
    raised = run_replicas(Growing, 1)
    assert "Rejected" not in raised
    assert raised["ArithmeticError"]


class Item(msgspec.Struct, omit_defaults=True):
    text: str


class LongerItem(Item, omit_defaults=True):
    note: str = ""


class Items(Replicated):
    items: list[Item] = []

    @command
    def add(self, text: str) -> None:
        self.items.append(Item(text))


class NewerItems(Replicated):
    items: list[LongerItem] = []
    count: int = 0

    @command
    def add(self, text: str) -> None:
        self.items.append(LongerItem(text))


def test_new_fields_and_attributes_do_not_show_until_they_are_used():
    old, new = Items(), NewerItems()
    old.add("a")
    new.add("a")
    old_machine, new_machine = TypedMachine(old), TypedMachine(new)
    assert old_machine.snapshot() == new_machine.snapshot()
    assert old_machine.state_root() == new_machine.state_root()
    new_machine.restore(old_machine.snapshot())
    assert new.items == [LongerItem("a")]
