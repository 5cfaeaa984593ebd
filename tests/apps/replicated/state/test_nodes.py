"""Damage to any byte of any node never makes a read return something wrong."""

import tracemalloc
from contextlib import suppress

import pytest

from bftkit.apps.replicated.state.nodes import LEAF_BYTES
from bftkit.errors import StateDamaged
from tests.apps.replicated.state.states import change, flipped, rows_with, sample, stored, view_of


def damaged_states(content):
    """Yield a state with cold caches for each of many flipped bits."""
    database, rows, _ = stored(content)
    for number, blob in list(database.blobs.items()):
        # Every byte of a short node, for the links between nodes are few.
        for place in range(0, len(blob) if number > 0 else 0, 1 if len(blob) < 1_000 else 97):
            database.blobs[number] = flipped(blob, place, place % 2)
            with suppress(StateDamaged):
                yield view_of(database, rows.trees)
        database.blobs[number] = blob


@pytest.mark.full
def test_a_flipped_bit_never_gives_a_wrong_value_whatever_is_cached():
    content = sample(7, LEAF_BYTES // 4)
    absent = dict.fromkeys(b"absent %d" % number for number in range(30))
    for expected in (content | absent, absent | content):
        for rows in damaged_states(content):
            for key, value in expected.items():
                with suppress(StateDamaged):
                    assert rows.get(key) == value


def test_a_flipped_bit_never_gives_a_wrong_root():
    content = sample(7, LEAF_BYTES // 4)
    added = {b"new %d" % number: b"x" for number in range(30)}
    roots = change(rows_with(content), added).roots
    for rows in damaged_states(content):
        rows.nodes.last_number = 1_000
        for key in content:
            with suppress(StateDamaged):
                rows.get(key)
        with suppress(StateDamaged):
            assert change(rows, added).roots == roots
            assert len(set(rows.nodes.replaced)) == len(rows.nodes.replaced)


def test_a_wrong_link_to_a_cached_node_is_damage():
    _, rows, _ = stored(sample(50))
    root = rows.nodes.read(rows.trees.application)
    rows.nodes.child(root, 0)
    root.values[1] = root.values[0]
    with pytest.raises(StateDamaged):
        rows.nodes.child(root, 1)


def test_a_flipped_link_is_found_without_reading_the_child():
    database, rows, _ = stored(sample(50))
    root = rows.trees.application
    database.blobs[root.number] = flipped(blob := database.blobs[root.number], len(blob) - 5)
    with pytest.raises(StateDamaged):
        rows.nodes.read(root)


def test_the_cache_stays_within_its_limit(monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.state.nodes.CACHE_BYTES", 200_000)
    _, rows, _ = stored(sample(10_000, 4))
    tracemalloc.start()
    try:
        assert sum(1 for _ in rows.application.items()) == 10_000
        assert tracemalloc.get_traced_memory()[1] < 250_000
    finally:
        tracemalloc.stop()
