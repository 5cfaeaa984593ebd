"""The committed state stays readable, and what it no longer uses leaves nothing behind."""

from contextlib import ExitStack
from unittest.mock import patch

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from bftkit.apps.replicated.state.nodes import PIECE_BYTES
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.store import StateStore, stored_label
from bftkit.chain import MemoryDatabase
from bftkit.errors import StateDamaged, StorageFull
from tests.apps.replicated.state.states import (
    change,
    collect_garbage,
    content_of,
    flipped,
    reachable,
    rows_with,
    sample,
    small_nodes,
    stored,
)

KEYS = [b"%02d" % number for number in range(24)]
CHANGES = st.dictionaries(st.sampled_from(KEYS), st.sampled_from([None, 10, 2_000, 4_000, PIECE_BYTES + 1]))


class History(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.patches = ExitStack()
        self.patches.enter_context(small_nodes())
        # So that unused subtrees wait for several commits.
        self.patches.enter_context(patch("bftkit.apps.replicated.state.store.MIN_GC_NODES", 1))
        self.database, self.rows, self.store = stored({})
        self.present, self.committed, self.height = {}, {}, 0

    @rule(sizes=CHANGES | st.just(dict.fromkeys(KEYS)) | st.just(dict.fromkeys(KEYS, 150)))
    def write(self, sizes):
        changes = {key: size and bytes([self.height % 3]) * size for key, size in sizes.items()}
        change(self.rows, changes)
        self.present = {key: value for key, value in (self.present | changes).items() if value is not None}

    @rule(sizes=CHANGES | st.just(dict.fromkeys(KEYS, 150)))
    def commit(self, sizes):
        self.write(sizes)
        self.height += 1
        self.store.commit(b"x" * self.height)
        self.committed = self.present

    @rule(prefix=st.sampled_from([b"0", b"1"]))
    def clear(self, prefix):
        self.rows.put({}, [prefix])
        self.present = {key: value for key, value in self.present.items() if not key.startswith(prefix)}

    @rule()
    def commit_to_a_full_disk(self):
        self.database.is_full = True
        with pytest.raises(StorageFull):
            self.store.commit()
        self.database.is_full = False

    @rule()
    def collect(self):
        self.store.collect()

    @rule()
    def reopen(self):
        self.rows, self.present = Rows(), self.committed
        self.store = StateStore(self.rows, self.database)

    @invariant()
    def the_present_and_the_committed_state_are_readable(self):
        StateStore(committed := Rows(), self.database)
        assert (content_of(self.rows), content_of(committed)) == (self.present, self.committed)
        assert stored_label(self.database) == b"x" * self.height

    def teardown(self):
        try:
            collect_garbage(self.database, self.store)
            assert set(self.database.blobs) == reachable(self.database)
        finally:
            self.patches.close()


TestHistory = pytest.mark.full(History.TestCase)
TestHistory.settings = settings(stateful_step_count=25, max_examples=settings().max_examples // 3)


@small_nodes()
@pytest.mark.parametrize("snapshot", [None, 1])
def test_the_cache_keeps_no_node_that_a_commit_has_replaced(snapshot):
    database, rows, store = stored(sample(200, 100))
    store.commit(snapshot=snapshot)
    for changes, cleared in [({b"row 00000": b"new"}, []), ({}, [b"row 0001"])]:
        rows.put(changes, cleared)
        executed = rows.flush()
        rows.show(store.trees)
        content_of(rows)  # as a query does between `execute` and `commit`
        rows.show(executed)
        store.commit()
        assert rows.nodes._cache and set(rows.nodes._cache) <= reachable(database)


@small_nodes()
def test_a_commit_deletes_a_bounded_part_of_the_subtrees_that_several_commits_have_left(monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.state.store.MIN_GC_NODES", 1)
    database, rows, store = stored(sample(400, 100))
    for hundred in range(4):
        rows.put({}, [b"row 000%d" % hundred])
        before = len(database.blobs)
        store.commit()
        assert before - len(database.blobs) < 40
    assert -2 in database.blobs
    collect_garbage(database, StateStore(Rows(), database))
    assert list(database.blobs) == [0]


def test_a_new_state_replaces_all_blobs_of_an_earlier_one():
    database, _, _ = stored(sample(300))
    StateStore.create(rows := rows_with({b"a": b"1"}), database)
    assert (content_of(rows), set(database.blobs)) == ({b"a": b"1"}, reachable(database))


def test_a_damaged_or_missing_catalogue_is_found():
    database, _, _ = stored(sample(3))
    intact = database.blobs[0]
    for blob in (b"", intact[:-1], *(flipped(intact, place) for place in range(len(intact)))):
        database.blobs[0] = blob
        with pytest.raises(StateDamaged):
            StateStore(Rows(), database)
    assert stored_label(MemoryDatabase()) == b""
