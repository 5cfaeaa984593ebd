"""The root depends on the content alone, and costs what has changed."""

from itertools import count, islice, product
from random import Random

import pytest
from hypothesis import given, strategies as st

from bftkit.protocol.state.nodes import LEAF_BYTES, PIECE_BYTES, path_of
from bftkit.protocol.state.rows import Rows
from tests.protocol.state.states import change, content_of, rows_with, sample, stored

SIZES = [0, 1, 300, LEAF_BYTES // 2, LEAF_BYTES, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES]
NOISE = Random(0).randbytes(max(SIZES))


def colliding_keys(digits, how_many):
    """Return keys whose paths begin with so many zeros, as an attacker would search for them."""
    keys = (b"%d" % number for number in count())
    return list(islice((key for key in keys if path_of(key).hex().startswith("0" * digits)), how_many))


KEYS = [b"a", b"b", b"c", b"d", *colliding_keys(1, 3), *colliding_keys(3, 3)]


def check_history(*steps):
    rows, content = Rows(), {}
    for step in steps:
        changes = {key: None if size is None else NOISE[:size] for key, size in step.items()}
        trees = change(rows, changes)
        content = {key: value for key, value in (content | changes).items() if value is not None}
        fresh = rows_with(content)
        assert trees.roots == fresh.trees.roots, steps
        assert b"".join(rows.stream()) == b"".join(fresh.stream())
        assert content_of(rows) == content
        assert all(rows.get(key) is None for key in changes if key not in content)


@pytest.mark.full
@given(st.lists(st.dictionaries(st.sampled_from(KEYS), st.none() | st.sampled_from(SIZES)), max_size=6))
def test_the_root_depends_on_the_content_alone(steps):
    check_history(*steps)


def test_a_value_grows_and_shrinks_by_any_number_of_pieces():
    for before, after in product(SIZES, [None, *SIZES]):
        check_history({b"a": before}, {b"a": after})


def test_the_root_is_the_same_if_one_row_grows_while_its_neighbour_is_deleted():
    for one, other in (KEYS[:2], KEYS[-2:]):
        check_history({one: LEAF_BYTES // 2, other: LEAF_BYTES // 2}, {one: PIECE_BYTES - 1, other: None})


@pytest.mark.full
def test_the_root_is_the_same_on_both_sides_of_the_size_of_a_leaf():
    few, many = [b"a", b"b"], [b"%d" % number for number in range(12)]
    for size in range(LEAF_BYTES - 1_100, LEAF_BYTES - 700):
        barely_split = dict.fromkeys(few, LEAF_BYTES // 2 - 75)
        check_history(barely_split, dict.fromkeys(few) | dict.fromkeys(many, 0) | {many[0]: size})


def test_many_small_rows_come_and_go_in_any_order():
    random = Random(1)
    check_history(
        *(
            {b"%d" % random.randrange(900): None if random.random() < share else 100 for _ in range(700)}
            for share in (0, 0, 0.5, 0.9, 1, 1, 1, 0.9)
        )
    )


def test_other_content_has_another_root():
    contents = [{}, {b"a": b""}, {b"a": b"b"}, {b"ab": b""}, {b"b": b"b"}, {b"a": b"b", b"b": b""}]
    contents += [{b"a": NOISE}, {b"a": NOISE[:-1] + b"?"}, {b"a": NOISE[:PIECE_BYTES]}]
    assert len({rows_with(content).trees.roots[0] for content in contents}) == len(contents)


def test_the_rows_of_the_library_are_apart_from_those_of_the_application():
    rows = rows_with({b"a": b"mine"})
    before, after = rows.trees.roots, rows.flush({b"a": b"theirs"}).roots
    assert (before[0] == after[0], before[1] == after[1], rows.get(b"a")) == (True, False, b"mine")


def blobs_for_changing(content, keys):
    """Return the blobs that are read and written, with cold caches, for each changed row."""
    database, rows, versions = stored(content)
    change(rows, {key: content[key][::-1] for key in keys})
    versions.commit(1, ())
    return (database.reads + database.writes) / len(keys)


def test_a_root_costs_what_has_changed():
    small, large = sample(500), sample(8_000)
    keys = list(small)[:10]
    assert blobs_for_changing(large, keys) <= blobs_for_changing(small, keys) + 4 <= 12


def test_a_root_without_changes_writes_no_node():
    content = sample(500)
    database, rows, versions = stored(content)
    rows.flush()
    assert database.reads == 0
    change(rows, content | {b"absent": None})
    versions.commit(1, ())
    assert database.writes <= 1


@pytest.mark.parametrize(
    "make_keys",
    [
        lambda: [b"x" * 1_000 + b"%d" % number for number in range(300)],
        lambda: [b"x" * length for length in range(1, 300)],
        lambda: colliding_keys(2, 300),
    ],
    ids=["common prefix", "each a prefix of the next", "searched for their hashes"],
)
def test_chosen_keys_do_not_make_the_tree_deep(make_keys):
    content = dict.fromkeys(make_keys(), NOISE[:200])
    database, rows, _ = stored(content)
    for key in content:
        before = database.reads
        rows.use(type(rows.nodes)(database), rows.trees)
        assert rows.get(key) == content[key]
        assert database.reads - before <= 7
