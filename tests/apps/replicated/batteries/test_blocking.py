"""Locks and jobs in threads: one block at a time, a signal in place of a cancellation, and closed clients."""

import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from anyio.from_thread import start_blocking_portal

from bftkit import NotReady, query
from bftkit.apps.replicated import BlockingClient
from bftkit.apps.replicated.batteries import BlockingLock, LockLost, Locks, Queue, blocking_pop
from tests.apps.replicated.client.parts import served

pytestmark = pytest.mark.network
HANG_S = 60
LONG_S = 3_600


class Waiting(Locks, Queue):
    @query
    def waiters(self, name: str) -> int:
        return sum(key[0] == name for key in self.lock_waiters)


@pytest.fixture(scope="module")
def net():
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(served(Waiting, nodes=1)) as chain:
        yield lambda: BlockingClient(chain.urls, chain.token).within(HANG_S)


@pytest.fixture(scope="module")
def shared(net):
    with net() as client:
        yield client


class Jumping:
    """A clock that jumps ahead when the test says so."""

    ahead_s = 0

    def __call__(self):
        return time.time() + self.ahead_s


def test_threads_take_turns_and_an_error_releases_the_lock(shared):
    inside, tokens = threading.Lock(), []

    def work(_):
        with BlockingLock(shared, "turns", ttl=LONG_S) as lease:
            assert inside.acquire(blocking=False)
            tokens.append(shared.call(Locks.lease, "turns").token)
            assert tokens[-1] == lease.token
            inside.release()

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(6), timeout=HANG_S))
    assert tokens == sorted(set(tokens))
    lock = BlockingLock(shared, "turns", ttl=LONG_S)
    with pytest.raises(KeyError), lock:  # the block is what is tested
        with pytest.raises(RuntimeError, match="in use"):
            lock.__enter__()
        raise KeyError
    assert shared.call(Locks.lease, "turns") is None
    assert not lock.lost.is_set()


def test_a_block_is_told_to_stop_and_its_lease_stays_until_it_has(shared):
    lock = BlockingLock(shared, "told", ttl=LONG_S, clock=(clock := Jumping()))
    with pytest.raises(LockLost), lock as lease:  # the block is what is tested
        clock.ahead_s = 2 * LONG_S
        assert lock.lost.wait(HANG_S)
        for _ in range(2):  # a release would be ordered by the time of the second one
            assert shared.call(Locks.renew, "told", lease.token, LONG_S)
    assert shared.call(Locks.lease, "told") is None


def test_closing_a_client_ends_the_wait_of_one_lock_and_tells_the_block_of_another(net, shared):
    with net() as client, ThreadPoolExecutor(1) as threads:
        lock = BlockingLock(client, "closed", ttl=LONG_S)
        with pytest.raises(LockLost, match="was closed"), lock as lease:  # the block is what is tested
            waiting = threads.submit(BlockingLock(client, "closed").__enter__)
            client.call(Locks.renew, "closed", lease.token, LONG_S)
            client.close()
            assert lock.lost.is_set()
            with pytest.raises(NotReady):
                waiting.result(HANG_S)
    assert shared.call(Locks.lease, "closed").token == lease.token
    with pytest.raises(NotReady, match="closed"):
        lock.__enter__()


def test_ctrl_c_ends_the_wait(shared):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)

    def interrupt_the_waiter():
        next(count for count in shared.watch(Waiting.waiters, "interrupted") if count)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    interrupt = threading.Thread(target=interrupt_the_waiter)
    lock = BlockingLock(shared, "interrupted", ttl=LONG_S)
    try:
        with (
            BlockingLock(shared, "interrupted", ttl=LONG_S),
            pytest.raises(KeyboardInterrupt),
        ):  # the wait is what is tested
            interrupt.start()
            lock.__enter__()
    finally:
        signal.signal(signal.SIGINT, before)
    with BlockingLock(shared, "interrupted", ttl=LONG_S):
        pass


def test_threads_wait_for_jobs_until_their_client_is_closed(net, shared):
    with ThreadPoolExecutor(2) as threads:
        with net() as client:
            waiting = [threads.submit(blocking_pop, client, queue, ttl=LONG_S) for queue in ("empty", "mail")]
            shared.call(Queue.push, "mail", "hello")
            assert waiting[1].result(HANG_S).payload == "hello"
        with pytest.raises(NotReady):
            waiting[0].result(HANG_S)


@pytest.mark.processes
def test_a_forked_process_gets_a_thread_of_its_own_and_an_open_client_does_not_delay_the_exit(shared):
    program = """
import os, sys
from bftkit.apps.replicated import BlockingClient
from bftkit.apps.replicated.batteries import BlockingLock, Locks

client = BlockingClient(*sys.argv[1:]).within(60)
with BlockingLock(client, "parent", ttl=3_600) as lease:
    if not os.fork():
        with BlockingLock(client, "child", ttl=3_600):
            pass
    else:
        assert os.wait()[1] == 0
        assert client.call(Locks.lease, "parent") == lease
"""
    own = shared._client
    subprocess.run([sys.executable, "-c", program, *own._route.urls, own._token], check=True, timeout=5 * HANG_S)
