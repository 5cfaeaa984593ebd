"""A PBFT replica that a NEW-VIEW has left more than a window behind."""

from __future__ import annotations

import pytest

from bftkit.core.inputs import CheckpointStable
from bftkit.core.outputs import Broadcast, Send, StartCatchUp
from bftkit_pbft.messages import FetchNewView, FetchViewChange, ViewChangeCopy
from bftkit_pbft.request_timers import RETRANSMIT, WATCH
from tests.plugins.pbft.lone import Lone, prepared_at, sent, view_change
from tests.plugins.pbft.parts import checkpoint_at
from tests.plugins.pbft.test_new_view import A, told

INTERVAL = 4
WINDOW = Lone(interval=INTERVAL).state.window
TOO_FAR = WINDOW + INTERVAL
MINUTE_MS = 60_000


def behind_by(positions: int) -> Lone:
    """A backup that has executed nothing, in view 1, which begins at a checkpoint with one undecided position."""
    backup = Lone(own=3, interval=INTERVAL)
    backup.have(A)
    ahead = view_change(0, 1, prepared_at(0, positions + 1, [A]), checkpoint=checkpoint_at(positions, [0, 1, 2], 4))
    told(backup, 1, {0: ahead, 1: view_change(1, 1), 2: view_change(2, 1)})
    assert backup.state.low == positions
    return backup


@pytest.mark.parametrize("timer", [RETRANSMIT, WATCH])
@pytest.mark.parametrize(("positions", "sends"), [(WINDOW, True), (TOO_FAR, False)])
def test_it_draws_no_replies_that_it_would_ignore(timer, positions, sends):
    out = behind_by(positions).fire(timer, after=MINUTE_MS)
    assert any(isinstance(one, Broadcast | Send) for one in out) == sends


def test_it_keeps_asking_for_the_state():
    out = behind_by(TOO_FAR).fire(RETRANSMIT, after=MINUTE_MS)
    assert [one.position for one in out if isinstance(one, StartCatchUp)] == [TOO_FAR]


def test_it_serves_the_view_changes_that_its_new_view_names():
    backup = behind_by(TOO_FAR)
    name = backup.state.new_view.votes[0]
    assert sent(backup.hear(2, FetchViewChange(view=1, signer=name.signer, digest=name.digest)), ViewChangeCopy)


def test_its_status_blames_no_peer():
    status = behind_by(TOO_FAR).engine.status()
    assert "by execution or state transfer" in status.waiting_for
    assert status.waiting_on == (3,)


def test_it_asks_once_for_later_views_as_soon_as_it_is_within_a_window():
    backup = behind_by(TOO_FAR + INTERVAL)
    checkpoints = [checkpoint_at(count * INTERVAL, [0, 1, 2], 4) for count in (1, 2, 3)]
    asked = [sent(backup.step(CheckpointStable(backup.now, one)), FetchNewView) for one in checkpoints]
    assert asked == [[], [FetchNewView(2)], []]
