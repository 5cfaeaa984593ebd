"""A node serves earlier states from its database, and shows a restored state only once it is certified."""

import io
import tracemalloc
from contextlib import suppress
from hashlib import sha256
from io import BytesIO
from itertools import count
from random import Random

import pytest

from bftkit import ConfigurationError, NotReady, StorageError, Table, command, query
from bftkit.apps.replicated import Change, encode_call
from bftkit.apps.replicated.node.events import FIRST_BLOB
from bftkit.apps.replicated.node.state import DATABASE_FILE, Restoring
from bftkit.apps.replicated.state import stream
from bftkit.apps.replicated.state.nodes import SLOT, Node, NodeStore, encode_node
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.store import StateStore, stored_label
from bftkit.apps.replicated.state.stream import Trees, root_slots
from bftkit.chain import MemoryDatabase
from bftkit.chain.protocol.events import Shelve
from bftkit.chain.storage.snapshot_files import Exported, Shelf
from bftkit.errors import BlockPruned, StateDamaged
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from tests.apps.replicated.node.blocks import Blocks
from tests.apps.replicated.node.parts import KEYS, Diary
from tests.apps.replicated.node.test_governance import Second, adopt, confirm
from tests.apps.replicated.state.states import reachable, rows_with, stored

INTERVAL_MS = 600_000


class Archive(Diary):
    files: Table[bytes, bytes]

    @command
    def fill(self, first: int, count: int) -> None:
        for number in range(first, first + count):
            key = sha256(b"%d" % number).digest()[:16]
            self.files[key] = (key * 32)[:500]

    @command
    def burn(self) -> None:
        self.files.clear()

    @query
    def size(self) -> int:
        return len(self.files)


def height_of(chain) -> int:
    return chain.state.committed.position.height


def next_snapshot(chain) -> tuple[int, bytes]:
    """Run a block that ends with a snapshot, and return its height and the state's stream."""
    chain.now_ms += INTERVAL_MS
    chain.run()
    return height_of(chain), b"".join(chain.state._rows.stream())


def exported(chain, highest):
    found = chain.application.export(highest)
    return found and (found[0], found[1].read())


def archive(rows=300, **options):
    chain = Blocks(Archive, **options)
    chain.call(Archive.fill, 0, rows)
    return chain


def test_a_snapshot_keeps_its_bytes_through_later_blocks_and_a_restart():
    chain = archive(3_000)
    first = next_snapshot(chain)
    chain.call(Archive.fill, 3_000, 100)
    second = next_snapshot(chain)
    chain.call(Archive.fill, 4_000, 100)
    chain.call(Archive.burn)
    chain = chain.restarted(Archive)
    while chain.state.has_garbage:
        chain.state.collect()
    assert [exported(chain, each) for each in (first[0] - 1, second[0] - 1, second[0] + 1)] == [None, first, second]


def test_a_file_gives_any_range_and_its_chunks_end_before_the_inner_nodes():
    chain, random = archive(6_000), Random(1)
    height, data = next_snapshot(chain)
    _, file, ends = chain.application.export(height)
    for offset, length in [(0, 1), (len(data), 9), *((random.randrange(len(data)), 9_000) for _ in range(50))]:
        assert (file.seek(offset), file.read(length)) == (offset, data[offset : offset + length])
    offset, inner = 2 * SLOT.size, []
    for node in list(chain.state._rows.stream())[1:]:
        inner += [offset] * (node[0] > 0 or offset == 2 * SLOT.size)
        offset += len(node)
    assert list(ends) == inner
    assert max(data[each] for each in inner) > 1


def test_making_and_opening_a_snapshot_touch_only_the_catalogue_and_the_roots():
    chain = archive(3_000)
    database, touched = chain.state._database, []
    blob, commit = database.blob, database.commit
    database.blob = lambda number: touched.append(number) or blob(number)
    database.commit = lambda blobs, removed=(): touched.extend(blobs) or commit(blobs, removed)
    chain.now_ms += INTERVAL_MS
    chain.run()
    chain.run()
    assert chain.application.export(height_of(chain) - 1)[0] == height_of(chain) - 1
    assert set(touched) <= {0, *(root.number for root in chain.state.committed.trees)}


def test_the_database_keeps_only_the_nodes_of_two_snapshots_and_the_state():
    database, random, rows = MemoryDatabase(), Random(2), rows_with({b"%d" % each: bytes(200) for each in range(3_000)})
    store, kept = StateStore.create(rows, database), []
    for height in range(60):
        rows.put({b"%d" % random.randrange(3_000): random.randbytes(200) for _ in range(200)}, [b"2"] * (height == 30))
        store.commit(snapshot=None if height % 7 else height)
        kept += [] if height % 7 else [reachable(database)]
        while store.has_garbage:
            store.collect()
        nodes = {number for number in database.blobs if number < 1 << 59}
        assert nodes == reachable(database).union(*kept[-2:])
        assert len(database.blobs) - len(nodes) <= 14


