"""Fetching only the subtrees that differ: its cost, resumption, repair, crashes and garbage."""

from itertools import count
from random import Random

import pytest

from bftkit.errors import StorageFull
from bftkit.protocol.state import fetch, staging, versions as versions_module
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.fetch import MAX_FILL, NodeMissing, Salvage
from bftkit.protocol.state.nodes import NodeStore
from bftkit.protocol.state.versions import StateVersions
from tests.protocol.state.states import change, content_of, flipped, rows_with, sample, small_nodes, stored, view_of
from tests.protocol.state.syncing import Sync

ROWS = sample(2_000)


def changed(keys, mark=0):
    return {key: bytes([mark]) * 200 for key in keys}


def numbers_of(database, trees):
    waiting, found = [ref for ref in trees if ref.size], set()
    while waiting:
        found.add((ref := waiting.pop()).number)
        waiting += NodeStore(database).read(ref).children()
    return found


def expect_no_leak(database, versions):
    versions.commit(versions.head.height, ())
    while versions.has_garbage:
        versions.commit(versions.head.height, ())
    assert database.blobs.keys() == {0} | numbers_of(database, versions.head.trees)


def staged_bytes(scratch):
    return sum(len(blob) for number, blob in scratch.blobs.items() if number >= staging.FIRST_NODE)


def test_the_cost_depends_only_on_what_differs():
    content = sample(10_000)
    (database, rows, versions), source = stored(content), rows_with(content)
    change(source, changed(list(content)[::5_000]))
    sync = Sync(source, MemoryDatabase())
    sync.install(rows, versions)
    assert len(sync.fetched) == 1 + 2 * source.nodes.read(source.trees.application).level
    assert database.reads + database.writes < 50
    assert (content_of(rows), sync.fetch.present_bytes) == (content_of(source), source.trees.size)


@pytest.mark.parametrize("seed", range(8))
def test_a_graft_keeps_earlier_versions_and_leaks_nothing(seed):
    random, scratch, contents = Random(seed), MemoryDatabase(), {0: {}}
    with small_nodes():
        (database, rows, versions), source = stored({}), rows_with({})
        for position in range(1, 40):
            keys = [b"%03d" % random.randrange(300) for _ in range(random.choice([0, 1, 3, 90]))]
            changes = {key: random.choice([None, b"a", b"b" * 40]) for key in keys}
            cleared = random.sample([b"0", b"1", b"2"], random.choice([0, 0, 0, 1, 2, 3]))
            source.put(changes, cleared)
            sync = Sync(source, scratch, position)
            if sync.run(versions, random.choice([3, 10**6])):
                versions = sync.install(rows, versions)
                assert rows.trees.roots == source.trees.roots
            else:
                rows.put(changes, cleared)
                rows.flush()
                versions.commit(position, random.sample(range(position), (position + 1) // 2), position)
            contents[position] = content_of(rows)
            for version in versions.kept:
                assert content_of(view_of(database, version.trees)) == contents[version.position]
            if random.random() < 0.1:
                versions.return_to(random.choice(versions.kept))
        expect_no_leak(database, versions)


def test_a_version_from_a_discarded_log_is_released():
    _, rows, versions = stored({})
    change(rows, {b"row": b"false"})
    versions.commit(1, [0], 2)
    versions = Sync(rows_with({b"row": b"true"}), MemoryDatabase(), 1).install(rows, versions)
    assert [version.position for version in versions.kept] == [0, 1]


@pytest.mark.parametrize("batch", [20, staging.INDEX_BATCH])
def test_the_transfer_converges_in_bounded_space_although_no_snapshot_lasts_long_enough(monkeypatch, batch):
    monkeypatch.setattr(staging, "INDEX_BATCH", batch)
    (_, rows, versions), source, scratch, fetched = stored({}), rows_with(ROWS), MemoryDatabase(), []
    share = len(list(source.stream())) // 3
    for mark in range(40):
        change(source, changed(list(ROWS)[:450], mark))
        is_complete = (sync := Sync(source, scratch)).run(versions, share)
        fetched += sync.fetched
        assert staged_bytes(scratch) < 1.5 * source.trees.size
        if is_complete:
            break
    assert is_complete
    assert len(set(fetched)) == len(fetched) > 6 * share, "pruning was needed, and lost nothing useful"
    sync.install(rows, versions)
    assert content_of(rows) == content_of(source)


def test_snapshots_that_are_withdrawn_after_their_root_cannot_fill_the_disk():
    with small_nodes():
        source, scratch = rows_with(sample(20, 50)), MemoryDatabase()
        for mark in range(200):
            change(source, {b"row": bytes([mark])})
            Sync(source, scratch).run(None, 1)
            assert staged_bytes(scratch) < (MAX_FILL + 1) * source.trees.size


def test_a_repair_fetches_only_the_damaged_nodes():
    (damaged, _, _), (_, rows, versions) = stored(ROWS), stored({})
    first, *_, last = (number for number, blob in damaged.blobs.items() if number > 0 and not blob[0])
    lost = [damaged.blobs.pop(first), damaged.blobs[last]]
    damaged.blobs[last] = flipped(lost[1], len(lost[1]) - 1)
    sync = Sync(rows_with(ROWS), MemoryDatabase(), salvage=Salvage(damaged))
    sync.install(rows, versions)
    assert (sync.fetched, content_of(rows)) == (lost, ROWS)


@pytest.mark.parametrize("loss", ["a staged node rots", "the head moves on"])
def test_a_node_that_is_lost_after_the_search_is_fetched_by_the_next_attempt(loss):
    (database, rows, versions), source, scratch = stored(ROWS), rows_with(ROWS), MemoryDatabase()
    change(source, changed(list(ROWS)[:1_000]))
    (sync := Sync(source, scratch)).run(versions)
    if loss == "the head moves on":
        change(rows, changed([max(ROWS)]))
        versions.commit(0, ())
    else:
        scratch.blobs[max(scratch.blobs)] = flipped(scratch.blobs[max(scratch.blobs)], 20)
    with pytest.raises(NodeMissing):
        sync.install(rows, versions)
    versions = (again := Sync(source, scratch)).install(rows, versions)
    assert len(again.fetched) <= 2
    assert content_of(rows) == content_of(source)
    expect_no_leak(database, versions)


def fail_after(database, commits):
    commit, calls = type(database).commit, count()

    def failing(*arguments):
        database.is_full = next(calls) == commits
        commit(database, *arguments)

    database.commit = failing


@pytest.mark.parametrize("restarts", [False, True])
def test_an_installation_that_ends_at_any_commit_leaves_the_old_state_and_no_blob(restarts):
    content = sample(150)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fetch, "LOADED_BYTES", 10_000)
        patch.setattr(versions_module, "MIN_GC_NODES", 4)
        for commits in count():
            database, rows, versions = stored(content)
            (sync := Sync(rows_with(changed(content)), MemoryDatabase())).run(versions)
            fail_after(database, commits)
            try:
                sync.fetch.graft(versions, 1)
            except StorageFull:
                assert not versions.is_prepared(sync.checkpoint)
            is_last = versions.is_prepared(sync.checkpoint)
            fail_after(database, None)
            if restarts:
                versions = StateVersions.open(rows, database, Sync(rows, MemoryDatabase(), 0).checkpoint)
            expect_no_leak(database, versions)
            assert content_of(view_of(database, versions.head.trees)) == content
            if is_last:
                break
    assert commits > 6
