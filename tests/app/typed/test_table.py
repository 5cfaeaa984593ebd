"""A `Table` behaves like a sorted dictionary, and an operation costs what it reads and changes."""

import copy
from dataclasses import dataclass, field
from itertools import count, islice
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from bftkit import Rejected, Replicated, Table, command, query
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.typed.keys import encode_key
from bftkit.app.typed.machine import TypedMachine
from bftkit.errors import StateDamaged
from bftkit.host.storage.sqlite import SqliteDatabase
from bftkit.protocol.state.nodes import PIECE_BYTES
from tests.app.typed.hosted import Hosted

Key = tuple[str, int]


@dataclass
class Item:
    text: str = ""
    marks: list[int] = field(default_factory=list)


class SortedDictionary(dict):
    """The model. A scan takes the next key of the present content at each step."""

    def items(self, start=None, stop=None, prefix=(), reverse=False, limit=None):
        last = None
        for _ in islice(count(), limit):
            keys = [
                key
                for key in self
                if (start is None or key >= start) and (stop is None or key < stop) and key[: len(prefix)] == prefix
                if last is None or (key < last if reverse else key > last)
            ]
            if not keys:
                return
            last = max(keys) if reverse else min(keys)
            yield last, self[last]


def perform(table, steps):
    """Do the same to a table or to the model; return what was seen."""
    seen = []
    for verb, (name, number), size, options in steps:
        key = name, number
        scan = {option: tuple(value) if isinstance(value, list) else value for option, value in options.items()}
        if verb == "set":
            table[key] = Item("x" * size)
        elif verb == "fill":
            table.update({(name, each): Item("x" * 400) for each in range(-9, 9)})
        elif verb == "mark":
            table.setdefault(key, Item()).marks.append(size)
        elif verb == "delete":
            del table[key]
        elif verb == "pop":
            seen.append(repr(table.pop(key, None)))
        elif verb == "misfit":
            table["misfit", 0] = Item(size)
        else:
            for place, (found, item) in enumerate(table.items(**scan)):
                seen.append(repr((found, len(item.text), item.marks)))
                if verb == "scan and mark":
                    item.marks.append(place)
                elif verb == "scan and delete":
                    table.pop((found[0], found[1] + number), None)
                elif verb == "scan and add" and place < 6:
                    table[found[0], found[1] + number] = Item()
        seen.append(repr((len(table), key in table)))
    return seen


class Shop(Replicated):
    item: Table[Key, int]
    items: Table[Key, Item]
    items_sold: Table[Key, int]

    @command
    def run(self, steps: list[Any], fails: bool) -> list[str]:
        self.item["a", 0] = self.items_sold["a", 0] = 1
        seen = perform(self.items, steps)
        if fails:
            raise Rejected("on purpose")
        return seen

    @query
    def everything(self) -> tuple[int, list[tuple[Key, Item]]]:
        return len(self.items), list(self.items.items())


NAMES = st.sampled_from(["", "a", "a\x00"])
KEYS = st.tuples(NAMES, st.integers(-2, 2))
BOUNDS = KEYS | st.tuples(NAMES)
SCANS = st.fixed_dictionaries(
    {"reverse": st.booleans()},
    optional={"start": BOUNDS, "stop": BOUNDS, "prefix": st.tuples(NAMES), "limit": st.integers(0, 20)},
)
VERBS = ["fill", "set", "mark", "delete", "pop", "scan", "scan and mark", "scan and delete", "scan and add"]
STEPS = st.lists(st.tuples(st.sampled_from(VERBS), KEYS, st.sampled_from([0, 3_000, PIECE_BYTES]), SCANS), max_size=4)


