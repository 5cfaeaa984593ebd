"""Damage to the rows and the pages of blocks.db is repaired, or else is named as damage."""

import errno
import os
from collections.abc import Container
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from bftkit.chain.protocol import events
from bftkit.chain.storage import block_rows, rebuilding
from bftkit.chain.storage.damage_check import Unreadable
from bftkit.chain.storage.files import FileStorage
from bftkit.chain.storage.sqlite import SqliteDatabase
from bftkit.chain.storage.store import LARGE_PAYLOAD_BYTES, ChainStore
from bftkit.errors import BlockDamaged, DataDamaged, StateDamaged, UnsupportedFormat
from tests.chain.parts import SignedChain, public_key
from tests.chain.protocol.sync import test_repair as repair

LAST = 24
PAGE_BYTES = 4_096
FEW_PAGES = 10
LEAF = 0x0D
"""The first byte of a page with rows."""


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_damaged_state_is_derived_from_the_last_block(is_lost):
    lone = repair.chain()
    state = lone.state
    repair.flip(lone, block_rows.STATE)
    if is_lost:
        del lone.stored_rows[block_rows.STATE]
    lone.restart()
    assert lone.state == state
    lone.grow()


def test_a_damaged_state_with_a_damaged_last_block_is_named():
    lone = repair.chain()
    repair.flip(lone, block_rows.STATE, repair.LAST)
    with pytest.raises(DataDamaged, match=r"the state and the last block in blocks\.db are damaged"):
        lone.restart()


class Stored:
    """A chain in a real database."""

    def __init__(self, directory: Path, *, has_changes: bool = False) -> None:
        self.directory = directory
        self.chain = SignedChain()
        self.failures: list[events.ReadFailed] = []
        with self.open() as store:
            for height in range(1, LAST + 1):
                powers = dict.fromkeys(self.chain.powers, height + 1) if has_changes and height % 4 else None
                final = self.chain.append(bytes(9_000 if height % 6 == 0 else 9), next_powers=powers)
                store.stage([events.Store((final,), self.chain.state)])
            store.flush()
            self.states = {height: store.with_state(height).state for height in self.chain.finals}
        [self.file] = directory.glob("*/blocks.db")
        self.content = self.file.read_bytes()

    def open(self) -> closing[ChainStore]:
        storage = FileStorage(self.directory)
        return closing(ChainStore(storage, self.chain.genesis, public_key(9), on_failure=self.failures.append))

    def flip(self, offset: int, bit: int) -> None:
        for each in self.file.parent.glob("blocks.db-*"):
            each.unlink()
        content = self.content
        self.file.write_bytes(content[:offset] + bytes([content[offset] ^ 1 << bit]) + content[offset + 1 :])

    def repair(self) -> int:
        """Rewrite what the store asks for, as a node would, and return the number of blocks."""
        count = 0
        with self.open() as store:
            for height in [*self.chain.finals] * 2:  # a write to a damaged page may displace a neighbour
                rewritten = None
                while (lost := store.examine(events.Inspect(height)).lost) and lost.result.height != rewritten:
                    rewritten = lost.result.height
                    final = self.chain.finals[lost.result.height]
                    assert final.certificate.result == lost.result
                    store.stage([events.Rewrite(final, self.states[final.block.height])])
                    store.flush()
                    count += 1
            assert [store.read(height, 1)[0] for height in self.chain.finals] == [*self.chain.finals.values()]
        return count

    def prune(self) -> int:
        """Add blocks while all earlier ones are pruned, and return the number of pages that are left."""
        chain = deepcopy(self.chain)
        with self.open() as store:
            for _ in range(LAST):
                final = chain.append(bytes(3_000))
                store.stage([events.Store((final,), chain.state), events.Prune(final.block.height, is_overdue=True)])
                store.flush()
                assert store.read(final.block.height) == (final,)
        with self.open() as store:
            assert store.state == chain.state
        return self.file.stat().st_size // PAGE_BYTES


def test_the_blocks_on_an_unreadable_page_are_repaired(tmp_path):
    stored = Stored(tmp_path)
    middle = stored.content.index(stored.chain.finals[20].block.header.consensus_hash)
    page = middle - middle % PAGE_BYTES
    assert stored.content[page] == LEAF
    stored.flip(page, 6)
    with stored.open() as store:
        with pytest.raises(BlockDamaged):
            store.read(20)
        store.stage([events.StoreChanges(((stored.chain.finals[1].block.header, stored.chain.finals[1].certificate),))])
        store.flush()  # the read has not made the database refuse writes
    assert stored.repair() > 0
    assert stored.repair() == 0


