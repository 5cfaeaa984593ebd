"""A node's calls, its state on the disk, and its failures."""

import asyncio
import sqlite3
import threading
import time
from contextlib import AsyncExitStack, aclosing, closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from tempfile import TemporaryDirectory

import anyio
import pytest

from bftkit import (
    ApplicationError,
    CommandFailed,
    ConfigurationError,
    Genesis,
    Node,
    NotReady,
    OutcomeUnknown,
    Rejected,
    Replicated,
    StateDiverged,
    StorageError,
    ValidatorConfig,
    command,
    genesis,
    query,
)
from bftkit.apps.replicated import Call, ErrorCode, Limits, encode_call
from bftkit.apps.replicated.model.calls import value_in
from bftkit.apps.replicated.model.procedures import procedure_of
from bftkit.apps.replicated.node.state import DATABASE_FILE
from bftkit.chain import restart_genesis
from bftkit.errors import StateDamaged, StorageFull, StorageLocked
from tests.apps.replicated.node.parts import KEYS, PATIENCE_S, Diary, Group, call, until

pytestmark = pytest.mark.anyio


def alone_on_disk(directory):
    group = Group(1)
    group.disks[0] = directory
    return group


# --- Calls -----------------------------------------------------------------------------------------------------------


async def test_a_command_sees_its_caller_and_its_block():
    before = datetime.now(UTC) - timedelta(milliseconds=1)
    async with Group(1).node() as node:
        for height in (1, 2):
            key, seen_height, time, origin = await call(node, Diary.context)
            assert (key, seen_height, origin) == ((node.account, ""), height, KEYS[0].public_key.hex())
            assert node.validator.status().height >= height
            assert before <= time <= datetime.now(UTC) + timedelta(seconds=1)


async def test_a_failed_call_changes_nothing_and_does_not_stop_the_node(caplog):
    async with Group(1).node() as node:
        with pytest.raises(Rejected, match="the text is empty"):
            await call(node, Diary.write, "")
        for method in (Diary.divide, Diary.ratio):
            with pytest.raises(CommandFailed, match="ZeroDivisionError"):
                await call(node, method, 0)
        with pytest.raises(Rejected):
            await node.submit(b"\xc1", timeout=PATIENCE_S)
        with pytest.raises(TypeError, match="encode_call"):
            await node.submit(Diary.write)
        assert await call(node, Diary.read) == []
    assert "the command at 2/0 raised ZeroDivisionError" in caplog.text


async def test_the_limits_apply_to_commands_queries_and_answers():
    async with Group(1).node(limits=Limits(max_command_bytes=100, max_answer_bytes=100)) as node:
        for _ in range(2):
            await call(node, Diary.write, "a" * 80)
        for code, attempt in (
            (ErrorCode.COMMAND_TOO_LARGE, lambda: call(node, Diary.write, "a" * 100)),
            (ErrorCode.QUERY_TOO_LARGE, lambda: node.query(bytes(101))),
            (ErrorCode.ANSWER_TOO_LARGE, lambda: call(node, Diary.read)),
        ):
            with pytest.raises(Rejected) as refusal:
                await attempt()
            assert refusal.value.code == code


async def test_queries_and_empty_blocks_do_not_run_the_hooks():
    async with Group(1, empty_block_interval_ms=0, block_interval_ms=5).node() as node:
        await call(node, Diary.write, "a")
        seen = await call(node, Diary.seen)
        await node.validator.wait_for_height(node.validator.status().height + 3)
        assert await call(node, Diary.seen) == seen
        assert seen[0] == 1


async def test_the_block_of_a_command_proves_its_state_and_neither_queries_nor_idleness_add_one():
    async with Group(1).node() as node:
        await call(node, Diary.write, "a")
        block, certificate = await node.validator.block(node.validator.status().height)
        assert block.payload and certificate.result.app_hash == node._state.committed.app_hash
        assert await call(node, Diary.read) == ["a"]
        await anyio.sleep(0.2)
        assert node.validator.status().height == block.height


