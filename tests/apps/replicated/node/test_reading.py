"""Readers miss no event, and cannot keep a node from its blocks or from other readers."""

import threading
import time
from contextlib import aclosing
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from bftkit import NotReady, query
from bftkit.apps.replicated import Call, EventBlock, encode_call
from bftkit.apps.replicated.node import events, readers as readers_module, state
from bftkit.apps.replicated.node.events import EventFeed
from bftkit.apps.replicated.node.readers import Readers
from bftkit.apps.replicated.node.transaction import decode_payload
from bftkit.errors import BlockPruned
from tests.apps.replicated.node.blocks import WRITE, Blocks
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call

runs: list[str] = []


class Slow(Diary):
    @query
    def spin(self) -> None:
        while True:
            try:
                runs.append("spin")
                list(self.entries.values())
                self.entries.get(len(runs))
            except Exception:  # noqa: S112 - an interruption must pass this
                continue

    @query
    def scan(self) -> None:
        for key in range(100):
            runs.append("scan")
            self.entries.get(key)

    @query
    def counted(self) -> int:
        runs.append("counted")
        return len(self.entries)


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


# --- Events ---


@pytest.mark.anyio
async def test_a_reader_gets_each_event_from_memory_or_from_the_disk_also_after_a_restart(monkeypatch):
    async def announce(texts):
        for text in texts:
            await call(node, Diary.announce, text)
            await call(node, Diary.write, "no event")

    async def take(reader, count):
        with anyio.fail_after(PATIENCE_S):
            return [await anext(reader) for _ in range(count)]

    monkeypatch.setattr(events, "PAGE_BLOCKS", 2)
    monkeypatch.setattr(events, "RECENT_BLOCKS", 2)
    group = Group(1)
    async with group.node() as node, aclosing(node.events(bytes, after=0)) as slow:
        await announce("a")
        seen = await take(slow, 1)
        await announce("bcdef")
        seen += await take(slow, 5)
    assert [found for _, found in seen] == [[each.encode()] for each in "abcdef"]
    async with group.node() as node:
        resumed = node.events(bytes, after=seen[2][0])
        assert await take(resumed, 3) == seen[3:]
        await announce("g")
        assert (await take(resumed, 1))[0][1] == [b"g"]
    with pytest.raises(NotReady):
        await anext(resumed)


def test_the_events_of_a_block_that_is_not_committed_are_invisible():
    chain = Blocks()
    chain.application.execute(block := chain.block(chain.signed(chain.new_call(encode_call(Diary.announce, "a")))))
    assert not chain.state.events(0) and not chain.application.new_events
    chain.application.commit(block, None)
    assert chain.state.events(0) == list(chain.application.new_events) != []


@pytest.mark.anyio
async def test_a_reader_cannot_pass_over_blocks_that_its_node_has_skipped():
    async def read(after):
        raise BlockPruned

    feed = EventFeed(1, read)
    feed.add(first := EventBlock(2, 0, []))
    reader = feed.follow(1)
    assert await anext(reader) is first
    feed.skip_to(5)
    feed.add(EventBlock(6, 0, []))
    with pytest.raises(BlockPruned):
        await anext(reader)


@pytest.mark.anyio
async def test_the_node_can_commit_a_block_before_all_readers_have_got_the_last_one():
    async def read():
        async with aclosing(feed.follow(0)) as blocks:
            async for block in blocks:
                seen.append(block)

    feed, seen = EventFeed(0, None), []
    async with anyio.create_task_group() as tasks:
        for _ in range(500):
            tasks.start_soon(read)
        await anyio.wait_all_tasks_blocked()
        feed.add(EventBlock(1, 0, []))
        while not seen:
            await anyio.lowlevel.checkpoint()
        assert len(seen) < 250
        await anyio.wait_all_tasks_blocked()
        assert len(seen) == 500
        tasks.cancel_scope.cancel()


# --- Queries ---


def test_a_query_is_interrupted_after_its_time(monkeypatch, caplog):
    monkeypatch.setattr(state, "QUERY_LIMIT_S", 0.01)
    chain = Blocks(Slow)
    with pytest.raises(NotReady, match="interrupted"):
        chain.call(Slow.spin)
    assert "in spin" in caplog.text and chain.call(Diary.write, "a") == 1


def test_a_block_cuts_a_long_query_short(monkeypatch):
    def spin():
        with pytest.raises(NotReady, match="interrupted"):
            chain.call(Slow.spin)

    monkeypatch.setattr(state, "QUERY_LIMIT_S", PATIENCE_S)
    monkeypatch.setattr(state, "BLOCKING_LIMIT_S", 0.01)
    chain, started = Blocks(Slow), time.monotonic()
    (thread := threading.Thread(target=spin)).start()
    while not runs:
        time.sleep(0.001)
    assert chain.call(Diary.write, "a") == 1 and time.monotonic() - started < PATIENCE_S
    thread.join()


