"""An interruption ends its query, and changes nothing that a command could observe."""

import gc
import sys
import threading
from types import ModuleType

import pytest

from bftkit import Replicated, command, encode_call, query
from bftkit.app.execution.user_code import INTERRUPTED, CommandRunner
from bftkit.app.typed.machine import TypedMachine
from bftkit.node.health.interruption import Interrupter
from bftkit.node.health.safe_points import OwnCode

BEGUN, LOCK = threading.Event(), threading.Lock()
STOP, CACHE, ROUNDS = [], [], {"many": 10**12}


def wait():
    BEGUN.set()
    for _ in range(ROUNDS["many"]):
        if STOP:
            break


def wait_for_lock():
    BEGUN.set()
    with LOCK:
        pass


def depth(then):
    if then is not None:
        return then()
    try:
        return depth(None) + 1
    except RecursionError:
        return 0


class Awkward(Replicated):
    @command
    def cached(self) -> list[int]:
        return CACHE

    @query
    def fill_cache(self) -> None:
        CACHE.append(1)
        wait()
        CACHE.append(2)

    @query
    def locked_for(self) -> None:
        with LOCK:
            BEGUN.set()
            for _ in range(10**12):
                if STOP:
                    break

    @query
    def locked_while(self) -> None:
        BEGUN.set()
        with LOCK:
            while True:
                if STOP:
                    break

    @query
    def retry(self) -> None:
        while True:
            try:
                return wait()
            except BaseException:
                BEGUN.set()

    @query
    def clean_up(self) -> None:
        try:
            wait()
        finally:
            wait()

    @query
    def shares_a_function(self) -> None:
        depth(wait_for_lock)


def ends(method, attempts=20_000, meanwhile=bool):
    """Return whether a query ends before it is told to stop."""
    machine, results = TypedMachine(Awkward()), []
    runner, interrupter = CommandRunner(machine), Interrupter(machine)
    for each in BEGUN, STOP, CACHE:
        each.clear()
    thread = threading.Thread(target=lambda: results.extend((runner.query(encode_call(method), 0), wait())))
    thread.start()
    assert BEGUN.wait(120)
    running = runner.running_query
    for _ in range(attempts):
        interrupter.interrupt(running)
        thread.join(0.001)
        if has_ended := running.thread is None:
            break
    meanwhile()
    STOP.append(True)
    thread.join()
    assert results == [INTERRUPTED, None]
    assert gc.isenabled()
    return has_ended


def test_the_update_of_a_module_level_cache_is_completed():
    ends(Awkward.fill_cache, 20)
    assert CACHE == [1, 2]


@pytest.mark.parametrize("method", [Awkward.locked_for, Awkward.locked_while])
def test_an_interrupted_loop_releases_its_lock(method):
    assert ends(method)
    assert not LOCK.locked()


def test_a_query_that_retries_after_any_exception_ends():
    assert ends(Awkward.retry)


def test_the_cleanup_after_an_interruption_is_not_interrupted():
    assert not ends(Awkward.clean_up, 20)


def test_other_threads_keep_their_stack_depth_during_an_interruption():
    depths = []

    def measure():
        depths.append(depth(None))
        LOCK.release()

    for method in Awkward.fill_cache, Awkward.shares_a_function:
        LOCK.acquire()
        ends(method, 10, measure)
    assert depths[0] == depths[1]


@pytest.mark.parametrize(("directory", "count"), [("/srv/shop", 1), ("/venv/site-packages", 0)])
def test_modules_next_to_the_application_are_its_own_unless_they_are_installed(monkeypatch, directory, count):
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    module.__file__ = f"{directory}/shop.py"

    def helper():
        return OwnCode(["shop"]).interruptible(sys._getframe())

    helper.__code__ = helper.__code__.replace(co_filename=f"{directory}/helpers.py")
    assert len(helper()) == count
