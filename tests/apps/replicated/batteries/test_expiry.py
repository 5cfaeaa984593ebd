"""The grace after an outage: opt-in, bounded, and granted once for each renewal."""

import pytest
from hypothesis import given, strategies as st

from bftkit import Rejected
from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.batteries.dictionary import Dict
from bftkit.apps.replicated.batteries.locks import Locks
from bftkit.apps.replicated.batteries.queue import Queue
from bftkit.apps.replicated.model.timers import TIMERS_PER_BLOCK
from tests.apps.replicated.batteries.timed import Timed

TTL_S, GRACE_S = 12, 5


class HeldKey(Timed):
    def __init__(self) -> None:
        super().__init__(Dict)

    def renew(self, grace: float = GRACE_S) -> None:
        self.call(Dict.put_for, "a", "up", TTL_S, grace)

    def is_held(self) -> bool:
        return self.call(Dict.swap, "a", "other", "") is not None


class HeldLock(Timed):
    def __init__(self) -> None:
        super().__init__(Locks)

    def renew(self, grace: float = GRACE_S) -> None:
        assert self.call(Locks.acquire, "a", "ann", TTL_S, grace).token == 1

    def is_held(self) -> bool:
        return self.call(Locks.acquire, "a", "bob", TTL_S) is None


class HeldJob(Timed):
    def __init__(self) -> None:
        super().__init__(Queue)
        self.call(Queue.push, "a", "")

    def renew(self, grace: float = GRACE_S) -> None:
        assert self.call(Queue.take, "a", TTL_S, grace, "ann").deliveries == 1

    def is_held(self) -> bool:
        return self.call(Queue.take, "a", TTL_S) is None


each_kind = pytest.mark.parametrize("kind", [HeldKey, HeldLock, HeldJob])
ENDS = {
    "an idle cluster": ([], 12),
    "slightly late timers": ([7], 12),
    "an outage": ([100], 105),
    "an outage until just before the expiry": ([11.9], 17),
    "blocks from the start and the middle of an outage": ([0, 8, 100], 105),
}
"""The times of the blocks after which timers run on time again, and when a dead holder's lease then ends."""


@each_kind
@pytest.mark.parametrize("case", ENDS)
def test_only_an_outage_extends_a_lease(kind, case):
    held, (times, end) = kind(), ENDS[case]
    held.renew()
    for held.seconds in times:
        assert held.is_held()
    held.run_until(end - 0.001)
    assert held.is_held()
    held.run_until(end)
    assert not held.is_held()


@each_kind
def test_each_renewal_gets_one_grace(kind):
    held = kind()
    for held.seconds in 0, 100, 200:
        held.renew()
    held.seconds = 300
    assert held.is_held()
    held.seconds = 400
    assert not held.is_held()


@each_kind
def test_the_latest_renewal_decides_whether_there_is_a_grace(kind):
    held = kind()
    held.renew()
    held.renew(grace=0)
    held.seconds = 100
    assert not held.is_held()


@each_kind
@pytest.mark.parametrize("grace", [-1, float("nan"), float("inf")])
def test_a_grace_is_bounded(kind, grace):
    with pytest.raises(Rejected, match="grace must be between"):
        kind().renew(grace)


def test_keys_do_not_flicker_while_their_timers_wait_for_a_block():
    store, count = Timed(Dict), 2 * TIMERS_PER_BLOCK
    store.block(*(encode_call(Dict.put_for, str(key), "", TTL_S, GRACE_S) for key in range(count)))
    store.seconds = 100
    for _ in range(3):
        store.block()
        assert len(store.call(Dict.scan, "", count)) == count


def test_the_timer_of_an_overwritten_key_does_not_affect_its_successor():
    held = HeldKey()
    held.call(Dict.put_for, "a", "old", 1)
    held.call(Dict.put, "a", "plain")
    held.renew()
    held.run_until(2)
    held.seconds = TTL_S
    assert held.is_held()


@pytest.mark.quick("HeldKey")
@pytest.mark.full
@each_kind
@given(steps=st.lists(st.tuples(st.integers(0, 20), st.booleans()), max_size=12))
def test_no_choice_of_block_times_shortens_a_lease_or_extends_it_twice(kind, steps):
    held, until, limit = kind(), TTL_S, None
    held.renew()
    for pause, renews in steps:
        held.seconds += pause
        is_first_overdue = limit is None and held.seconds >= until
        if not held.is_held():
            assert held.seconds >= (limit or until)
            assert not (is_first_overdue and pause > TTL_S / 2 + 1)
            return
        limit = held.seconds + GRACE_S if is_first_overdue else limit
        assert held.seconds < (limit or until)
        if renews:
            held.renew()
            until, limit = held.seconds + TTL_S, None
