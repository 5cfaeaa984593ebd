"""A `Table` behaves like a sorted dictionary, and an operation costs what it reads and changes."""

from itertools import islice
from typing import Any

import pytest

from bftkit import Rejected, Replicated, Table, command, query
from bftkit.apps.replicated.model.machine import TypedMachine
from tests.apps.replicated.model.hosted import Hosted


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

    @command
    def reset(self) -> bool:
        was_empty = self.jobs == {}
        self.jobs = {7: "new"}
        return was_empty

    @query
    def page(self, start: int | None, reverse: bool, limit: int | None, wanted: int) -> list[int]:
        return [key for key, _ in islice(self.jobs.items(start=start, reverse=reverse, limit=limit), wanted)]


def test_a_scan_costs_what_it_returns_also_after_many_deletions_at_the_front():
    queue = Hosted(Queue)
    queue.call(Queue.push, 0, 3_000)
    queue.commit()
    assert queue.call(Queue.take, 1_500) == 1_500
    assert queue.database.reads <= 1_500 / 4
    for step in (lambda: None, queue.commit, queue.restart):
        step()
        for start, reverse, limit, wanted, first in [
            (None, False, 3, 3, 1_500),
            (2_000, False, None, 1, 2_000),
            (None, True, None, 100, 2_999),
            (5_000, False, None, 0, None),
        ]:
            queue.database.reads = 0
            keys = queue.call(Queue.page, start, reverse, limit, wanted)
            assert (len(keys), next(iter(keys), None)) == (wanted, first)
            assert queue.database.reads <= wanted / 4 + 8


def test_the_length_costs_one_row():
    queue = Hosted(Queue)
    queue.call(Queue.push, 0, 1_000)
    queue.commit()
    queue.restart()
    queue.database.reads = 0
    assert len(queue.application.jobs) == 1_000
    assert queue.database.reads <= 6


def test_comparing_and_replacing_a_table_does_not_read_its_rows():
    queue = Hosted(Queue)
    queue.call(Queue.push, 0, 5_000)
    queue.commit()
    queue.restart()
    queue.database.reads = 0
    assert queue.call(Queue.reset) is False
    assert queue.database.reads < 30
    assert queue.application.jobs == {7: "new"}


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
