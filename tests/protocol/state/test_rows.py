"""The present state, before and after it is hashed."""

import pytest

from bftkit.errors import StateDamaged
from bftkit.protocol.state.rows import Rows
from tests.protocol.state.states import content_of, rows_with, sample, stored


def test_changes_are_visible_before_they_are_hashed():
    rows = rows_with({b"a": b"1", b"b": b"2"})
    rows.put({b"a": None, b"b": b"3", b"c": b""})
    rows.index(b"a", False)
    rows.index(b"c", True)
    assert (rows.get(b"a"), content_of(rows)) == (None, {b"b": b"3", b"c": b""})


def test_a_restored_state_replaces_all_rows():
    rows = Rows()
    rows.put({b"waiting": b"1"})
    rows.index(b"waiting", True)
    rows.restore(rows_with(sample(50)).stream())
    assert (rows.get(b"waiting"), content_of(rows)) == (None, sample(50))


@pytest.mark.parametrize("keys", [[b"c", b"b"], [b"b", b"b"], [b"a", b"b"], [b"c", b"d"]])
def test_keys_out_of_order_or_out_of_range_are_damage(keys):
    database, rows, _ = stored({})
    database.keys = lambda *arguments: keys
    with pytest.raises(StateDamaged):
        rows.keys(b"b", b"d", 9)