@pytest.mark.parametrize(("is_wanted", "limit_s"), [(False, 5), (True, 0.3)])
def test_a_query_ends_at_its_first_row_after_the_limit(is_wanted, limit_s):
    chain, row_s = Blocks(Slow), 0.125
    runs.clear()
    chain.state._is_wanted = is_wanted
    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotReady, match="interrupted"):
        patch.setattr(state, "time", SimpleNamespace(monotonic=lambda: len(runs) * row_s))
        chain.call(Slow.scan)
    assert limit_s < len(runs) * row_s <= limit_s + row_s


def test_a_block_asks_for_the_lock_before_it_waits_for_it():
    class WatchedLock:
        def __enter__(self):
            wanted.append(chain.state._is_wanted)

        def __exit__(self, *_):
            pass

    chain, wanted = Blocks(), []
    block = chain.block(chain.signed())
    chain.state._rows.lock = WatchedLock()
    chain.application.execute(block)
    assert wanted[0] and not chain.state._is_wanted


@pytest.mark.anyio
async def test_each_read_is_followed_by_a_pause_of_its_length():
    async def sleep(seconds):
        pauses.append(seconds)

    readers, reads, pauses = Readers(threading.RLock()), [], []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(readers_module, "time", SimpleNamespace(monotonic=lambda: sum(reads) + sum(pauses)))
        patch.setattr(readers_module, "anyio", SimpleNamespace(sleep=sleep, Lock=anyio.Lock, to_thread=anyio.to_thread))
        for seconds in (1, 3, 2):
            await readers.run("", partial(reads.append, seconds))
    assert pauses == [1, 3]


@pytest.mark.anyio
async def test_readers_take_turns_by_name_and_get_half_of_the_time():
    def read(name):
        starts.append((name, time.monotonic()))
        time.sleep(0.02)

    readers, starts = Readers(threading.RLock()), []
    async with anyio.create_task_group() as tasks, readers._turn:
        for name in "eeeea":
            tasks.start_soon(readers.run, name, lambda name=name: read(name))
        await anyio.wait_all_tasks_blocked()
    assert [name for name, _ in starts].index("a") <= 1 and starts[-1][1] - starts[0][1] > 4 * 0.04 - 0.01
    assert not readers._locks


@pytest.mark.anyio
async def test_equal_watches_share_one_query_for_each_block():
    async with Group(1).node(0, Slow()) as node:
        await call(node, Diary.write, "a")
        await anyio.wait_all_tasks_blocked()
        watches = [node.watch(Slow.counted) for _ in range(20)]
        assert [await anext(each) for each in watches] == [1] * 20
        await call(node, Diary.write, "b")
        await anyio.wait_all_tasks_blocked()
        runs.clear()
        assert ([await anext(each) for each in watches], runs) == ([2] * 20, ["counted"])
        for each in watches:
            await each.aclose()


@pytest.mark.anyio
async def test_a_watch_never_gets_a_shared_answer_that_is_older_than_its_last_one(monkeypatch):
    async def write(text):
        await call(node, Diary.write, text)
        await anyio.wait_all_tasks_blocked()

    async def read_late(*arguments):
        monkeypatch.undo()
        await write("a")
        assert await anext(other) == 1
        # The next block is committed, but the node has not woken its watches yet.
        kept = dict(node._answers)
        await write("b")
        node._answers.update(kept)
        return await node._read(*arguments)

    async with Group(1).node(0, Slow()) as node, aclosing(node.watch(Slow.counted)) as other:
        assert await anext(other) == 0
        monkeypatch.setattr(node, "_read", read_late)
        async with aclosing(node.answers(encode_call(Slow.counted))) as answers:
            assert await anext(answers) == await anext(answers)


@pytest.mark.anyio
async def test_repeating_a_transaction_of_the_node_takes_a_turn_among_the_readers(monkeypatch):
    async with Group(1, app_state={"accounts": {"acme": [KEYS[0].public_key.hex()]}}).node() as node:
        await call(node, Diary.write, "a")
        (data,) = decode_payload((await node.validator.block(node.validator.status().height))[0].payload)
        await node.submit_call(Call("", "other", 1, node.now_ms() + 600_000, WRITE), timeout=PATIENCE_S)
        run = node._readers.run
        monkeypatch.setattr(node._readers, "run", lambda name, read: runs.append(name) or run(name, read))
        assert await node.submit_transaction(data, timeout=PATIENCE_S) == [b"\x01"]
        assert set(runs) == {"\0acme"}