@pytest.mark.slow
async def test_an_executed_block_is_invisible_until_its_commit_and_a_stop_forgets_it():
    group, diary, is_executed, results = Group(1), Diary(), anyio.Event(), []

    async def never_commit(block, certificate):
        is_executed.set()
        await anyio.sleep_forever()

    async def write():
        results.append(await call(node, Diary.write, "b" * 5_000))

    async with group.node(0, diary) as node, anyio.create_task_group() as tasks:
        await call(node, Diary.write, "a")
        seen = await call(node, Diary.seen)
        node._application.commit = never_commit
        tasks.start_soon(write)
        await is_executed.wait()
        assert node._state.executed.header.height == 2
        answers = [await node._read(encode_call(method)) for method in (Diary.read, Diary.seen)]
        assert list(map(value_in, map(procedure_of, (Diary.read, Diary.seen)), answers, strict=True)) == [["a"], seen]
        assert (list(diary.entries.values()), results) == (["a"], [])
        with TemporaryDirectory() as directory:
            await node.export(file := anyio.Path(directory, "file"), stale_ok=True)
            assert "bbb" not in await file.read_text()
        tasks.cancel_scope.cancel()
    async with group.node() as node:
        assert await call(node, Diary.read) == ["a", "b" * 5_000]


async def test_the_class_never_runs_in_the_event_loop():
    threads = []

    class Witness(Replicated):
        @command
        def act(self) -> None:
            threads.append(threading.get_native_id())

        @query
        def look(self) -> None:
            threads.append(threading.get_native_id())

    async with Group(1).node(0, Witness()) as node:
        await call(node, Witness.act)
        await call(node, Witness.look)
    assert len(threads) == 2
    assert threading.get_native_id() not in threads


@pytest.mark.full
async def test_a_node_that_is_cut_off_answers_no_query_and_executes_its_command_once():
    group = Group()
    async with group.node(0) as first, group.node(1), group.node(2), group.node(3) as last:
        await call(last, Diary.write, "a")
        group.links[3].is_cut = True
        await call(first, Diary.write, "b")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(last.within(PATIENCE_S).call, Diary.write, "c")
            await until(lambda: last._sender._flights)
            with pytest.raises(NotReady, match="no quorum has confirmed"):
                await last.within(0.2).call(Diary.read)
            assert await last.stale.call(Diary.read) == ["a"]
            group.links[3].is_cut = False
        assert await call(last, Diary.read) == await call(first, Diary.read) == ["a", "b", "c"]


async def test_a_command_without_a_quorum_has_an_unknown_outcome_and_runs_when_there_is_one():
    group = Group(2)
    async with group.node(0) as first:
        with pytest.raises(OutcomeUnknown, match="may still be executed"):
            await first.within(0.5).call(Diary.write, "a")
        async with group.node(1):
            assert await call(first, Diary.write, "b") == 2


@pytest.mark.full
async def test_a_timer_runs_although_the_leader_does_not_propose_it(monkeypatch):
    ahead_s, group = 0, Group(term_ms=3_600_000)
    async with AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(group.node(at, clock=lambda: time.time() + ahead_s)) for at in range(4)
        ]
        await call(nodes[0], Diary.write_in, 600, "a")
        block, _ = await nodes[0].validator.block(nodes[0].validator.status().height)
        (leader,) = (node for node in nodes if node.validator.public_key == block.proposer)
        monkeypatch.setattr(leader._application, "propose", lambda context: anyio.sleep(0))
        ahead_s = 601
        async with aclosing(nodes[0].watch(Diary.read)) as watch:
            with anyio.fail_after(PATIENCE_S):
                while await anext(watch) != ["a"]:
                    pass


async def test_a_watch_yields_each_change_and_ends_with_the_node():
    async with Group(1).node() as node:
        with pytest.raises(TypeError, match="not a query"):
            await anext(node.watch(Diary.write, "a"))
        watch = node.watch(Diary.read)
        assert await anext(watch) == []
        await call(node, Diary.context)
        await call(node, Diary.write_in, 0.05, "a")
        assert await anext(watch) == ["a"]
    async with aclosing(watch):
        with pytest.raises(NotReady):
            await anext(watch)


async def test_a_watch_passes_the_barrier_unless_it_may_be_stale():
    async def barrier():
        await call(node, Diary.write, "a")  # a block that the node gets only while it waits at the barrier

    async with Group(1).node() as node:
        node.validator.barrier = barrier
        async with aclosing(node.stale.watch(Diary.read)) as stale, aclosing(node.watch(Diary.read)) as fresh:
            assert (await anext(stale), await anext(fresh)) == ([], ["a"])


async def test_a_watch_ends_if_the_node_begins_to_stop_at_the_barrier(monkeypatch):
    async def stop(timeout, stale):
        node._sender = None

    async with Group(1).node() as node:
        monkeypatch.setattr(node, "_catch_up", stop)
        with pytest.raises(NotReady, match="not running"):
            await anext(node.watch(Diary.read))


