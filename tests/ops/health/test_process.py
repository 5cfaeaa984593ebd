"""The watchdog, the stack of a slow application, systemd's notifications and the frozen heap."""

import contextlib
import gc
import logging
import os
import socket
import tempfile
import threading
import time

import anyio
import pytest

from bftkit.ops.health import systemd, watchdog
from bftkit.ops.health.process import frozen_heap, process_health
from bftkit.ops.health.watchdog import BEAT_S, MISSED_BEATS, Watchdog
from bftkit.testing import LocalChain
from tests.ops.ticker import Ticker

pytestmark = pytest.mark.anyio


def stacks(caplog) -> list[str]:
    return [each.detail for each in caplog.records if getattr(each, "event", "") == "stack"]


def test_a_blocked_loop_is_reported_whenever_the_time_has_doubled():
    reports = []
    dog = Watchdog(lambda seconds, _: reports.append(seconds / BEAT_S / MISSED_BEATS))
    for looks in (MISSED_BEATS, 4 * MISSED_BEATS + 1, MISSED_BEATS + 1):
        dog.beat()
        for _ in range(looks):
            dog.look()
    assert reports == [1, 2, 4, 1]


async def test_the_log_shows_where_the_loop_is_blocked_and_the_events_do_not(tmp_path, caplog, monkeypatch):
    def block_the_loop():
        deadline = time.monotonic() + 120
        while not any("block_the_loop" in each for each in stacks(caplog)):
            assert time.monotonic() < deadline
            time.sleep(0.01)

    monkeypatch.setattr(watchdog, "BEAT_S", 0.01)
    async with LocalChain([Ticker(tmp_path)]) as chain, process_health(validator := chain.validators[0]):
        block_the_loop()
    events = [each async for each in validator.events()]
    assert "blocked-loop" in [each.kind for each in events]
    assert "block_the_loop" not in repr(events)


@pytest.mark.parametrize("is_coroutine", [False, True])
async def test_the_log_shows_where_the_application_hangs(tmp_path, caplog, is_coroutine):
    released = threading.Event()

    def hang_here(block, certificate):
        released.wait(120)

    async def hang_here_too(block, certificate):
        while not released.is_set():
            await anyio.sleep(0.01)

    caplog.set_level(logging.WARNING)
    application = Ticker(tmp_path)
    application.commit = hang_here_too if is_coroutine else hang_here
    async with LocalChain([application], leader_timeout_ms=20):
        try:
            with anyio.fail_after(120):
                while not any("in hang_here" in each for each in stacks(caplog)):
                    await anyio.sleep(0.01)
        finally:
            released.set()


async def test_systemd_learns_of_the_start_the_liveness_and_the_stop(tmp_path, monkeypatch):
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(address := f"{directory}/notify")  # `tmp_path` may be too long for a socket
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", address)
        monkeypatch.setenv("WATCHDOG_USEC", "40000")
        monkeypatch.delenv("WATCHDOG_PID", raising=False)
        received = []
        async with LocalChain([Ticker(tmp_path)]) as chain, process_health(chain.validators[0]):
            with anyio.fail_after(120), contextlib.suppress(BlockingIOError):
                while len(received) < 3:
                    await anyio.wait_readable(manager)
                    received.append(manager.recv(100))
                while True:
                    manager.recv(100)
        assert received == [b"READY=1", b"WATCHDOG=1", b"WATCHDOG=1"]
        with contextlib.suppress(BlockingIOError):
            while True:  # after STOPPING=1, systemd would kill a node that reopens with its next key
                assert manager.recv(100) == b"WATCHDOG=1"
    systemd.notify("READY=1")  # the manager is gone
    monkeypatch.setenv("WATCHDOG_PID", str(os.getpid() + 1))
    assert systemd.watchdog_s() == 0


def test_the_heap_stays_frozen_until_the_last_node_has_stopped():
    with frozen_heap():
        with frozen_heap():
            pass
        assert gc.get_freeze_count() > 10_000
    assert gc.get_freeze_count() < 10_000