@pytest.mark.slow
@pytest.mark.parametrize(("size", "depth"), [(1_000, 3), (200_000, 5)])
def test_a_write_reads_and_writes_one_path_of_the_tree_although_a_snapshot_keeps_the_old_one(size, depth):
    keys = [sha256(b"%d" % number).hexdigest().encode() for number in range(size)]
    database, rows, store = stored(dict.fromkeys(keys, bytes(500)))
    store.commit(snapshot=1)
    for key in keys[:100]:
        database.reads = database.writes = 0
        rows.put({key: b"x" * 500})
        store.commit()
        assert database.reads < depth
        assert database.writes <= depth + 2  # the catalogue, and an entry of the queue


def test_a_released_snapshot_is_neither_offered_nor_served():
    chain, shelf = archive(), Shelf(4_096)
    shelved = Shelve(*chain.application.export(next_snapshot(chain)[0]))
    shelf.add(shelved)
    assert len(shelf.snapshots()) == 1
    for first in (1_000, 2_000):
        chain.call(Archive.fill, first, 100)
        next_snapshot(chain)
    assert shelf.snapshots() == []
    with pytest.raises(ValueError, match="has been closed"):
        Exported(shelved, 4_096).summary()


def test_a_node_that_is_about_to_download_exports_its_last_state_even_before_opening_it():
    chain = archive()
    expected = height_of(chain), b"".join(chain.state._rows.stream())
    assert exported(chain, expected[0]) == expected
    assert exported(chain.restarted(Archive, is_open=False), expected[0]) == expected


def test_a_restored_node_has_the_same_hashes_results_and_snapshots():
    chain, other = archive(), Blocks(Archive, is_open=False)
    chain.now_ms += INTERVAL_MS
    executed = chain.run(data := chain.signed())
    height, snapshot = exported(chain, executed.height)
    assert other.application.restore(height, io.BytesIO(snapshot)).app_hash == executed.app_hash
    assert other.apply(block := chain.block(chain.signed())) == chain.apply(block)
    assert other.outcomes(data) == chain.outcomes(data)
    chain.run()
    other.apply(chain.made[-1])
    assert exported(other, height + 1) == exported(chain, height + 1) == (height, snapshot)
    assert other.restarted(Archive).entries == ["a", "a"]


def test_no_reader_sees_a_restored_state_until_the_validator_continues_from_it():
    forged, chain, victim = Blocks(), Blocks(), Blocks()
    forged.run(data := forged.signed())
    chain.run()
    victim.application.execute(victim.block(victim.signed()))
    before = victim.state.committed
    victim.application.restore(2, io.BytesIO(exported(forged, 2)[1]))
    for read in (lambda: victim.entries, lambda: victim.outcomes(data), lambda: victim.state.events(2)):
        with pytest.raises(Restoring):
            read()
    assert (victim.state.committed, exported(victim, 2)) == (before, None)
    victim.application.restore(2, io.BytesIO(exported(chain, 2)[1]))
    assert victim.apply(block := chain.block()) == chain.apply(block)
    assert (victim.entries, victim.outcomes(data)) == ([], [None])


def test_a_changed_snapshot_is_refused_or_has_another_hash():
    chain, other, random = archive(40), Blocks(Archive), Random(3)
    height, data = next_snapshot(chain)
    flips = [*range(100), *(random.randrange(len(data)) for _ in range(100))]
    wrong = [
        b"",
        data[:-1],
        data + b"\0",
        bytes(80),
        *(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in flips),
    ]
    for each in wrong:
        with suppress(StateDamaged):
            assert other.application.restore(height, io.BytesIO(each)).app_hash != chain.state.committed.app_hash
    other.application.restore(height, io.BytesIO(next_snapshot(archive())[1]))
    other.application.restore(height, io.BytesIO(data))
    assert other.apply(block := chain.block()) == chain.apply(block)
    other.state._database.write()
    assert set((stored := other.state._database._database).blobs) == reachable(stored)


def tower(levels: int, key_bytes: int, width: int) -> bytes:
    """Return the stream of a tree whose root has `width` equal chains of single children."""
    nodes, parts = NodeStore(MemoryDatabase()), []
    ref = nodes.add(node := Node(0, [b""], bytearray(32), [b""]))
    for level in range(1, levels + 1):
        parts.insert(0, b"".join(encode_node(node)))
        size = width if level == levels else 1
        ref = nodes.add(
            node := Node(level, [bytes(key_bytes)] * size, bytearray(SLOT.pack(*ref[:2]) * size), [0] * size)
        )
    return root_slots(Trees(ref)) + b"".join(encode_node(node)) + b"".join(parts) * width


