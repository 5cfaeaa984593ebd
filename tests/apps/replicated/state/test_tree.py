"""The tree stays balanced, its root depends only on the writes, and an operation costs what it changes."""

from itertools import product
from random import Random

import pytest

from bftkit.apps.replicated.state import tree
from bftkit.apps.replicated.state.nodes import LEAF_BYTES, MAX_KEY_BYTES, PIECE_BYTES, ROW_BYTES
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.store import StateStore
from tests.apps.replicated.state.states import (
    CountingDatabase,
    change,
    collect_garbage,
    content_of,
    reachable,
    rows_with,
    sample,
    small_nodes,
    stored,
    view_of,
)

SIZES = [0, 1, LEAF_BYTES // 2, LEAF_BYTES, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 3 * PIECE_BYTES]
NOISE = Random(0).randbytes(max(SIZES))


def check_balance(rows):
    def keys_in(node, fewest):
        if not node.level:
            weight = sum(map(len, node.keys + node.values)) + ROW_BYTES * len(node.keys)
            assert len(node.keys) == 1 or weight <= tree.LEAF_BYTES
            return node.keys
        children = list(map(rows.nodes.read, node.children()))
        assert fewest <= len(children) <= tree.MAX_CHILDREN
        assert [(child.level + 1, child.keys[0]) for child in children] == [(node.level, key) for key in node.keys]
        return [key for child in children for key in keys_in(child, tree.MIN_CHILDREN)]

    root = rows.flush().application
    keys = keys_in(rows.nodes.read(root), 2) if root.size else []
    assert keys == sorted(set(keys))


def random_write(random):
    sizes = [None] * random.choice([1, 20, 400]) + [0, 5, 30] * 10 + [150, 300, PIECE_BYTES + 1]
    chosen = {b"%03d" % random.randrange(400): random.choice(sizes) for _ in range(random.choice([1, 5, 200]))}
    cleared = ((b"%03d" % random.randrange(400))[: random.randint(1, 3)],) * (random.random() < 0.3)
    return {key: None if size is None else random.randbytes(size) for key, size in chosen.items()}, cleared


@pytest.mark.parametrize("seed", range(6))
@small_nodes()
def test_the_root_does_not_depend_on_flushes_commits_restarts_or_forks(seed):
    random, steady, content = Random(seed), Rows(), {}
    database, rows, store = stored({})
    for _ in range(60):
        changes, cleared = random_write(random)
        steady.put(changes, cleared)
        rows.put(dict(reversed(changes.items())), cleared)
        content = {key: value for key, value in content.items() if not key.startswith(cleared)} | changes
        content = {key: value for key, value in content.items() if value is not None}
        rows.put({key: content.get(key) for key in random_write(random)[0]})
        fork = rows.application.fork()
        fork.delete_prefix(b"%d" % random.randrange(4))
        fork.put(b"200", NOISE)
        assert list(rows.application.items()) == sorted(content.items())
        if (step := random.randrange(10)) > 2:
            check_balance(rows)
        if step > 4:
            collect_garbage(database, store)
            assert set(database.blobs) == reachable(database)
        if step == 8:
            store = StateStore(rows, database)
        if step == 9:
            store = StateStore.create(rows, database := CountingDatabase())
    assert rows.flush().roots == steady.flush().roots


@small_nodes()
def test_pages_cover_every_range_in_both_directions():
    keys = [b"%02d" % number for number in range(1, 50, 2)]
    rows = rows_with(dict.fromkeys(keys, NOISE[:20]))
    for start, stop in product([b"%02d" % number for number in range(51)], repeat=2):
        within = [key for key in keys if start <= key < stop]
        first, last = (rows.application.page(start, stop, reverse)[0] for reverse in (False, True))
        assert (first, last) == (within[: len(first) or 1], within[-len(last) :])


def test_a_value_grows_and_shrinks_by_any_number_of_pieces():
    for before, after in product(SIZES, SIZES):
        rows = rows_with({b"a": NOISE[:before]})
        change(rows, {b"a": NOISE[:after]})
        assert rows.get(b"a") == NOISE[:after]
        assert change(rows, {b"a": None}) == Rows().trees


def test_an_unflushed_change_is_invisible_to_a_reader_that_shares_the_cache():
    rows = rows_with(content := sample(100))
    rows.put(dict.fromkeys(content, b"new"))
    assert dict(tree.Tree(rows.nodes, rows.trees.application).items()) == content


def test_other_content_has_another_root():
    contents = [{}, {b"a": b""}, {b"a": b"b"}, {b"ab": b""}, {b"b": b"b"}, {b"a": b"b", b"b": b""}]
    contents += [{b"a": NOISE}, {b"a": NOISE[:-1] + b"?"}, {b"a": NOISE[:PIECE_BYTES]}]
    assert len({rows_with(content).trees.roots[0] for content in contents}) == len(contents)


def test_a_root_costs_what_has_changed():
    content = sample(8_000)
    database, rows, store = stored(content)
    change(rows, dict.fromkeys(list(content)[::800], b""))
    store.commit()
    assert database.reads + database.writes <= 10 * 8
    database.writes = 0
    rows.flush()
    store.commit()
    assert database.writes == 1


def test_deleting_a_prefix_costs_its_ends_and_each_commit_frees_a_bounded_part():
    others = {b"a": NOISE, b"rox": NOISE}
    database, rows, store = stored(sample(4_000, 2_000) | {b"row long": NOISE} | others)
    rows.put({}, [b"row"])
    assert database.reads < 30
    check_balance(rows)
    for _ in range(12):
        before = len(database.blobs)
        store.commit()
        assert before - len(database.blobs) < 700
    assert content_of(rows) == others
    assert not any(b"row" in blob for blob in database.blobs.values())


CHOSEN_KEYS = {
    "rising": [b"%04d" % number for number in range(600)],
    "falling": [b"%04d" % number for number in range(600, 0, -1)],
    "each a prefix of the next": [b"x" * length for length in range(1, 600)],
    "longest": [(b"%d" % number).rjust(MAX_KEY_BYTES) for number in range(100)],
}


@pytest.mark.parametrize("kind", CHOSEN_KEYS)
def test_chosen_keys_do_not_make_the_tree_deep(kind):
    keys, (database, rows, store) = CHOSEN_KEYS[kind], stored({})
    for value, written, depth in ((NOISE[:2_000], keys, 4), (None, [key for key in keys if key not in keys[::50]], 2)):
        for key in written:
            rows.put({key: value})
        check_balance(rows)
        store.commit()
        for key in keys[::50]:
            database.reads = 0
            assert view_of(database, rows.trees).get(key) == NOISE[:2_000]
            assert database.reads <= depth
