"""Tables behave like sorted dictionaries, and members that commit and restart at different moments agree."""

import copy
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import count, islice
from tempfile import TemporaryDirectory
from typing import Annotated, Any

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from bftkit import Index, Rejected, Replicated, Table, command, query
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.state.nodes import PIECE_BYTES
from bftkit.chain.storage.sqlite import SqliteDatabase
from tests.apps.replicated.model.hosted import Hosted
from tests.apps.replicated.state.states import small_nodes

Key = tuple[str, int]


@dataclass
class Item:
    text: str = ""
    marks: list[int] = field(default_factory=list)
    rank: int = 0
    code: int | None = None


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


def look_up(table, number, size, reverse):
    """Return the keys that three lookups find: through the indexes of a table, or by searching the model."""
    if isinstance(table, Table):
        ranked = table.filter(text="x" * size).order_by("rank").keys(start=number, reverse=reverse)
        return [list(each) for each in (ranked, table.order_by("rank").keys(), table.filter(code=number).keys())]
    ranked = sorted(table, key=lambda key: (table[key].rank, key))
    found = [key for key in ranked if len(table[key].text) == size and table[key].rank >= number]
    return [found[::-1] if reverse else found, ranked, sorted(key for key in table if table[key].code == number)]


def perform(table, steps):
    """Do the same to a table or to the model; return what was seen."""
    seen = []
    for verb, (name, number), size, options in steps:
        key = name, number
        scan = {option: tuple(value) if isinstance(value, list) else value for option, value in options.items()}
        if verb == "set":
            table[key] = Item("x" * size)
        elif verb == "fill":
            table.update({(name, each): Item("x" * 30) for each in range(-9, 9)})
        elif verb == "mark":
            (held := table.setdefault(key, Item())).marks.append(size)
            seen.append(repr(look_up(table, number, size, False)))
            held.rank, held.code = held.rank + number, abs(number) or None
        elif verb == "delete":
            del table[key]
        elif verb == "clear":
            table.clear()
        elif verb == "pop":
            seen.append(repr(table.pop(key, None)))
        elif verb == "misfit":
            table["misfit", 0] = Item(size)
        else:
            for place, (found, item) in enumerate(table.items(**scan)):
                seen.append(repr((found, len(item.text), item.marks)))
                if verb == "scan and mark":
                    item.marks.append(place)
                    item.rank = place % 3
                elif verb == "scan and delete":
                    table.pop((found[0], found[1] + number), None)
                elif verb == "scan and add" and place < 6:
                    table[found[0], found[1] + number] = Item()
        seen.append(repr((len(table), key in table, options.get("reverse") and look_up(table, number, size, True))))
    return seen


class Shop(Replicated):
    item: Table[Key, int]
    items: Annotated[Table[Key, Item], Index("text", "rank"), Index("rank"), Index("code", unique=True)]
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

    @query
    def indexed(self) -> list[list[Key]]:
        return look_up(self.items, 1, 0, False)


NAMES = st.sampled_from(["", "a", "a\x00"])
KEYS = st.tuples(NAMES, st.integers(-2, 2))
BOUNDS = KEYS | st.tuples(NAMES)
SCANS = st.fixed_dictionaries(
    {"reverse": st.booleans()},
    optional={"start": BOUNDS, "stop": BOUNDS, "prefix": st.tuples(NAMES), "limit": st.integers(0, 20)},
)
VERBS = ["fill", "set", "mark", "delete", "pop", "clear", "scan", "scan and mark", "scan and delete", "scan and add"]
STEPS = st.lists(st.tuples(st.sampled_from(VERBS), KEYS, st.sampled_from([0, 3_000, PIECE_BYTES]), SCANS), max_size=4)
MEMBERS = st.integers(0, 1)


class AgainstDictionary(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()
        self.stack.enter_context(small_nodes())
        self.directory, self.snapshots = self.stack.enter_context(TemporaryDirectory()), [0, 0]
        self.members = [Hosted(Shop, self.open(member)) for member in range(2)]
        self.steady = Hosted(Shop)
        """A member that sees only the successful commands, and never hashes, commits or restarts."""
        self.twin = Shop()
        """An object that is called directly."""
        self.model = SortedDictionary()

    def open(self, member):
        database = SqliteDatabase(f"{self.directory}/{member}-{self.snapshots[member]}")
        self.stack.callback(database.close)
        return database

    @rule(steps=STEPS)
    def succeed(self, steps):
        model = copy.deepcopy(self.model)
        try:
            expected = perform(model, steps)
        except KeyError:
            expected = CommandFailure("KeyError")
        else:
            codes = [item.code for item in model.values() if item.code]
            if len(set(codes)) < len(codes):
                assert all("duplicate_value" in repr(shop.call(Shop.run, steps, False)) for shop in self.members)
                return
            assert self.steady.call(Shop.run, steps, False) == self.twin.run(steps, False) == expected
            self.model = model
        assert [shop.call(Shop.run, steps, False) for shop in self.members] == [expected] * len(self.members)

    @rule(member=MEMBERS, steps=STEPS, is_misfit=st.booleans())
    def fail(self, member, steps, is_misfit):
        steps = [*steps, *[("misfit", ("", 0), 0, {})] * is_misfit]
        assert isinstance(self.members[member].call(Shop.run, steps, not is_misfit), CommandFailure)
        with pytest.raises((Rejected, KeyError, TypeError)):
            self.twin.run(steps, not is_misfit)

    @rule(member=MEMBERS, steps=STEPS)
    def commit(self, member, steps):
        self.succeed(steps)
        self.members[member].commit()

    @rule(member=MEMBERS, lost=STEPS)
    def restart(self, member, lost):
        shop = self.members[member]
        shop.commit()
        shop.call(Shop.run, lost, False)
        shop.restart(partial(self.open, member))

    @rule(member=MEMBERS)
    def snapshot(self, member):
        self.snapshots[member] += 1
        self.members[member].install_snapshot(self.open(member))

    @invariant()
    def is_equal_to_the_model(self):
        for shop in self.members:
            assert shop.call(Shop.everything) == (len(self.model), list(self.model.items()))
            assert shop.call(Shop.indexed) == look_up(self.model, 1, 0, False)

    def teardown(self):
        with self.stack:
            assert len({shop.machine.state_root() for shop in (self.steady, *self.members)}) == 1


TestAgainstDictionary = pytest.mark.full(AgainstDictionary.TestCase)
TestAgainstDictionary.settings = settings(stateful_step_count=15, max_examples=settings().max_examples // 8)
