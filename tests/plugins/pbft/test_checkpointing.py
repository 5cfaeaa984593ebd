"""Water marks, forgetting, catching up (PBFT §4.3)."""

from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable
from bftkit.core.outputs import FetchBatches, Persist
from bftkit_pbft.messages import CompactedState, Prepare, PrePrepare, proposal_digest
from tests.plugins.pbft.lone import Lone, batch, commits, sent, view_change
from tests.plugins.pbft.parts import checkpoint_at

A, B = batch("a"), batch("b")


def stable(replica: Lone, position: int) -> list:
    return replica.step(CheckpointStable(replica.now, checkpoint_at(position, [0, 1, 2], 4)))


def ordered(count: int, **options) -> Lone:
    replica = Lone(interval=4, **options)
    for position in range(1, count + 1):
        replica.order(position, batch(f"b{position}", position % 4))
    return replica


def test_a_stable_checkpoint_discards_what_lies_below():
    replica = ordered(6)
    out = stable(replica, 4)
    assert sorted(replica.state.slots) == [5, 6]
    assert [one.replaces_earlier for one in out if isinstance(one, Persist)] == [True]
    assert isinstance(replica.records[0], CompactedState)


def test_an_older_checkpoint_changes_nothing():
    replica = ordered(8)
    stable(replica, 8)
    assert not stable(replica, 4)
    assert replica.state.low == 8


def test_proposals_that_waited_for_the_window_are_voted_for_when_it_moves():
    replica = ordered(8, window_factor=2)
    replica.have(A)
    assert not sent(replica.hear(0, PrePrepare(0, 9, (A,))), Prepare)
    assert [one.position for one in sent(stable(replica, 4), Prepare)] == [9]


def test_a_primary_goes_on_when_the_window_moves_but_skips_what_the_host_has_withdrawn():
    primary, refs = Lone(own=0, interval=2, window_factor=2), [batch(f"b{index}") for index in range(7)]
    primary.offer(*refs)
    for position in range(1, 5):
        primary.order(position, refs[position - 1])
    assert primary.engine.status().waiting_for == "a stable checkpoint above 0: the window is full"
    primary.step(BatchesAvailable(primary.now, (refs[5],), decided=True))
    assert sent(stable(primary, 4), PrePrepare) == [PrePrepare(0, 5, (refs[4],)), PrePrepare(0, 6, (refs[6],))]


def test_what_lies_below_the_water_mark_is_ignored():
    replica = ordered(4)
    stable(replica, 4)
    assert not replica.hear(0, PrePrepare(0, 3, (A,)))
    assert not replica.state.slots


def test_memory_stays_within_the_window():
    replica = Lone(interval=4)
    for position in range(1, 101):
        replica.order(position, batch(f"b{position}", position % 4))
        if position % 4 == 0:
            stable(replica, position)
    assert not replica.state.slots
    assert len(replica.records) == 1


def test_catching_up_skips_positions():
    replica = Lone(interval=4)
    replica.have(A, B)
    replica.step(CaughtUp(0, 3, (A,), None))
    assert replica.engine.status().position == 3
    assert commits(replica.order(4, B)) == [4]


def test_catching_up_keeps_prepared_certificates():
    """Until a checkpoint is stable, a VIEW-CHANGE must contain them, even if all members have executed them."""
    replica = Lone(own=3, interval=4)
    replica.have(A)
    replica.hear(0, PrePrepare(0, 1, (A,)))
    for index in (0, 2):
        replica.hear(index, Prepare(0, 1, proposal_digest((A,))))
    replica.step(CaughtUp(0, 2, (A,), None))
    replica.hear(0, view_change(0, 1))
    replica.hear(2, view_change(2, 1))
    assert replica.state.own_view_change is not None
    assert [proof.position for proof in replica.state.own_view_change.prepared] == [1]


def test_catching_up_hands_out_what_was_decided_above():
    replica = Lone()
    replica.order(3, A)
    assert commits(replica.step(CaughtUp(0, 2, (), None))) == [3]


def test_catching_up_ends_the_retransmission_of_a_position():
    replica = Lone()
    replica.have(A)
    replica.hear(0, PrePrepare(0, 1, (A,)))
    replica.step(CaughtUp(0, 1, (B,), None))
    assert not replica.fire("retransmit", after=250)
    assert not replica.state.armed


def test_the_past_is_not_caught_up_with():
    replica = ordered(3)
    assert not replica.step(CaughtUp(0, 2, (), None))
    assert replica.engine.status().position == 3


def test_a_late_proposal_for_a_committed_position_does_not_count_as_certified():
    """The request names the proposer, because the decision at that position may be another batch."""
    backup = Lone(interval=4)
    backup.step(CaughtUp(backup.now, 3, (), None))
    for position in (1, 2, 3):
        outputs = backup.hear(0, PrePrepare(0, position, (batch(f"late{position}"),)))
        assert [one.proposer for one in outputs if isinstance(one, FetchBatches)] == [0]


def test_a_late_proposal_of_what_was_committed_still_gets_a_vote():
    backup = Lone(interval=4)
    backup.step(CaughtUp(backup.now, 1, (A,), None))
    (fetch,) = (one for one in backup.hear(0, PrePrepare(0, 1, (A,))) if isinstance(one, FetchBatches))
    assert sent(backup.step(BatchesAvailable(backup.now, fetch.refs, decided=True)), Prepare)
