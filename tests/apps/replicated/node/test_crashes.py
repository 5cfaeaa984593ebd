"""After a crash at any write to the state's database, the blocks that the node has kept lead to the same state."""

from random import Random

import pytest

from bftkit import Table, command
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.execution.lanes import PERIOD_MS
from bftkit.apps.replicated.node.state import DATABASE_FILE
from bftkit.chain import MemoryDatabase, MemoryStorage
from tests.apps.replicated.node.blocks import Blocks
from tests.apps.replicated.node.parts import Diary


class Scrapbook(Diary):
    pages: Table[int, bytes]

    @command
    def fill(self, first: int) -> None:
        for number in range(first, first + 40):
            self.pages[number] = bytes([first]) * 2_000

    @command
    def clear(self) -> None:
        self.pages.clear()


class Recorder(MemoryDatabase):
    """Keeps each content that a crash could leave."""

    def __init__(self):
        super().__init__()
        self.contents, self.synced = [{}], 0

    def commit(self, blobs, removed=()):
        super().commit(blobs, removed)
        self.contents.append(dict(self.blobs))

    def sync(self):
        self.synced = len(self.contents) - 1


def node_on(database):
    disk = MemoryStorage()
    disk.open_database = {DATABASE_FILE: database}.get
    chain = Blocks(Scrapbook, disk=disk, keep_blocks=5, snapshot_interval_ms=5_000)
    chain.state.holds_commits = True
    return chain


def remains_of(chain):
    """Return the app hash, the last events, and the number of blobs that are left without the garbage."""
    while chain.state.has_garbage:
        chain.state.collect()
    chain.state.write()
    state, blobs = chain.state.committed, chain.disk.open_database(DATABASE_FILE).blobs
    return state.app_hash, chain.state.events(state.position.height - 5), len(blobs)


@pytest.mark.full
def test_a_crash_at_any_write_loses_no_call_and_no_event_and_leaks_no_blob():
    random, chain, needed = Random(1), node_on(database := Recorder()), {}
    for number in range(40):
        chain.now_ms += random.choice([1, 1, 1, 500, 2_000, PERIOD_MS])
        commands = [(Scrapbook.fill, number), (Scrapbook.clear,), (Diary.announce, "a"), (Diary.write_in, 1, "b")]
        calls = [chain.new_call(encode_call(*each)) for each in random.sample(commands, 2)]
        executed = chain.application.execute(block := chain.block(chain.signed(*calls)))
        needed |= dict.fromkeys(range(database.synced, len(database.contents)), executed.retain_height)
        random.choice([chain.state.collect, chain.state.write, *[lambda: chain.entries] * 4])()
        chain.application.commit(block, None)
        chain.made.append(block)
    expected = remains_of(chain)
    assert max(needed.values()) > 20 and expected[1]
    for index, content in enumerate(database.contents):
        (left := MemoryDatabase()).blobs.update(content)
        restarted = node_on(left)
        height = restarted.state.committed.position.height
        assert height + 1 >= needed.get(index, 0), "the next block has been pruned"
        for block in chain.made[height:]:
            restarted.apply(block)
        assert remains_of(restarted) == expected
