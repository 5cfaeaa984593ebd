"""An epoch without commits: members wait together, pause voting, and resume."""

from __future__ import annotations

import pytest
from hypothesis import given, strategies as st

from bftkit.replication.replica.epochs.stall_detector import (
    PAUSE_ANNOUNCED_FOR,
    PAUSE_KEPT_FOR,
    PAUSE_VALID_FOR,
    STALL_VALID_FOR,
    StallDetector,
)

PERIOD_MS = 100
PATIENCE_MS = 1_000
ENOUGH = 3
CYCLE_MS = PATIENCE_MS + (PAUSE_ANNOUNCED_FOR + PAUSE_KEPT_FOR) * PERIOD_MS


def wait(
    stall: StallDetector, since: int, until: int, members: int = ENOUGH, *, voting_paused: bool = False
) -> list[int]:
    """Let members repeat that they wait; return when one might have signed."""
    signed = []
    for now in range(since, until, PERIOD_MS):
        for member in range(members):
            stall.on_no_progress(member, now, voting_paused=voting_paused)
        if stall.update(now, ENOUGH, PATIENCE_MS):
            signed.append(now)
    return signed


def test_no_member_signs_before_a_quorum_has_waited_and_paused():
    stall = StallDetector(4, PERIOD_MS)
    assert wait(stall, 0, PATIENCE_MS) == []
    assert not stall.voting_paused
    assert wait(stall, PATIENCE_MS, PATIENCE_MS + 300) == []
    assert stall.voting_paused
    assert stall.pause_is_announced(PATIENCE_MS + 300)
    assert wait(stall, PATIENCE_MS + 300, PATIENCE_MS + 400, voting_paused=True) == [PATIENCE_MS + 300]


def test_too_few_stalled_members_are_no_reason_to_pause():
    stall = StallDetector(4, PERIOD_MS)
    wait(stall, 0, 5 * PATIENCE_MS, ENOUGH - 1)
    assert not stall.voting_paused


def test_a_report_of_no_progress_expires():
    stall = StallDetector(4, PERIOD_MS)
    wait(stall, 0, PATIENCE_MS)
    assert not stall.update(PATIENCE_MS + STALL_VALID_FOR * PERIOD_MS + 1, ENOUGH, PATIENCE_MS)
    assert not stall.voting_paused, "the time begins anew"


def test_a_report_of_a_pause_expires():
    stall = StallDetector(4, PERIOD_MS)
    wait(stall, 0, PATIENCE_MS + PERIOD_MS)
    wait(stall, PATIENCE_MS + PERIOD_MS, PATIENCE_MS + 2 * PERIOD_MS, ENOUGH - 1, voting_paused=True)
    stall.on_no_progress(ENOUGH, PATIENCE_MS + PERIOD_MS, voting_paused=True)
    later = PATIENCE_MS + PERIOD_MS + PAUSE_VALID_FOR * PERIOD_MS
    assert stall.update(later, ENOUGH, PATIENCE_MS)
    assert not stall.update(later + 1, ENOUGH, PATIENCE_MS)


def test_a_member_that_paused_alone_announces_the_end_of_its_pause_before_it_resumes():
    stall = StallDetector(4, PERIOD_MS)
    wait(stall, 0, PATIENCE_MS + PERIOD_MS)
    silent_from = PATIENCE_MS + PAUSE_ANNOUNCED_FOR * PERIOD_MS
    assert wait(stall, PATIENCE_MS + PERIOD_MS, silent_from + PERIOD_MS) == []
    assert stall.voting_paused
    assert not stall.pause_is_announced(silent_from)
    assert wait(stall, silent_from + PERIOD_MS, silent_from + 2 * PERIOD_MS, voting_paused=True) == [], "too late"
    wait(stall, silent_from + 2 * PERIOD_MS, silent_from + PAUSE_KEPT_FOR * PERIOD_MS + PERIOD_MS)
    assert not stall.voting_paused


class Waiter:
    """A member that repeats its word every period, at moments of its own; it holds still since a given time."""

    def __init__(self, own: int, offset: int, holds_since: int | None) -> None:
        self.own, self.offset, self.signed_at = own, offset, None
        self.stall = StallDetector(4, PERIOD_MS)
        self.stall._own_pause_since = holds_since

    def turn(self, now: int, waiters: list[Waiter]) -> None:
        word = self.stall.announcement(now) if self.signed_at is None else True
        for waiter in waiters:
            if word is not None:
                waiter.stall.on_no_progress(self.own, now, voting_paused=word)
        if self.signed_at is None and self.stall.update(now, ENOUGH, PATIENCE_MS):
            self.signed_at = now


@pytest.mark.full
@given(
    st.lists(
        st.tuples(st.integers(0, PERIOD_MS - 1), st.none() | st.integers(-CYCLE_MS, 0)),
        min_size=ENOUGH,
        max_size=ENOUGH,
    ),
    st.booleans(),
)
def test_members_that_pause_at_different_times_come_to_pause_together(starts, a_liar_helps):
    waiters = [Waiter(own, *start) for own, start in enumerate(starts)]
    for now in range(4 * CYCLE_MS):
        for waiter in waiters:
            if now % PERIOD_MS == waiter.offset:
                waiter.turn(now, waiters)
        if a_liar_helps and now < CYCLE_MS:
            waiters[0].stall.on_no_progress(3, now, voting_paused=False)
    assert all(waiter.signed_at is not None for waiter in waiters)
