"""Readers miss no event, and cannot keep a node from its blocks or from other readers."""

import threading
import time
from contextlib import aclosing, contextmanager, suppress
from contextvars import Context
from functools import partial
from types import SimpleNamespace

import anyio
import pytest

from bftkit import CommandFailed, NotReady, Replicated, Table, command, query
from bftkit.apps import backlog
from bftkit.apps.replicated import Call, EventBlock, encode_call
from bftkit.apps.replicated.node import events, readers as readers_module, state, timed_read
from bftkit.apps.replicated.node.events import EventFeed
from bftkit.apps.replicated.node.readers import Readers
from bftkit.apps.replicated.node.transaction import decode_payload
from bftkit.errors import BlockPruned, NotAccepted, StateDamaged
from tests.apps.replicated.node.blocks import WRITE, Blocks
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call, until
from tests.apps.replicated.state.states import reachable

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
    def wait_for_end(self) -> int:
        runs.append("wait")
        while "end" not in runs:
            any(self.entries.get(key) for key in range(100))
        return len(self.entries)

    @query
    def counted(self) -> int:
        runs.append("counted")
        return len(self.entries)


class Rewritten(Replicated):
    rows: Table[int, str]
    count: int = 0

    @command
    def fill(self, count: int, letter: str) -> None:
        self.rows.clear()
        self.rows.update(dict.fromkeys(range(count), letter * 1_000))
        self.count = count

    @query
    def letters(self) -> tuple[str, int]:
        return "".join(row[0] for row in self.rows.values()), self.count

    @query
    def careless(self) -> None:
        vars(self)["scratch"] = 1
        self.rows.get(0)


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
    monkeypatch.setattr(timed_read, "QUERY_LIMIT_S", 0.01)
    chain = Blocks(Slow)
    with pytest.raises(NotReady, match="interrupted"):
        chain.call(Slow.spin)
    assert "in spin" in caplog.text and chain.call(Diary.write, "a") == 1


@pytest.mark.parametrize(("pause_s", "rows"), [(0, 41), (10, 7)], ids=["CPU time", "lifetime"])
def test_a_query_ends_at_its_first_row_after_the_limit(pause_s, rows):
    chain, row_s, pauses = Blocks(Slow), 0.125, []
    runs.clear()
    clocks = SimpleNamespace(monotonic=lambda: len(runs) * row_s + sum(pauses), thread_time=lambda: len(runs) * row_s)
    with pytest.MonkeyPatch.context() as patch, giving_way(lambda: pauses.append(pause_s)):
        patch.setattr(timed_read, "time", clocks)
        with pytest.raises(NotReady, match="interrupted") as raised:
            chain.call(Slow.scan)
    assert len(runs) == rows and raised.value.is_final


@contextmanager
def giving_way(step):
    """Let each query pause at each row, and call `step` meanwhile."""

    def pause():
        Context().run(step)
        return True

    with pytest.MonkeyPatch.context() as patch, readers_module.give_way.set(pause):
        patch.setattr(timed_read, "SLICE_S", -1)
        yield


def ledger_of(rows):
    chain = Blocks(Rewritten, snapshot_interval_ms=1_000)
    chain.call(Rewritten.fill, rows, "a")
    return chain


def has_only_used_blobs(chain):
    for _ in range(2):  # the snapshots keep nodes too
        chain.now_ms += 1_000
        chain.run()
    while chain.state.has_garbage:
        chain.state.collect()
    return set((database := chain.state._database._database).blobs) == reachable(database)


@pytest.mark.parametrize("block_ms", [0, 1_000], ids=["without snapshots", "with snapshots"])
def test_blocks_pass_a_query_which_keeps_its_state_and_leaves_no_garbage(block_ms):
    def block():
        if (letter := next(letters, None)) is not None:
            chain.now_ms += block_ms
            chain.call(Rewritten.fill, 60, letter)
            assert chain.call(Rewritten.letters) == (letter * 60, 60)
            chain.state.collect()

    chain, letters = ledger_of(200), iter("bcde")
    answer = None
    with giving_way(block), suppress(StateDamaged):
        answer = chain.call(Rewritten.letters)
    assert answer == ("a" * 200, 200)
    assert chain.call(Rewritten.letters) == ("e" * 60, 60) and has_only_used_blobs(chain)


def test_a_stop_ends_a_query_that_has_paused_and_the_next_start_deletes_its_nodes():
    def stop():
        chain.call(Rewritten.fill, 10, "b")
        chain.state.close()

    chain = ledger_of(200)
    with giving_way(stop), pytest.raises(NotReady, match="stop") as raised:
        chain.call(Rewritten.letters)
    chain = chain.restarted(Rewritten)
    assert not raised.value.is_final and chain.state.has_garbage and has_only_used_blobs(chain)


def test_no_block_sees_an_attribute_that_a_paused_query_has_assigned():
    chain, pauses = ledger_of(1), []
    with giving_way(lambda: pauses.append(1)), pytest.raises(CommandFailed, match="AttributeError"):
        chain.call(Rewritten.careless)
    assert not pauses