async def test_calls_before_the_start_and_after_the_stop_are_refused():
    node = Node(Group(1).config(0), KEYS[0], Diary())
    for is_started in (False, True):
        for method, arguments in ((Diary.write, ["a"]), (Diary.read, [])):
            with pytest.raises(NotReady, match="not running") as error:
                await node.call(method, *arguments)
            assert error.value.is_final
        if not is_started:
            async with node:
                await call(node, Diary.write, "a")
    with pytest.raises(NotReady, match="only once"):
        await node.__aenter__()


# --- The disk --------------------------------------------------------------------------------------------------------


async def test_a_restart_executes_nothing_again_and_keeps_the_timers(tmp_path):
    group, executed = alone_on_disk(tmp_path), []
    async with group.node() as node:
        await call(node, Diary.write, "a")
        await call(node, Diary.write_in, 3_600, "b")
    async with group.node(clock=lambda: datetime.now(UTC).timestamp() + 3_601) as node:
        async with aclosing(node.watch(Diary.read)) as answers:
            while (executed := await anext(answers)) == ["a"]:
                pass
        assert (executed, (await call(node, Diary.seen))[0]) == (["a", "b"], 3)


async def test_a_node_that_has_lost_its_state_replays_the_blocks_and_loses_no_new_command(tmp_path):
    group = alone_on_disk(tmp_path)
    async with group.node() as node:
        for _ in range(3):
            await call(node, Diary.write, "a")
    (tmp_path / DATABASE_FILE).unlink()
    async with group.node() as node:
        assert await call(node, Diary.write, "a") == 4


async def test_damage_gives_an_error_and_never_a_wrong_answer(tmp_path):
    group = alone_on_disk(tmp_path)
    async with group.node() as node:
        for number in range(3):
            await call(node, Diary.write, f"secret {number}" * 400)
    with closing(sqlite3.connect(tmp_path / DATABASE_FILE)) as database, database:
        for number, data in database.execute("SELECT * FROM blobs").fetchall():
            database.execute(
                "UPDATE blobs SET data = ? WHERE number = ?", (data.replace(b"secret 1", b"public 1"), number)
            )
    with pytest.raises(StateDamaged):
        async with group.node() as node:
            await call(node, Diary.read)


async def test_two_nodes_cannot_share_a_directory(tmp_path):
    group = alone_on_disk(tmp_path)
    async with group.node() as node:
        with pytest.raises(StorageLocked):
            await Node(group.config(0), KEYS[0], Diary()).__aenter__()
        assert await call(node, Diary.write, "a") == 1


async def test_an_imported_time_in_the_future_is_kept_with_a_warning(tmp_path, caplog):
    (file := tmp_path / "file").write_text(
        '{"format": "bftkit export 2", "time": "2999-01-01T00:00:00Z"}\n{"end": true}'
    )
    async with Group(1).node(initial_state=file) as node:
        assert (await call(node, Diary.context))[2].year == 2999
    assert "ahead of this machine's clock" in caplog.text


class Other(Replicated):
    @command
    def act(self) -> None: ...


class Changed(Diary, name="Diary"):
    extra: int = 0


class Later(Diary, name="Diary", version=2):
    extra: int = 0


@pytest.mark.parametrize(
    ("application", "options", "words"),
    [
        (Other, {}, "belongs to Diary"),
        (Changed, {}, "does not match the schema.*Run the old class"),
        (Later, {}, "has version 1 of Diary"),
    ],
)
async def test_a_stored_state_needs_its_class(application, options, words):
    group = Group(1)
    async with group.node() as node:
        await call(node, Diary.write, "a")
    with pytest.raises(ConfigurationError, match=words):
        await group.node(0, application(), **options).__aenter__()
    async with group.node() as node:
        assert await call(node, Diary.read) == ["a"]


async def test_a_state_belongs_to_its_chain_and_to_a_restart_of_it(tmp_path):
    group = alone_on_disk(tmp_path)
    async with group.node() as node:
        await call(node, Diary.write, "a")
    first, restarted = group.genesis, restart_genesis(group.config(0), KEYS[0].public_key)
    group.genesis = replace(first, chain_id="other")
    with pytest.raises(ConfigurationError, match="another genesis"):
        await group.node().__aenter__()
    group.genesis = restarted
    for count in (2, 3):
        async with group.node() as node:
            assert await call(node, Diary.write, "b") == count
    (tmp_path / DATABASE_FILE).unlink()
    with pytest.raises(ConfigurationError, match="continues a halted chain"):
        await group.node().__aenter__()


# --- Failures --------------------------------------------------------------------------------------------------------


