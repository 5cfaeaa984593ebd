"""Kept versions stay readable, released ones leave nothing behind, and the scan finds damage."""

from contextlib import ExitStack
from unittest.mock import patch

import pytest
from hypothesis import settings, strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from bftkit.errors import StateDamaged, StorageFull
from bftkit.protocol.state.nodes import PIECE_BYTES
from bftkit.protocol.state.rows import Rows
from bftkit.protocol.state.versions import StateVersions, stored_versions
from tests.protocol.state.states import (
    CountingDatabase,
    change,
    content_of,
    flipped,
    move_into,
    sample,
    small_nodes,
    stored,
    view_of,
)
from tests.protocol.state.syncing import Sync

KEYS = [b"%02d" % number for number in range(24)]
CHANGES = st.dictionaries(st.sampled_from(KEYS), st.sampled_from([None, 10, 2_000, 4_000, PIECE_BYTES + 1]))


class WatchedDatabase(CountingDatabase):
    """A view of other blobs that notes which of them are read."""

    def __init__(self, blobs):
        super().__init__()
        self.blobs, self.seen = blobs, set()

    def blob(self, number):
        self.seen.add(number)
        return super().blob(number)


def reachable(database, versions):
    view = WatchedDatabase(database.blobs)
    for version in (*versions.kept, versions.head):
        list(view_of(view, version.trees).stream())
    return view.seen


def collect_garbage(versions, needed):
    for _ in range(1_000):
        versions.commit(versions.head.height, needed)
        if not versions.has_garbage:
            return
    pytest.fail("the garbage does not end")


