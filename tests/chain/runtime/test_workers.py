"""Workers compute the same results as their caller, whatever happens to them."""

import os
import signal
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest

from bftkit.chain.runtime import workers as pool
from bftkit.chain.runtime.workers import Workers

pytestmark = [pytest.mark.anyio, pytest.mark.processes]

ITEMS = range(600)


def with_process(item):
    os.write(1, b"noise" * (item == ITEMS[-1]))
    return item, os.getpid()


def striking(parent, number, item):
    if os.getpid() != parent and item == 280:
        os.kill(os.getpid(), number)
    return -item


@asynccontextmanager
async def working(monkeypatch, overdue_after=-1):
    monkeypatch.setattr(pool, "_WORTHWHILE_S", 0)
    monkeypatch.setattr(pool, "OVERDUE_AFTER", overdue_after)
    reports: list[str] = []
    workers = Workers(2, reports.append)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(workers.run)
        assert await workers.map(abs, [-1, -2, -3]) == [1, 2, 3]
        await until(lambda: len(workers.ready) == 2)
        yield workers, reports
        tasks.cancel_scope.cancel()


async def until(condition):
    while not condition():
        await anyio.sleep(0.005)


async def test_items_are_shared_out_and_their_results_keep_their_order(monkeypatch):
    async with working(monkeypatch) as (workers, reports):
        items, processes = zip(*await workers.map(with_process, ITEMS), strict=True)
        assert (items, len(set(processes) - {os.getpid()}), reports) == (tuple(ITEMS), 2, [])
        assert await workers.map(abs, []) == []


async def test_a_worker_gets_all_its_jobs_without_waiting_for_an_answer(monkeypatch):
    async with working(monkeypatch) as (workers, _):
        answers: list[list[int]] = []
        waiting: list[int] = []

        def done(results):
            answers.append(results)
            waiting.append(len(workers._workers[0].sent))

        for shard in (0, 2, 4):
            workers.submit(shard, abs, [-shard], done)
        await until(lambda: len(answers) == 3)
        assert (answers, waiting) == ([[0], [2], [4]], [2, 1, 0])


async def test_without_workers_the_caller_computes():
    assert await Workers(0).map(with_process, ITEMS) == [(item, os.getpid()) for item in ITEMS]


@pytest.mark.parametrize("name", ["SIGKILL", "SIGSTOP"])
async def test_a_worker_that_dies_or_hangs_changes_no_result_and_is_replaced(monkeypatch, name):
    async with working(monkeypatch, overdue_after=2) as (workers, reports):
        with monkeypatch.context() as impatient:
            impatient.setattr(pool, "WATCH_S", 0.002)
            impatient.setattr(pool, "RESTART_S", 0.5)
            function = partial(striking, os.getpid(), getattr(signal, name))
            assert await workers.map(function, ITEMS) == [-item for item in ITEMS]
            while not workers.exits:  # a slow worker may have lost its job before the signal
                await workers.map(function, ITEMS)
        await until(lambda: len(workers.ready) == 2)
        assert any("has exited" in report for report in reports)


async def test_what_a_worker_cannot_run_is_run_by_the_caller(monkeypatch):
    async with working(monkeypatch) as (workers, reports):
        assert await workers.map(lambda item: item, ITEMS) == list(ITEMS)
        assert "top level of a module" in reports[0]
        with pytest.raises(ValueError, match="'x'"):
            await workers.map(int, ["1", "2", "x"])
        assert workers.exits == 0


async def test_workers_are_not_restarted_if_none_has_ever_started(monkeypatch):
    monkeypatch.setattr(pool, "COMMAND", ["/missing/python"])
    monkeypatch.setattr(pool, "_WORTHWHILE_S", 0)
    reports: list[str] = []
    workers = Workers(1, reports.append)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(workers.run)
        assert await workers.map(abs, [-1, -2, -3]) == [1, 2, 3]
    assert reports == ["the workers cannot start, so this process does their work"]


async def test_a_worker_imports_nothing_from_the_working_directory(monkeypatch, tmp_path):
    for name in ("bftkit", "pickle", "signal"):
        (tmp_path / f"{name}.py").write_text("open('imported', 'w')")
    monkeypatch.chdir(tmp_path)
    workers = Workers(1)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(workers.run)
        workers.submit(0, abs, [], lambda results: None)
        await until(lambda: workers.ready or (tmp_path / "imported").exists())
        tasks.cancel_scope.cancel()
    assert not (tmp_path / "imported").exists()
