"""Leases: one holder at a time, until the end that it was told, and with rising tokens."""

import pytest
from hypothesis import given, strategies as st

from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.batteries.locks import Lease, Locks
from bftkit.apps.replicated.model.timers import TIMERS_PER_BLOCK
from tests.apps.replicated.batteries.timed import Timed, at


def test_a_lock_has_one_holder_and_each_new_lease_a_higher_token():
    locks = Timed(Locks)
    assert locks.call(Locks.acquire, "a", "eve", 5) == Lease("eve", 1, at(5))
    locks.seconds = 4.999
    assert locks.call(Locks.acquire, "a", "bob", 5) is None
    locks.seconds = 5
    assert locks.call(Locks.acquire, "a", "bob", 5) == Lease("bob", 2, at(10))
    assert locks.call(Locks.acquire, "a", "bob", 7) == Lease("bob", 2, at(12))
    assert locks.call(Locks.release, "a", 2)
    assert locks.runner.next_due_ms() is None
    assert locks.call(Locks.acquire, "a", "bob", 5).token == 3


def test_an_old_token_neither_renews_nor_releases():
    locks = Timed(Locks)
    locks.call(Locks.acquire, "a", "eve", 5)
    locks.seconds = 5
    lease = locks.call(Locks.acquire, "a", "bob", 5)
    assert (locks.call(Locks.renew, "a", 1, 60), locks.call(Locks.release, "a", 1)) == (None, False)
    assert locks.call(Locks.lease, "a") == lease


def test_a_renewal_never_shortens_a_lease_and_an_idle_cluster_ends_it():
    locks = Timed(Locks)
    locks.call(Locks.acquire, "a", "eve", 5)
    assert locks.call(Locks.renew, "a", 1, 10) == locks.call(Locks.renew, "a", 1, 1) == Lease("eve", 1, at(10))
    locks.idle_until(9.999)
    assert locks.call(Locks.lease, "a") == Lease("eve", 1, at(10))
    locks.idle_until(10)
    assert (locks.call(Locks.lease, "a"), len(locks.application.leases), locks.runner.next_due_ms()) == (None, 0, None)


def test_a_late_timer_neither_prolongs_its_lease_nor_ends_the_next():
    locks = Timed(Locks)
    locks.block(*(encode_call(Locks.acquire, str(number), "ann", 1) for number in range(2 * TIMERS_PER_BLOCK)))
    old = locks.call(Locks.acquire, "a", "eve", 5)
    locks.seconds = 5
    assert locks.call(Locks.renew, "a", old.token, 5) is None
    assert "a" in locks.application.leases
    new = locks.call(Locks.acquire, "a", "bob", 5)
    locks.idle_until(9)
    assert locks.call(Locks.lease, "a") == new == Lease("bob", old.token + 1, at(10))


STEPS = st.tuples(st.sampled_from(["acquire", "renew", "release"]), st.integers(0, 2), st.integers(1, 3))


@pytest.mark.full
@given(st.lists(st.tuples(STEPS, st.integers(0, 2)), max_size=20))
def test_no_two_holders_are_ever_told_that_they_have_the_lock(steps):
    locks, told = Timed(Locks), dict[str, Lease]()
    for (action, number, ttl), pause in steps:
        locks.seconds += pause
        holder = str(number)
        if action == "acquire":
            lease = locks.call(Locks.acquire, "a", holder, ttl)
        elif holder not in told:
            continue
        elif action == "renew":
            lease = locks.call(Locks.renew, "a", told[holder].token, ttl)
        else:
            locks.call(Locks.release, "a", told.pop(holder).token)
            continue
        if lease is not None:
            others = [each for each in told.values() if each.holder != holder]
            assert all(each.until <= at(locks.seconds) and each.token < lease.token for each in others)
            told[holder] = lease