class AgainstDictionary(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.directory, self.snapshots = TemporaryDirectory(), 0
        self.shop = Hosted(Shop, self.open())
        self.twin = Shop()
        """Is called directly, and is never committed or restarted."""
        self.model = SortedDictionary()

    def open(self):
        return SqliteDatabase(f"{self.directory.name}/{self.snapshots}")

    @rule(steps=STEPS)
    def succeed(self, steps):
        model = copy.deepcopy(self.model)
        try:
            expected = perform(model, steps)
        except KeyError:
            assert self.shop.call(Shop.run, steps, False) == CommandFailure("KeyError")
        else:
            assert self.shop.call(Shop.run, steps, False) == self.twin.run(steps, False) == expected
            self.model = model

    @rule(steps=STEPS, is_misfit=st.booleans())
    def fail(self, steps, is_misfit):
        steps = [*steps, *[("misfit", ("", 0), 0, {})] * is_misfit]
        assert isinstance(self.shop.call(Shop.run, steps, not is_misfit), CommandFailure)
        with pytest.raises((Rejected, KeyError, TypeError)):
            self.twin.run(steps, not is_misfit)

    @rule(steps=STEPS)
    def commit(self, steps):
        self.succeed(steps)
        self.shop.commit()

    @rule(lost=STEPS)
    def restart(self, lost):
        self.shop.commit()
        self.shop.call(Shop.run, lost, False)
        self.shop.restart(self.open)

    @rule()
    def snapshot(self):
        self.snapshots += 1
        self.shop.install_snapshot(self.open())

    @invariant()
    def is_equal_to_the_model(self):
        assert self.shop.call(Shop.everything) == (len(self.model), list(self.model.items()))

    def teardown(self):
        try:
            assert self.shop.machine.state_root() == TypedMachine(self.twin).state_root()
        finally:
            self.shop.database.close()
            self.directory.cleanup()


TestAgainstDictionary = pytest.mark.full(AgainstDictionary.TestCase)
TestAgainstDictionary.settings = settings(stateful_step_count=15, max_examples=settings().max_examples // 8)


class Queue(Replicated):
    jobs: Table[int, str]
    names: Table[str, int]

    @command
    def push(self, first: int, end: int) -> None:
        self.jobs.update(dict.fromkeys(range(first, end), "x" * 200))

    @command
    def take(self, how_many: int) -> int:
        for _ in range(how_many):
            self.jobs.popitem()
        return len(self.jobs)

    @query
    def page(self, start: int | None, reverse: bool, limit: int | None, wanted: int) -> list[int]:
        return [key for key, _ in islice(self.jobs.items(start=start, reverse=reverse, limit=limit), wanted)]


def test_a_scan_costs_what_it_returns_also_after_many_deletions_at_the_front():
    queue = Hosted(Queue)
    queue.call(Queue.push, 0, 3_000)
    queue.commit()
    assert queue.call(Queue.take, 1_500) == 1_500
    assert queue.database.keys_read <= 10 * 1_500
    for step in (lambda: None, queue.commit, queue.restart):
        step()
        for start, reverse, limit, wanted, first in [
            (None, False, 3, 3, 1_500),
            (2_000, False, None, 1, 2_000),
            (None, True, None, 100, 2_999),
            (5_000, False, None, 0, None),
        ]:
            queue.database.reads = queue.database.keys_read = 0
            keys = queue.call(Queue.page, start, reverse, limit, wanted)
            assert (len(keys), next(iter(keys), None)) == (wanted, first)
            assert max(queue.database.reads, queue.database.keys_read) <= 3 * wanted + 8


def test_the_length_costs_one_row():
    queue = Hosted(Queue)
    queue.call(Queue.push, 0, 1_000)
    queue.commit()
    queue.restart()
    queue.database.reads = queue.database.keys_read = 0
    assert len(queue.application.jobs) == 1_000
    assert queue.database.reads + queue.database.keys_read <= 6


def test_a_key_without_a_row_is_damage():
    queue = Hosted(Queue)
    queue.database.change_keys({encode_key("jobs", 7): True})
    with pytest.raises(StateDamaged):
        queue.call(Queue.page, None, False, None, 1)


def test_it_is_a_mutable_mapping():
    queue = Queue(names={"b": 2, "a": 1, "ab": 3})
    names = queue.names
    assert names == {"a": 1, "ab": 3, "b": 2}
    assert (list(names), list(reversed(names)), list(names.values())) == (["a", "ab", "b"], ["b", "ab", "a"], [1, 3, 2])
    assert (list(names.keys(prefix="a")), list(names.values(start="ab", stop="b"))) == (["a", "ab"], [3])
    assert (names.get("c"), names.get("c", 0), ("a", 1) in names.items(), len(names.keys())) == (None, 0, True, 3)
    queue.names = names
    assert len(names) == 3
    names.clear()
    assert not names
    assert TypedMachine(queue).state_root() == TypedMachine(Queue()).state_root()


def test_wrong_uses_say_what_is_wrong():
    queue: Any = Queue()
    with pytest.raises(TypeError, match="expected int"):
        queue.jobs["1"]
    with pytest.raises(TypeError, match="unknown scan option: end"):
        queue.jobs.keys(end=3)
    with pytest.raises(ValueError, match="negative"):
        queue.jobs.keys(limit=-1)
    with pytest.raises(TypeError, match="expected a mapping"):
        queue.jobs = []
    with pytest.raises(Rejected, match="limit"):
        queue.names["x" * 4_096] = 1
    assert "x" * 4_096 not in queue.names