def lose_page_of_change(stored: Stored, height: int) -> None:
    final = stored.chain.finals[height]
    at = stored.content.index(block_rows.encode_row((final.block.header, final.certificate)))
    stored.flip(at - at % PAGE_BYTES, 6)


def test_a_page_with_changes_of_the_validators_is_repaired(tmp_path):
    stored = Stored(tmp_path, has_changes=True)
    with stored.open() as store:
        changes = list(store.validator_changes(0))
    lose_page_of_change(stored, 11)
    assert stored.repair() > 0
    with stored.open() as store:
        assert list(store.validator_changes(0)) == changes


def test_a_change_that_cannot_be_rewritten_stops_no_node(tmp_path, monkeypatch):
    monkeypatch.setattr(SqliteDatabase, "has_room_for_copy", lambda _: False)
    stored = Stored(tmp_path, has_changes=True)
    lose_page_of_change(stored, 11)
    with stored.open() as store:
        store.stage([events.Rewrite(stored.chain.finals[11], stored.states[11])])
        store.flush()
        assert store.examine(events.Inspect(11)).lost is not None


def overflow_pointer(stored: Stored) -> int:
    """Return the offset of the last byte of a pointer from one page of a large row to the next."""
    pages = range(2 * PAGE_BYTES, len(stored.content), PAGE_BYTES)
    return next(at for at in pages if stored.content[at] == 0 and stored.content[at + 3]) + 3


@pytest.mark.parametrize("is_repaired", [False, True])
@pytest.mark.parametrize("bit", [0, 2, 7])
def test_a_row_with_a_wrong_pointer_is_pruned(tmp_path, bit, is_repaired):
    stored = Stored(tmp_path)
    stored.flip(overflow_pointer(stored), bit)
    if is_repaired:
        assert stored.repair() > 0
    assert stored.prune() <= FEW_PAGES


@pytest.mark.parametrize("step", ["os.replace", "bftkit.chain.storage.sqlite._batches"])
def test_an_interrupted_rebuild_loses_nothing_and_leaves_no_file(tmp_path, monkeypatch, step):
    def kill(*_):
        monkeypatch.setattr(SqliteDatabase, "_remove_copy", lambda _: None)
        raise KeyboardInterrupt

    stored = Stored(tmp_path)
    stored.flip(overflow_pointer(stored), 7)
    monkeypatch.setattr(step, kill)
    with pytest.raises(KeyboardInterrupt):
        stored.repair()
    monkeypatch.undo()
    assert stored.repair() == 1
    assert [*stored.file.parent.glob("blocks.db*")] == [stored.file]


def test_without_room_for_a_rebuild_the_node_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(SqliteDatabase, "has_room_for_copy", lambda _: False)
    stored = Stored(tmp_path)
    stored.flip(overflow_pointer(stored), 7)
    with pytest.raises(BlockDamaged):
        stored.repair()
    assert stored.prune() <= FEW_PAGES


def fail_reads(monkeypatch, heights: Container[int], error: type[Exception] = Unreadable, *, once: bool = False):
    """Let the reads of some blocks fail, or only the first read of each."""
    read, failed = SqliteDatabase.blob, set()

    def blob(database: SqliteDatabase, number: int) -> bytes | None:
        if number in heights and not (once and number in failed):
            failed.add(number)
            raise error("I/O error")
        return read(database, number)

    monkeypatch.setattr(SqliteDatabase, "blob", blob)


def test_pruning_waits_for_an_io_error_to_pass_and_gives_up_no_block(tmp_path, monkeypatch):
    stored = Stored(tmp_path)
    with stored.open() as store:
        fail_reads(monkeypatch, range(1, LAST + 1))
        prune = events.Prune(3, is_overdue=True)
        store.stage([prune])
        store.flush()
        store.stage([prune])
        assert not store.needs_flush
        [failure] = stored.failures
        monkeypatch.undo()
        assert store.examine(events.Inspect(failure.error.height)).lost is None
        store.stage([prune])
        store.flush()
        assert len(store.read(3)) == LAST - 2
    with closing(SqliteDatabase(str(stored.file))) as database:
        assert database.next_number(1) == 3


def bad_sector(stored: Stored, monkeypatch, height: int) -> None:
    """Let SQLite and the system fail to read the page of a block, until the file is replaced."""
    at = stored.content.index(stored.chain.finals[height].block.header.consensus_hash)
    stored.flip(at - at % PAGE_BYTES, 6)
    os.link(stored.file, kept := stored.directory / "kept")  # so that no new file gets its inode
    read = os.pread

    def pread(descriptor: int, length: int, offset: int) -> bytes:
        if os.path.samestat(os.fstat(descriptor), kept.stat()):
            raise OSError(errno.EIO, "Input/output error")
        return read(descriptor, length, offset)

    monkeypatch.setattr(os, "pread", pread)