async def test_a_full_disk_stops_the_node_and_loses_nothing(monkeypatch):
    def refuse(*arguments):
        raise StorageFull("the disk is full")

    group = Group(1)
    with pytest.raises(StorageError, match="the disk is full"), monkeypatch.context() as patch:
        async with group.node() as node:
            await call(node, Diary.read)
            patch.setattr(node._state._database, "commit", refuse)
            await call(node, Diary.write, "a")
    async with group.node() as node:
        assert await call(node, Diary.read) == ["a"]


async def test_a_node_that_skips_a_poisonous_call_continues_its_chain():
    class Poisoned(Diary):
        @command
        def crash(self) -> None:
            raise MemoryError

    group = Group(1)
    with pytest.raises(ApplicationError) as stop:
        async with group.node(0, Poisoned()) as node:
            poison = Call("", "lane", 1, node.now_ms() + 600_000, encode_call(Poisoned.crash))
            await node.submit_call(poison, timeout=PATIENCE_S)
    assert 'skip=["2/crash"]' in stop.value.__notes__[0]
    async with group.node(0, Poisoned(), skip=["2/crash"]) as node:
        assert await call(node, Diary.write, "a") == 1
        with pytest.raises(Rejected) as skipped:
            await node.submit_call(poison, timeout=PATIENCE_S)
        assert skipped.value.code == ErrorCode.SKIPPED


async def test_a_fault_of_the_machine_stops_the_node_and_hides_the_half_of_the_block():
    faults = [MemoryError()]

    class Fragile(Diary):
        @command
        def fail(self) -> None:
            if faults:
                raise faults.pop()

    group, instance = Group(1), Fragile()
    with pytest.raises(ApplicationError, match="MemoryError"):
        async with group.node(0, instance) as node:
            await call(node, Fragile.fail)
    assert "failed while it executed a block" in str(node._state._rows.failure)
    async with group.node(0, Fragile()) as node:
        await call(node, Diary.write, "a")
        assert (await call(node, Diary.seen))[0] == 2


class Funded(Diary):
    @genesis
    def fund(self, text: str) -> None:
        self.entries[0] = text


@pytest.mark.full
async def test_a_node_with_another_first_state_stops_before_it_answers():
    group, arguments = Group(), {"genesis_arguments": {"text": "a"}}
    async with (
        group.node(0, Funded(), **arguments) as first,
        group.node(1, Funded(), **arguments),
        group.node(2, Funded(), **arguments),
    ):
        assert await call(first, Diary.read) == ["a"]
        with pytest.raises(StateDiverged, match="the same class"):
            async with group.node(3, Funded(), genesis_arguments={"text": "b"}) as last:
                await call(last, Diary.read)
        async with group.node(3, Funded(), **arguments) as last:
            assert await call(last, Diary.write, "corrected") == 2


async def test_a_node_that_is_cancelled_at_any_point_of_its_start_can_start_again(tmp_path):
    group = alone_on_disk(tmp_path)
    for delay in (0, 0.001, 0.003, 0.01, 0.03):
        with anyio.move_on_after(delay):
            async with group.node():
                await anyio.sleep_forever()
    async with group.node() as node:
        assert await call(node, Diary.write, "a") == 1


async def test_a_first_state_can_be_corrected_until_a_block_has_been_committed():
    group = Group(2)
    async with group.node(0, Funded(), genesis_arguments={"text": "wrong"}):
        pass
    for text in ("right", "too late"):
        arguments = {"genesis_arguments": {"text": text}}
        async with group.node(0, Funded(), **arguments) as first, group.node(1, Funded(), **arguments) as second:
            assert await call(first, Diary.read) == await call(second, Diary.read) == ["right"]


async def test_no_query_is_answered_from_a_first_state_that_splits_the_votes_and_a_restart_repairs_it():
    group = Group(2)
    async with (
        group.node(0, Funded(), genesis_arguments={"text": "right"}) as first,
        group.node(1, Funded(), genesis_arguments={"text": "wrong"}) as second,
    ):
        await until(lambda: first._state.executed.position.height == second._state.executed.position.height == 1)
        with pytest.raises(NotReady, match="no quorum has confirmed"):
            await second.within(0.2).call(Diary.read)
    group.genesis, arguments = restart_genesis(group.config(0), KEYS[0].public_key), {"text": "right"}
    async with (
        group.node(0, Funded(), genesis_arguments=arguments),
        group.node(1, Funded(), genesis_arguments=arguments) as second,
    ):
        assert await call(second, Diary.read) == ["right"]


