"""A node returns the space of deleted rows, and starts from another node's blocks and state."""

import shutil

import pytest

from bftkit import Replicated, SigningKey, StorageError, Table, command
from bftkit.apps.replicated import Governance
from bftkit.apps.replicated.node.state import stored_height
from tests.apps.replicated.node.parts import Diary, Group, call, until

pytestmark = [pytest.mark.anyio, pytest.mark.full]


class Archive(Replicated):
    pages: Table[int, bytes]

    @command
    def fill(self, first: int) -> None:
        for number in range(first, first + 300):
            self.pages[number] = bytes(3_000)

    @command
    def delete(self, first: int) -> None:
        for number in range(first, first + 300):
            del self.pages[number]

    @command
    def clear(self) -> None:
        self.pages.clear()


@pytest.mark.parametrize("is_cleared", [False, True], ids=["deleted", "cleared"])
async def test_the_database_shrinks_on_an_idle_chain_after_rows_are_deleted(tmp_path, monkeypatch, is_cleared):
    def used() -> int:
        return sum(path.stat().st_size for path in tmp_path.glob("state.db*"))

    monkeypatch.setattr("bftkit.apps.replicated.state.store.MIN_GC_NODES", 64)
    group, firsts = Group(1), range(0, 1_500, 300)
    group.disks[0] = tmp_path
    async with group.node(application=Archive()) as node:
        for first in firsts:
            await call(node, Archive.fill, first)
        assert used() > 4_500_000
        for step in [(Archive.clear,)] if is_cleared else [(Archive.delete, first) for first in firsts]:
            await call(node, *step)
        await until(lambda: used() < 1_500_000)


def height_on_disk(node) -> int:
    return stored_height(node._state._database._database)


async def test_a_killed_node_executes_the_blocks_again_that_it_had_not_written(tmp_path, monkeypatch):
    monkeypatch.setattr("bftkit.apps.replicated.node.node.WRITE_DELAY_S", 1e6)
    group = Group(1)
    group.disks[0] = tmp_path
    async with group.node() as node:
        for text in "abc":
            await call(node, Diary.write, text)
        assert height_on_disk(node) <= node.validator.status().height - 2
        node._state._database._held = {}  # what a kill does
    async with group.node() as node:
        assert await call(node, Diary.write, "d") == 4


async def test_an_idle_node_writes_its_last_block():
    async with Group(1).node() as node:
        for text in "abc":
            await call(node, Diary.write, text)
        await until(lambda: height_on_disk(node) == node.validator.status().height)


async def test_a_block_for_the_audit_log_is_written_at_once():
    async with Group(1).node() as node:
        await call(node, Diary.write, "a")
        await call(node, Governance.change_keys, [SigningKey.generate().public_key], [])
        assert height_on_disk(node) == node.validator.status().height


async def test_a_node_starts_from_a_copy_of_another_without_its_log(tmp_path):
    group = Group(4)
    group.disks = [tmp_path / str(index) for index in range(4)]
    async with group.node(0) as node, group.node(1), group.node(2):
        await call(node, Diary.write, "before")
    shutil.copytree(group.disks[0], group.disks[3])
    with pytest.raises(StorageError, match="is another node's directory"):
        async with group.node(3):
            pass
    shutil.rmtree(next(group.disks[3].glob("*/log")))
    async with group.node(3) as node, group.node(0), group.node(1):
        assert await call(node, Diary.write, "after") == 2
