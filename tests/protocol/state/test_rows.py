"""The present state, before and after it is hashed."""

from bftkit.protocol.state.nodes import PIECE_BYTES
from bftkit.protocol.state.rows import Rows
from tests.protocol.state.states import content_of, rows_with, sample, small_nodes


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
    roots = [rows.trees.roots, rows.flush(b"height").roots]
    rows.put_sessions({b"a": b"theirs"})
    state_roots, library_roots = zip(*roots, rows.flush().roots, strict=True)
    assert (len(set(state_roots)), len(set(library_roots)), rows.get(b"a")) == (1, 3, b"mine")


@small_nodes()
def test_the_root_does_not_depend_on_earlier_progress_rows():
    rows = Rows()
    for pieces in (0, 9, 4, 3, 20, 1, 0):
        assert rows.flush(bytes(pieces * PIECE_BYTES)).roots == Rows().flush(bytes(pieces * PIECE_BYTES)).roots
