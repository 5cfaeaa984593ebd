"""The sessions of one client spread its commands over the replicas."""

from collections import Counter

import pytest

from bftkit.app.execution.requests import OpenSession, SessionOpened, decode_request
from bftkit.client.admin_messages import CheckSession
from bftkit.client.config import ClientSettings
from bftkit.client.connector import Reachability
from bftkit.client.retry_policy import AVOIDED_AT_OPENING_MS, SessionPolicy
from bftkit.client.session_pool import SessionPool
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from tests.replication.replica.parts import CLIENT, DOMAIN


def open_pool(sessions: int, *, opened_at: int = 0, round_trip_ms: int = 0) -> SessionPool:
    """Return a pool that is connected to four replicas, whose answers to its openings come at a time."""
    quorum, names = Quorum.of(FaultModel.BYZANTINE, 4), ("n0", "n1", "n2", "n3")
    pool = SessionPool(CLIENT, DOMAIN, quorum, ClientSettings(sessions=sessions), Reachability(names))
    openings = [send for replica in range(4) for send in pool.on_connected(replica, 0)]
    pool.avoided.round_trips.latest_ms = dict.fromkeys(range(4), round_trip_ms)
    pool.on_tick(opened_at)
    for index, send in enumerate(openings):
        reply = SessionOpened(decode_request(send.data).nonce, (1, index))
        for replica in (1, 2):
            pool.on_reply(replica, reply, canonical(reply), opened_at)
    assert pool.is_open
    return pool


def receivers(pool: SessionPool, commands: int, now: int = 0) -> dict[int, int]:
    """Submit commands one after the other; return how many each replica gets."""
    pool.flush(now)
    sent = Counter[int]()
    for _ in range(commands):
        pool.next_session(now, 1).submit_one(b"command")
        sent.update(replica for send in pool.flush(now) for replica in send.replicas)
    return dict(sent)


@pytest.mark.parametrize(
    ("sessions", "down", "expected"),
    [
        (4, (), {0: 3, 1: 3, 2: 3, 3: 3}),
        (4, (3,), {0: 4, 1: 4, 2: 4}),
        (2, (1,), {0: 6, 2: 6}),
        (2, (0, 1), {2: 12}),
        (1, (0,), {1: 12}),
    ],
)
def test_the_load_of_replicas_that_are_down_is_spread_evenly(sessions, down, expected):
    pool = open_pool(sessions)
    for replica in down:
        pool.on_disconnected(replica, 0)
    assert receivers(pool, 12) == expected


def test_a_replica_that_was_slow_to_open_a_session_soon_gets_commands_again():
    late = SessionPolicy().open_retry_ms
    assert receivers(open_pool(1, opened_at=late), 1, late) == {1: 1}
    pool = open_pool(1, opened_at=late)
    pool.on_tick(late + AVOIDED_AT_OPENING_MS)
    assert receivers(pool, 1, late + AVOIDED_AT_OPENING_MS) == {0: 1}


IDLE_MS = SessionPolicy().confirm_after_ms


def check_after_a_pause(pool: SessionPool, now: int = IDLE_MS) -> bytes:
    pool.next_session(now, 1).submit_one(b"command")
    assert [type(decode_request(send.data)) for send in pool.flush(now)] == [OpenSession]
    (check,) = pool.new_checks
    return canonical(check)


def test_an_idle_session_resumes_once_a_quorum_and_its_contact_have_confirmed_it():
    for replicas, behind in (((0, 1, 1, 2), ()), ((1, 2, 3, 0), ()), ((0, 1, 2, 3), (2,))):
        pool = open_pool(1)
        pool.avoided.unavailable.update(behind)
        check = check_after_a_pause(pool)
        assert [len(pool.on_checked(replica, check, IDLE_MS)) for replica in replicas] == [0, 0, 0, 1]


def test_only_responses_to_the_latest_check_confirm_a_session():
    pool = open_pool(1)
    check = check_after_a_pause(pool)
    for body in (b"", canonical(CheckSession((1, 0), 0))):
        assert not any(pool.on_checked(replica, body, IDLE_MS) for replica in range(4))
    pool.close(IDLE_MS)
    assert not any(pool.on_checked(replica, check, IDLE_MS) for replica in range(4))


def test_an_opening_that_is_slow_because_of_long_links_keeps_its_replica():
    assert receivers(open_pool(1, opened_at=1_000, round_trip_ms=200), 1, 1_000) == {0: 1}