def test_a_tree_of_large_inner_nodes_is_loaded_in_bounded_memory():
    file, database = io.BytesIO(tower(20, 16_000, 32)), MemoryDatabase()
    database.commit = lambda blobs, removed=(): None
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "LOADED_BYTES", 1 << 18)
        tracemalloc.start()
        try:
            stream.load(database, iter(lambda: file.read(1 << 16), b""))
            assert tracemalloc.get_traced_memory()[1] < file.tell() // 2
        finally:
            tracemalloc.stop()


def test_a_tree_that_is_too_deep_is_refused():
    with pytest.raises(StateDamaged, match="too deep"):
        stream.load(MemoryDatabase(), [tower(21, 1, 1)])


def test_a_crash_at_any_step_of_a_restore_leaves_a_whole_state_or_none():
    source, disk = archive(600), SimulatedDisk(Random(4))
    source.call(Diary.write, "new")
    height, data = next_snapshot(source)
    old = archive(3_000, disk=disk)
    old.state._database.sync()
    states, found = {b"".join(old.state._rows.stream()): "old", data: "new"}, set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stream, "LOADED_BYTES", 1 << 17)
        for step in count(1):
            chain, has_returned = Blocks(Archive, disk=(copy := disk.copy(Random(step)))), False
            copy.crash_after(step)
            with suppress(SimulatedCrash):
                has_returned = bool(chain.application.restore(height, io.BytesIO(data)))
            copy.end_faults()
            copy.crash(CrashMode.NOTHING if has_returned else CrashMode.KILL)
            if stored_label(database := copy.open_database(DATABASE_FILE)):
                try:
                    StateStore(rows := Rows(), database)
                    found.add(states[b"".join(rows.stream())])
                except StateDamaged:
                    pytest.fail(f"step {step} has left a part of a state")
            if has_returned:
                assert height_of(Blocks(Archive, disk=copy)) == height
                break
            again = Blocks(Archive, disk=copy, is_open=False).application
            assert again.restore(height, io.BytesIO(data)).app_hash == source.state.committed.app_hash
    assert step > 6
    assert "new" in found


class OnlySecond(Second, name="Diary", version=2):
    pass


def test_a_node_needs_only_the_version_of_the_snapshot_and_waits_for_it_without_losing_the_state():
    chain = Blocks().restarted(Second)
    adopt(chain, Change(version=2))
    confirm(chain, *KEYS)
    height, data = next_snapshot(chain)
    new, old, block = Blocks(OnlySecond, is_open=False), Blocks(), chain.block(chain.signed())
    for each in (new, old):
        assert each.application.restore(height, io.BytesIO(data)).app_hash == chain.state.committed.app_hash
    with pytest.raises(ConfigurationError, match="the state has version 2"):
        old.apply(block)
    assert old.restarted(Second).apply(block) == new.apply(block) == chain.apply(block)
    assert new.entries == ["a", "0 entries"]


def test_no_block_is_pruned_that_a_snapshot_or_a_power_failure_needs():
    disk = SimulatedDisk(Random(5))
    chain = Blocks(disk=disk, keep_blocks=1)
    assert [chain.run().retain_height for _ in range(3)] == [0, 0, 0]
    first, _ = next_snapshot(chain)
    assert [chain.run().retain_height for _ in range(3)] == [1, 1, 1]
    next_snapshot(chain)
    assert chain.run().retain_height == first
    disk.crash(CrashMode.NOTHING)
    assert height_of(Blocks(disk=disk)) >= first


def test_events_are_pruned_with_their_blocks_and_only_their_readers_notice():
    chain = Blocks(keep_blocks=6)
    chain.call(Diary.announce, "old")
    for _ in range(4):
        next_snapshot(chain)
    chain.call(Diary.announce, "new")
    assert (chain.executed.retain_height, [each.height for each in chain.state.events(0)]) == (2, [2, 7])
    for _ in range(4):
        chain.run()
    assert [each.height for each in chain.state.events(2)] == [7]
    assert chain.state._database.blob(FIRST_BLOB + 2) is None
    with pytest.raises(BlockPruned):
        chain.restarted().state.events(1)


def test_a_restored_node_has_no_events_up_to_its_snapshot():
    chain, other = Blocks(), Blocks()
    other.apply(block := chain.block(chain.signed(chain.new_call(encode_call(Diary.announce, "a")))))
    chain.apply(block)
    chain.call(Diary.announce, "skipped")
    height, data = next_snapshot(chain)
    other.application.restore(height, io.BytesIO(data))
    other.apply(chain.block())
    assert other.state.events(height) == []
    with pytest.raises(BlockPruned):
        other.state.events(2)


def test_the_fields_of_the_instance_cannot_be_read_during_a_restore():
    diary = Diary()
    chain = Blocks(lambda: diary)
    with pytest.raises(StorageError):
        chain.state.restore(chain.disk, 5, BytesIO(b"malformed"))
    with pytest.raises(NotReady, match="until it has restored"):
        len(diary.entries)