class History(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.patches = ExitStack()
        self.patches.enter_context(small_nodes())
        # So that released lists wait for several commits.
        self.patches.enter_context(patch("bftkit.protocol.state.versions.MIN_GC_NODES", 1))
        self.database, self.rows, self.versions = stored({})
        self.present, self.committed, self.kept = {}, {}, {0: {}}
        self.height = 0

    @rule(sizes=CHANGES | st.just(dict.fromkeys(KEYS)))
    def write(self, sizes):
        changes = {key: size and bytes([self.height % 3]) * size for key, size in sizes.items()}
        change(self.rows, changes)
        self.present = {key: value for key, value in (self.present | changes).items() if value is not None}

    @rule(sizes=CHANGES | st.just(dict.fromkeys(KEYS)), is_kept=st.booleans(), released=st.sets(st.integers(0, 5)))
    def commit(self, sizes, is_kept, released):
        self.write(sizes)
        self.height += 1
        self.kept = dict(item for place, item in enumerate(self.kept.items()) if place not in released)
        self.versions.commit(self.height, list(self.kept), self.height if is_kept else None)
        self.committed = self.present
        self.kept |= {self.height: self.present} if is_kept else {}

    @rule(prefix=st.sampled_from([b"0", b"1"]))
    def clear(self, prefix):
        self.rows.put({}, [prefix])
        self.present = {key: value for key, value in self.present.items() if not key.startswith(prefix)}

    @rule(sizes=CHANGES | st.just(dict.fromkeys(KEYS, 150)))
    def checkpoint(self, sizes):
        self.commit(sizes, True, ())

    @rule()
    def commit_to_a_full_disk(self):
        self.database.is_full = True
        with pytest.raises(StorageFull):
            self.versions.commit(self.height + 1, (), self.height + 1)
        self.database.is_full = False

    @rule()
    def reopen(self):
        self.database.close()
        self.rows, self.present = Rows(), self.committed
        self.versions = StateVersions.open(self.rows, self.database)

    @precondition(lambda self: self.kept)
    @rule(place=st.integers(0, 5))
    def return_to(self, place):
        self.reopen()
        position = list(self.kept)[-1 - place % len(self.kept)]
        self.versions.return_to(self.versions.at(position))
        self.kept = {at: content for at, content in self.kept.items() if at <= position}
        self.present = self.committed = self.kept[position]
        assert self.versions.head.height == position

    @precondition(lambda self: self.kept)
    @rule(sizes=CHANGES, place=st.integers(0, 5), is_finished=st.booleans())
    def fetch(self, sizes, place, is_finished):
        """Graft a state that descends from any kept version, and perhaps crash before its snapshot is written."""
        self.commit({}, False, ())
        self.height += 1
        source = view_of(self.database, self.versions.kept[place % len(self.kept)].trees)
        move_into(CountingDatabase(), source)
        change(source, {key: size and bytes(size) for key, size in sizes.items()})
        self.versions = Sync(source, CountingDatabase(), self.height).install(self.rows, self.versions)
        if is_finished:
            self.present = self.kept[self.height] = content_of(source)
        else:
            self.reopen()
        self.commit({}, False, ())

    @invariant()
    def every_version_is_readable(self):
        assert content_of(self.rows) == self.present
        assert [version.position for version in stored_versions(self.database)] == [*self.kept, -1]
        for version in (*self.versions.kept, self.versions.head):
            content, view = self.kept.get(version.position, self.committed), view_of(self.database, version.trees)
            assert list(map(view.get, KEYS)) == list(map(content.get, KEYS))

    def teardown(self):
        try:
            self.reopen()
            for needed in (list(self.kept), ()):
                collect_garbage(self.versions, needed)
                assert reachable(self.database, self.versions) <= set(self.database.blobs)
            assert set(self.database.blobs) == {0, *reachable(self.database, self.versions)}
        finally:
            self.patches.close()


TestHistory = pytest.mark.full(History.TestCase)
TestHistory.settings = settings(stateful_step_count=25, max_examples=settings().max_examples // 3)


def test_a_commit_after_a_full_disk_has_all_keys():
    database, rows, versions = stored({b"old": b"1"})
    change(rows, {b"old": None, b"new": b"2"})
    database.is_full = True
    with pytest.raises(StorageFull):
        versions.commit(1, ())
    database.is_full = False
    versions.commit(1, ())
    database.close()
    StateVersions.open(rows, database)
    assert content_of(rows) == {b"new": b"2"}


def test_a_return_to_a_version_brings_back_its_keys():
    _, rows, versions = stored({b"old": b"1"})
    change(rows, {b"old": None, b"new": b"2"})
    versions.commit(1, [0], 1)
    versions.return_to(versions.at(0))
    assert content_of(rows) == {b"old": b"1"}


def test_a_return_to_a_version_without_new_nodes_leaks_nothing():
    database, rows, versions = stored(sample(100))
    change(rows, dict.fromkeys(sample(100)))
    versions.commit(1, [0], 1)
    collect_garbage(versions, [1])
    versions.return_to(versions.at(1))
    collect_garbage(versions, ())
    assert list(database.blobs) == [0]


def test_a_released_version_frees_its_nodes_while_older_and_newer_ones_are_kept():
    database, rows, versions = stored(sample(200))
    sizes = []
    for height in range(1, 30):
        change(rows, {key: bytes([height]) * 200 for key in sample(200)})
        versions.commit(height, [0, height - 1], height)
        sizes.append(sum(map(len, database.blobs.values())))
    assert sizes[-1] < 1.1 * sizes[3]


@pytest.mark.full
def test_a_commit_deletes_a_bounded_part_of_a_large_version():
    content = sample(2_000, 4_000)
    database, rows, versions = stored(content)
    for part in range(20):
        change(rows, dict.fromkeys(list(content)[part::20]))
        versions.commit(part + 1, [0])
    before = len(database.blobs)
    versions.commit(21, ())
    assert before / 2 < len(database.blobs) < before
    collect_garbage(versions, ())
    assert list(database.blobs) == [0]


def test_expected_versions_last_until_their_height_is_committed_again():
    database, rows, versions = stored({})
    for height in (1, 2):
        change(rows, {b"a": b"%d" % height})
        versions.commit(height, [0, 1], height)
    later = versions.kept[1:]
    versions.return_to(versions.at(0), later)
    versions = StateVersions.open(Rows(), database)
    assert versions.expected == later
    versions.commit(1, [0])
    assert versions.expected == later[1:]


def test_a_damaged_or_missing_catalogue_is_found():
    database, _, _ = stored(sample(3))
    intact = database.blobs[0]
    for blob in (b"", intact[:-1], *(flipped(intact, place) for place in range(len(intact)))):
        database.blobs[0] = blob
        with pytest.raises(StateDamaged):
            StateVersions.open(Rows(), database)


def scan_all(versions):
    assert any(versions.scan(5_000) for _ in range(1_000))


def test_a_pass_of_the_scan_reads_every_node_in_bounded_steps():
    database, rows, _ = stored(sample(2_000, has_pieces=True))
    view = WatchedDatabase(database.blobs)
    versions = StateVersions.open(rows, view)
    for _ in range(2):
        view.seen, is_complete = {0}, False
        while not is_complete:
            view.reads = 0
            is_complete = versions.scan(5_000)
            assert view.reads < 30
        assert view.seen == set(database.blobs)


@pytest.mark.parametrize("damage", ["flipped", "missing", "old", "cut"])
def test_the_scan_finds_damage_to_each_node_even_if_it_is_cached(damage):
    content = sample(150, has_pieces=True)
    database, rows, versions = stored(content)
    old = list(database.blobs.values())
    change(rows, {key: value[::-1] for key, value in content.items()})
    collect_garbage(versions, ())
    content_of(rows)
    for number in sorted(reachable(database, versions)):
        blob = database.blobs.pop(number)
        if damage == "old":
            database.blobs[number] = next(each for each in old if len(each) == len(blob) and each != blob)
        elif damage != "missing":
            database.blobs[number] = blob[:-1] if damage == "cut" else flipped(blob, len(blob) // 2)
        with pytest.raises(StateDamaged):
            scan_all(versions)
        database.blobs[number] = blob
        scan_all(versions)


def test_a_moved_scan_begins_at_the_place_of_the_root():
    database, rows, _ = stored(sample(2_000))
    seen = []
    for is_moved in (False, True):
        view = WatchedDatabase(database.blobs)
        versions = StateVersions.open(rows, view)
        if is_moved:
            versions.move_scan()
        versions.scan(1)
        seen.append(view.seen)
    assert seen[0] != seen[1]
