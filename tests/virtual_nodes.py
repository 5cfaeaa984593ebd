"""Run real nodes in virtual time, so that no timeout depends on the machine's speed or load."""

import time
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

import anyio
import pytest
import trio
from anyio.lowlevel import checkpoint

from bftkit import Node, Validator
from bftkit.chain.runtime import cpu_meter
from bftkit.chain.runtime.worker_thread import WorkerThread
from tests.virtual_time import in_virtual_time

START_S = 1_800_000_000
"""The Unix time at which such a test begins."""

JOB_S = 20e-6
"""What a blocking job takes. If it took nothing, a chain that always has work would keep every timer from expiring."""


def with_virtual_nodes(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Make a test of an asynchronous function whose nodes use no sockets and no worker processes.

    The virtual clock jumps whenever all tasks wait, and would run away from a thread. So the nodes' blocking jobs run
    in the event loop, where they take hardly any time.
    """

    @in_virtual_time
    @wraps(test)
    async def run(*arguments: Any, **options: Any) -> None:
        with pytest.MonkeyPatch.context() as patch:
            _follow_the_event_loop(patch)
            _run_jobs_in_the_event_loop(patch)
            await test(*arguments, **options)

    return run


def _follow_the_event_loop(patch: pytest.MonkeyPatch) -> None:
    now = trio.lowlevel.current_clock().current_time
    _replace_clock(patch, "time", lambda: START_S + now())
    for node in (Validator, Node):
        patch.setitem(node.__init__.__kwdefaults__, "clock", time.time)  # the default was bound at the import
    _replace_clock(patch, "monotonic", now)
    _replace_clock(patch, "monotonic_ns", lambda: round(now() * 1e9))
    patch.setattr(cpu_meter, "thread_time", lambda: 0.0)  # or real work would be charged to budgets of virtual time


def _replace_clock(patch: pytest.MonkeyPatch, name: str, virtual: Callable[[], float]) -> None:
    real = getattr(time, name)

    def clock() -> float:
        # A module that is first imported during the test may keep this function.
        return virtual() if getattr(time, name) is clock else real()

    patch.setattr(time, name, clock)


def _run_jobs_in_the_event_loop(patch: pytest.MonkeyPatch) -> None:
    call_soon = trio.lowlevel.current_trio_token().run_sync_soon
    clock = trio.lowlevel.current_clock()
    stops: dict[WorkerThread, anyio.Event] = {}

    def stop_of(thread: WorkerThread) -> anyio.Event:
        return stops.setdefault(thread, anyio.Event())

    def run_job(function: Callable[[], Any], done: Callable[..., None]) -> None:
        clock.jump(JOB_S)
        try:
            value = function()
        except BaseException as error:
            done(None, error)
        else:
            done(value, None)

    async def wait_for_stop(thread: WorkerThread) -> None:
        with anyio.CancelScope(shield=True):
            await stop_of(thread).wait()

    async def run_sync(function: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
        await checkpoint()
        return function(*arguments)

    patch.setattr(WorkerThread, "submit", lambda _, function, done: call_soon(run_job, function, done))
    patch.setattr(WorkerThread, "run", wait_for_stop)
    patch.setattr(WorkerThread, "stop", lambda thread: call_soon(stop_of(thread).set))
    patch.setattr(anyio.to_thread, "run_sync", run_sync)
