"""A PBFT replica that a NEW-VIEW has left more than a window behind."""

from __future__ import annotations

import pytest

from bftkit.core.outputs import Broadcast, Send, StartCatchUp
from bftkit_pbft.messages import CompactedState, FetchNewView, FetchViewChange, NewViewCopy, Suspect, ViewChangeCopy
from bftkit_pbft.state import RETRANSMIT
from tests.plugins.pbft.lone import Lone, prepared_at, sent, view_change
from tests.plugins.pbft.parts import checkpoint_at
from tests.plugins.pbft.test_checkpointing import stable
from tests.plugins.pbft.test_new_view import A, told
from tests.plugins.test_lagging_member import LaggingGroup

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


@pytest.mark.parametrize(("positions", "sends"), [(WINDOW, True), (TOO_FAR, False)])
def test_it_draws_no_replies_that_it_would_ignore(positions, sends):
    out = behind_by(positions).fire(RETRANSMIT, after=MINUTE_MS)
    assert any(isinstance(one, Broadcast | Send) for one in out) == sends


def test_it_still_suspects_the_primary():
    backup = behind_by(TOO_FAR)
    assert sent(backup.suspect(), Suspect) == [Suspect(1)]
    assert sent(backup.fire(RETRANSMIT, after=MINUTE_MS), Suspect) == [Suspect(1)]


def test_it_keeps_asking_for_the_state():
    out = behind_by(TOO_FAR).fire(RETRANSMIT, after=MINUTE_MS)
    assert [one.position for one in out if isinstance(one, StartCatchUp)] == [TOO_FAR]


def test_it_serves_its_new_view_and_the_view_changes_that_it_names():
    backup = behind_by(TOO_FAR)
    assert sent(backup.hear(2, FetchNewView(1)), NewViewCopy)
    name = backup.state.new_view.votes[0]
    assert sent(backup.hear(2, FetchViewChange(view=1, signer=name.signer, digest=name.digest)), ViewChangeCopy)


def test_its_status_blames_no_peer():
    status = behind_by(TOO_FAR).engine.status()
    assert "by execution or catch-up" in status.waiting_for
    assert status.waiting_on == (3,)


def test_it_asks_once_for_later_views_as_soon_as_it_is_within_a_window():
    backup = behind_by(TOO_FAR + INTERVAL)
    asked = [sent(stable(backup, count * INTERVAL), FetchNewView) for count in (1, 2, 3)]
    assert asked == [[], [FetchNewView(2)], []]


def test_a_primary_enters_the_newest_view_of_an_idle_group_once_it_has_caught_up():
    group = LaggingGroup("pbft")
    group.order(4)
    primary = group.lagging = group.instances[1]
    group.order(2 * TOO_FAR)
    for _ in range(2):
        group.replace_leader()
    newest_view = group.instances[0].engine.view
    assert primary.engine.state.is_left_behind
    assert newest_view > primary.engine.view == 1

    group.lagging = None
    group.run(3_000)
    assert {instance.engine.view for instance in group.instances} == {newest_view}


@pytest.mark.parametrize(("positions", "view"), [(WINDOW, 2), (TOO_FAR, 1)])
def test_it_follows_no_view_change(positions, view):
    backup = behind_by(positions)
    told(backup, 2, {signer: view_change(signer, 2) for signer in range(3)})
    assert backup.state.view == view


@pytest.mark.parametrize(("executed", "is_left_behind"), [(INTERVAL, True), (2 * INTERVAL, False)])
def test_one_record_keeps_its_water_marks_and_its_vote_across_a_restart(executed, is_left_behind):
    low = TOO_FAR + INTERVAL
    backup = behind_by(low)
    stable(backup, executed)
    assert [type(record) for record in backup.records] == [CompactedState]
    state = Lone(
        own=3, interval=INTERVAL, records=backup.records, checkpoint=checkpoint_at(executed, [0, 1, 2], 4)
    ).state
    assert (state.view, state.low, state.committed, state.is_left_behind) == (1, low, executed, is_left_behind)
    assert (state.slots[low + 1].refs, state.slots[low + 1].voted) == ((A,), True)