async def test_a_query_waits_for_the_first_block():
    node = Node(Group(1).config(0), KEYS[0], Diary())
    node._application.propose = lambda context: None
    async with node:
        await node.validator.barrier()
        with pytest.raises(NotReady, match="no quorum has confirmed"):
            await node.within(0.2).call(Diary.read)


async def test_a_chain_can_be_restarted_again_before_its_first_block():
    group = Group(3)
    async with group.node(0) as node, group.node(1), group.node(2):
        await call(node, Diary.write, "a")
    group.genesis = restart_genesis(group.config(0), KEYS[0].public_key, without=[KEYS[2].public_key])
    async with group.node(0):
        pass
    group.genesis = restart_genesis(group.config(0), KEYS[0].public_key, without=[KEYS[1].public_key])
    async with group.node(0) as node:
        assert await call(node, Diary.write, "b") == 2


async def test_a_call_from_another_event_loop_is_refused_and_does_no_harm():
    async with Group(1).node() as node:
        with pytest.raises(NotReady, match="event loop that runs it"):
            await anyio.to_thread.run_sync(lambda: asyncio.run(node.call(Diary.write, "a")))
        assert await call(node, Diary.write, "b") == 1


async def test_a_node_runs_and_stops_while_the_default_threads_are_busy(tmp_path):
    config, limiter = replace(Group(1).config(0), data_dir=tmp_path), anyio.to_thread.current_default_thread_limiter()
    borrowers = [object() for _ in range(int(limiter.available_tokens))]
    try:
        for borrower in borrowers:
            limiter.acquire_on_behalf_of_nowait(borrower)
        async with Node(config, KEYS[0], Diary()) as node:
            assert (await call(node, Diary.write, "a"), await call(node, Diary.read)) == (1, ["a"])
    finally:
        for borrower in borrowers:
            limiter.release_on_behalf_of(borrower)


@pytest.mark.full
def test_a_task_that_is_cancelled_at_any_step_of_the_stop_leaves_nothing_locked_or_open():
    async def run(node, leaving):
        async with node:
            leaving.set()

    async def main():
        for steps in range(40):
            group, leaving = Group(1), asyncio.Event()
            task = asyncio.create_task(run(node := Node(group.config(0), KEYS[0], Diary()), leaving))
            await leaving.wait()
            for _ in range(steps):
                await asyncio.sleep(0)
                time.sleep(0.001)  # lets the threads end, so that the steps reach the end of the stop
            task.cancel()
            await asyncio.wait([task])
            assert node._state._database is None
            async with group.node():
                pass

    asyncio.run(main())


CONFIG = Group(1).config(0)
SMALL = ValidatorConfig(Genesis("small", {KEYS[0].public_key: 1}, max_payload_bytes=100_000), "data")


@pytest.mark.parametrize(
    ("arguments", "options", "words"),
    [
        (("node.toml", KEYS[0], Diary()), {}, "must be a ValidatorConfig"),
        ((CONFIG, "key.pem", Diary()), {}, "must be a SigningKey"),
        ((CONFIG, KEYS[0], Diary()), {"call_key": bytes(32)}, "call_key must be a SigningKey"),
        ((CONFIG, KEYS[0], Diary()), {"account": "Acme Inc."}, "lowercase letters"),
        ((CONFIG, KEYS[0], Diary()), {"skip": ["17"]}, "HEIGHT/NAME"),
        ((Group(1, app_state={"accounts": {"a": ["xy"]}}).config(0), KEYS[0], Diary()), {}, "invalid app_state"),
        ((Group(1, app_state={"members": {}}).config(0), KEYS[0], Diary()), {}, "unknown field `members`"),
        ((CONFIG, KEYS[0], Diary), {}, r"write Diary\(\)"),
        ((SMALL, KEYS[0], Diary()), {}, "no room for the longest command"),
        ((CONFIG, KEYS[0], Diary()), {"limits": Limits(max_row_bytes=0)}, "invalid limits"),
        *(
            ((CONFIG, KEYS[0], Diary()), {"clock": clock}, "Unix time in seconds")
            for clock in (5, lambda: 1.8e12, lambda: float("nan"), datetime.now, anyio.sleep_forever)
        ),
        ((CONFIG, KEYS[0], Diary()), {"genesis_arguments": {"a": 1}, "initial_state": "file"}, "excludes"),
    ],
)
def test_an_invalid_argument_is_refused_without_an_event_loop(arguments, options, words):
    with pytest.raises(ConfigurationError, match=words):
        Node(*arguments, **options)