@pytest.mark.parametrize("has_peer", [False, True])
def test_a_bad_sector_with_pruned_and_retained_blocks_stops_no_node(tmp_path, monkeypatch, has_peer):
    stored = Stored(tmp_path)
    bad_sector(stored, monkeypatch, 15)
    with stored.open() as store:
        for first in range(2, LAST):
            store.stage([events.Prune(first, is_overdue=True)])
            store.flush()
            if has_peer and stored.failures:
                height = stored.failures[0].error.height
                store.stage([events.Rewrite(stored.chain.finals[height], stored.states[height])])
                store.flush()
                assert store.examine(events.Inspect(height)).lost is None
                assert store.read(height, 1) == (stored.chain.finals[height],)
                break
        assert stored.failures
        store.stage([events.Prune(LAST, is_overdue=True)])
        store.flush()
    with closing(SqliteDatabase(str(stored.file))) as database:
        assert database.next_number(1) == LAST


@pytest.mark.parametrize("error", [Unreadable, StateDamaged])
def test_a_rebuild_loses_no_block_to_a_read_that_fails_once(tmp_path, monkeypatch, error):
    stored = Stored(tmp_path)
    with stored.open() as store:
        fail_reads(monkeypatch, range(5, LAST), error, once=True)
        store.stage([events.Rewrite(stored.chain.finals[5], stored.states[5])])
        store.flush()
        monkeypatch.undo()
        assert len(store.read(1)) == LAST


def test_a_payload_is_not_deleted_while_its_row_cannot_be_read(tmp_path, monkeypatch):
    stored = Stored(tmp_path)
    final = stored.chain.append(bytes(LARGE_PAYLOAD_BYTES))
    with stored.open() as store:
        fail_reads(monkeypatch, [LAST + 1], StateDamaged, once=True)  # an I/O error, in a database with known damage
        store.stage([events.Store((final,), stored.chain.state)])
        store.flush()
        assert store.read(LAST + 1) == (final,)


def test_a_rebuild_does_not_take_an_outage_for_a_bad_sector(tmp_path, monkeypatch):
    stored = Stored(tmp_path)
    with stored.open() as store:
        monkeypatch.setattr(rebuilding, "MAX_UNREADABLE_ROWS", 10)
        fail_reads(monkeypatch, range(5, LAST))
        store.stage([events.Rewrite(stored.chain.finals[5], stored.states[5])])
        store.flush()
        monkeypatch.undo()
        assert len(store.read(1)) == LAST


def test_a_rebuild_does_not_take_an_outage_for_more_damage(tmp_path, monkeypatch):
    stored = Stored(tmp_path)
    at = stored.content.index(stored.chain.finals[15].block.header.consensus_hash)
    stored.flip(at - at % PAGE_BYTES, 6)
    select, replace_content = SqliteDatabase._select_once, SqliteDatabase.replace_content

    def select_no_block(database: SqliteDatabase, statement: str, number: int):
        if number > 0:
            raise StateDamaged("database disk image is malformed")  # what SQLite makes of an EIO
        return select(database, statement, number)

    def replace_during_outage(database: SqliteDatabase, blobs) -> None:
        with monkeypatch.context() as outage:
            outage.setattr(SqliteDatabase, "_select_once", select_no_block)
            outage.setattr(os, "pread", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
            replace_content(database, blobs)

    monkeypatch.setattr(SqliteDatabase, "replace_content", replace_during_outage)
    with stored.open() as store:
        store.stage([events.Prune(20, is_overdue=True)])
        store.flush()
        assert len(store.read(20)) == LAST - 19
        assert stored.failures


@pytest.mark.parametrize("flips", [8, pytest.param(300, marks=pytest.mark.slow)])
def test_a_flipped_bit_in_the_structure_of_a_page_is_repaired_or_named(tmp_path, flips):
    stored = Stored(tmp_path)
    random = Random(flips)
    outcomes = {"repaired": 0, "named": 0}
    for _ in range(flips):
        stored.flip(random.randrange(0, len(stored.content), PAGE_BYTES) + random.randrange(16), random.randrange(8))
        try:
            outcomes["repaired"] += stored.repair() > 0
            assert stored.prune() < len(stored.content) // PAGE_BYTES  # a wrong key may make a few rows unreachable
        except DataDamaged, UnsupportedFormat:
            outcomes["named"] += 1
    assert outcomes["repaired"] > outcomes["named"]
