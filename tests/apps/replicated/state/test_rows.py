"""The present state, before and after it is hashed."""

from bftkit.apps.replicated.state.rows import Rows
from tests.apps.replicated.state.states import content_of, rows_with, sample


def test_changes_are_visible_before_they_are_hashed():
    rows = rows_with({b"a": b"1", b"b": b"2"})
    rows.put({b"a": None, b"b": b"3", b"c": b""})
    assert (rows.get(b"a"), content_of(rows)) == (None, {b"b": b"3", b"c": b""})


def test_a_restored_state_replaces_all_rows():
    rows = Rows()
    rows.put({b"waiting": b"1"})
    rows.restore(rows_with(sample(50)).stream())
    assert (rows.get(b"waiting"), content_of(rows)) == (None, sample(50))


def test_the_rows_of_the_library_are_apart_from_those_of_the_application():
    rows = rows_with({b"a": b"mine"})
    before = rows.trees.roots
    rows.put_library({b"a": b"theirs"})
    after = rows.flush().roots
    assert (after[0] == before[0], after[1] == before[1], rows.get(b"a")) == (True, False, b"mine")
