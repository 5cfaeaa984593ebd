"""Damage to any byte of any node never makes a read return something wrong."""

from contextlib import suppress

import pytest

from bftkit.errors import StateDamaged
from bftkit.protocol.state.nodes import LEAF_BYTES
from tests.protocol.state.states import change, flipped, rows_with, sample, stored, view_of


def damaged_states(content):
    """Yield a state with cold caches for each of many flipped bits."""
    database, rows, _ = stored(content)
    for number, blob in list(database.blobs.items()):
        # Every byte of a short node, for the links between nodes are few.
        for place in range(0, len(blob) if number > 0 else 0, 1 if len(blob) < 1_000 else 97):
            database.blobs[number] = flipped(blob, place, place % 2)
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
    roots = rows_with(content | added).trees.roots
    for rows in damaged_states(content):
        rows.nodes.last_number = 1_000
        for key in content:
            with suppress(StateDamaged):
                rows.get(key)
        with suppress(StateDamaged):
            assert change(rows, added).roots == roots
            assert len(set(rows.nodes.replaced)) == len(rows.nodes.replaced)