@pytest.mark.anyio
async def test_a_node_commits_and_answers_other_names_during_a_long_query(monkeypatch):
    async def wait():
        answers.append(await node.query(encode_call(Slow.wait_for_end), timeout=PATIENCE_S, name="eve"))

    monkeypatch.setattr(timed_read, "QUERY_LIMIT_S", PATIENCE_S)
    monkeypatch.setattr(state, "QUERY_LIFETIME_S", PATIENCE_S)
    answers = []
    async with Group(1).node(0, Slow()) as node, anyio.create_task_group() as tasks:
        tasks.start_soon(wait)
        while not runs:
            await anyio.sleep(0.001)
        await call(node, Diary.write, "a")
        assert (await call(node, Slow.counted), answers) == (1, [])
        runs.append("end")
    assert answers == [b"\x00"]


@pytest.mark.anyio
@pytest.mark.parametrize(("names", "other", "starts"), [("abcd", "e", 5), ("a", "a", 1)])
async def test_long_queries_leave_room_for_a_short_one_and_all_end(monkeypatch, caplog, names, other, starts):
    async def wait(name):
        answers.append(await node.query(encode_call(Slow.wait_for_end), timeout=PATIENCE_S, name=name))

    monkeypatch.setattr(timed_read, "QUERY_LIMIT_S", PATIENCE_S)
    monkeypatch.setattr(state, "QUERY_LIFETIME_S", PATIENCE_S)
    monkeypatch.setattr(readers_module, "SHORT_TURNS", 2)
    answers = []
    async with Group(1).node(0, Slow()) as node, anyio.create_task_group() as tasks:
        for name in names:
            tasks.start_soon(wait, name)
        while len(runs) < len(names):
            await anyio.sleep(0.001)
        assert (await node.query(encode_call(Slow.counted), timeout=PATIENCE_S, name=other), answers) == (b"\x00", [])
        runs.append("end")
    assert (len(answers), runs.count("wait")) == (len(names), starts) and "Interrupted" not in caplog.text
    assert node._readers._places.value == readers_module.MAX_READERS - 1


@pytest.mark.anyio
async def test_a_name_with_two_reads_gets_no_more_turns_than_another():
    def read(name):
        while len(runs) < 20:
            if runs or sum(map(len, readers._line.values())) == 3:
                runs.append(name)
            readers_module.give_way.get()()
            time.sleep(0.001)

    readers = Readers(threading.RLock())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(readers.supervise)
        async with anyio.create_task_group() as reads:
            for name in "aab":
                reads.start_soon(readers.run, name, partial(read, name))
        tasks.cancel_scope.cancel()
    assert runs.count("a") == runs.count("b") == 10


@pytest.mark.anyio
async def test_a_query_never_runs_after_its_timeout_and_is_refused_if_its_name_has_a_backlog(monkeypatch):
    async with Group(1).node(0, Slow()) as node:
        await call(node, Diary.write, "a")
        ask, readers = partial(node.query, encode_call(Slow.counted), stale=True), node._readers
        runs.clear()
        monkeypatch.setattr(backlog.Backlog, "on_answered", lambda *_: runs.append("measured"))
        readers._threads.total_tokens = 1
        async with anyio.create_task_group() as tasks, readers._threads:
            for _ in range(3):
                tasks.start_soon(partial(ask, timeout=PATIENCE_S))
            while not readers._reads or readers._queues[""].backlog._calls < 3:
                await anyio.sleep(0.001)
            with pytest.raises(NotReady):
                await ask(timeout=0.05)
            monkeypatch.setattr(backlog.Backlog, "wait_s", lambda _, ahead, timeout: ahead * timeout)
            with pytest.raises(NotAccepted, match="overloaded"):
                await ask(timeout=PATIENCE_S)
            tasks.start_soon(partial(ask, timeout=PATIENCE_S, name="eve"))
        assert runs.count("counted") == runs.count("measured") == 4


@pytest.mark.anyio
async def test_each_read_is_followed_by_a_pause_of_its_length():
    readers, reads, pauses = Readers(threading.RLock()), [], []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(readers_module, "time", SimpleNamespace(monotonic=lambda: sum(reads) + sum(pauses)))
        patch.setattr(readers._changed, "wait", pauses.append)
        for seconds in (1, 3, 2):
            await readers.run("", partial(reads.append, seconds))
    assert pauses == [1, 3]


@pytest.mark.anyio
async def test_readers_take_turns_by_name_and_get_half_of_the_time():
    def read(name):
        starts.append((name, time.monotonic()))
        time.sleep(0.02)

    readers, starts = Readers(threading.RLock()), []
    readers._threads.total_tokens = 1
    async with anyio.create_task_group() as tasks, readers._threads:
        for name in "eeeea":
            tasks.start_soon(readers.run, name, lambda name=name: read(name))
        await anyio.wait_all_tasks_blocked()
    assert [name for name, _ in starts].index("a") <= 1 and starts[-1][1] - starts[0][1] > 4 * 0.04 - 0.01
    assert not readers._reads
    await until(lambda: not readers._queues)  # the thread drops its last job only after it has reported the result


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
