"""`Lock` and `pop` in threads: one block at a time, a signal in place of a cancellation, and closed clients."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from bftkit import NotReady, SystemClock
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.lock import LockLost
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Queue
from bftkit.batteries.store import Store
from bftkit.blocking import Client, Lock, Node, pop

pytestmark = pytest.mark.network
HANG_S = 60
LONG_S = 3_600


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lock") / "net"
    write_testnet(directory, NewCluster(replicas=1, engine="raft", base_port=0))
    return directory


@pytest.fixture(scope="module")
def node(net):
    with Node.open(str(net / "n0/bftkit.toml"), Store()) as node:
        yield node


class Jumping(SystemClock):
    """A clock that jumps ahead after it was read once."""

    has_jumped = False

    def wall_time(self):
        ahead, self.has_jumped = timedelta(days=self.has_jumped), True
        return datetime.now(UTC) + ahead


def test_threads_take_turns_and_an_error_releases_the_lock(node):
    inside, tokens = threading.Lock(), []

    def work(_):
        with Lock(node, "turns", ttl=LONG_S) as lease:
            assert inside.acquire(blocking=False)
            tokens.append(node.call(Locks.lease, "turns").token)
            assert tokens[-1] == lease.token
            inside.release()

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(work, range(6), timeout=HANG_S))
    assert tokens == sorted(set(tokens))
    lock = Lock(node, "turns", ttl=LONG_S)
    with pytest.raises(KeyError), lock:  # the block is what is tested
        with pytest.raises(RuntimeError, match="in use"):
            lock.__enter__()
        raise KeyError
    assert node.call(Locks.lease, "turns") is None
    assert not lock.lost.is_set()


def test_a_block_is_told_to_stop_and_its_lease_stays_until_it_has(node):
    lock = Lock(node, "told", ttl=2, clock=Jumping())
    with pytest.raises(LockLost), lock as lease:  # the block is what is tested
        node.call(Locks.renew, "told", lease.token, LONG_S)
        assert lock.lost.wait(HANG_S)
        for _ in range(2):  # a release would be ordered by the time of the second one
            assert node.call(Locks.renew, "told", lease.token, LONG_S)
    assert node.call(Locks.lease, "told") is None


def test_closing_a_client_ends_the_wait_of_one_lock_and_tells_the_block_of_another(net, node):
    with Client.open(net) as client, ThreadPoolExecutor(1) as threads:
        lock = Lock(client, "closed", ttl=LONG_S)
        with pytest.raises(LockLost, match="was closed"), lock as lease:  # the block is what is tested
            waiting = threads.submit(Lock(client, "closed").__enter__)
            client.call(Locks.renew, "closed", lease.token, LONG_S)
            client.close()
            assert lock.lost.is_set()
            assert isinstance(waiting.exception(HANG_S), NotReady)
    assert node.call(Locks.lease, "closed").token == lease.token
    with pytest.raises(NotReady, match="closed"):
        lock.__enter__()


def test_ctrl_c_ends_the_wait(node):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    interrupt = threading.Timer(0.1, signal.pthread_kill, (threading.main_thread().ident, signal.SIGINT))
    lock = Lock(node, "interrupted", ttl=LONG_S)
    try:
        with Lock(node, "interrupted", ttl=LONG_S), pytest.raises(KeyboardInterrupt):  # the wait is what is tested
            interrupt.start()
            lock.__enter__()
    finally:
        signal.signal(signal.SIGINT, before)
    with Lock(node, "interrupted", ttl=LONG_S):
        pass


def test_threads_wait_for_jobs_until_their_client_is_closed(net, node):
    with ThreadPoolExecutor(2) as threads:
        with Client.open(net) as client:
            waiting = [threads.submit(pop, client, queue, ttl=LONG_S) for queue in ("empty", "mail")]
            node.call(Queue.push, "mail", "hello")
            assert waiting[1].result(HANG_S).payload == "hello"
        assert isinstance(waiting[0].exception(HANG_S), NotReady)
