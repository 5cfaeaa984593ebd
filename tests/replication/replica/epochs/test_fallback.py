"""The fallback: an epoch without commits is abandoned if that is safe, and only then."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from bftkit.core.engine import EngineStatus
from bftkit.core.inputs import BatchesAvailable, EpochEnded
from bftkit.replication.replica.messages import NoProgress, StallPhase, TransitionVote
from tests.replication.replica.epochs.changes import Journey, bare, next_config, with_fallback
from tests.replication.replica.parts import open_session

PATIENCE_MS = 2_000
MEMBERS = range(4)


def begin(net: Journey, *voters: int, by: Any = None) -> None:
    """Go on with an engine that may be given up; some members have voted for something in it."""
    genesis = net[0].replica.settings.genesis
    net.change(by, config=with_fallback(genesis, PATIENCE_MS / 1_000), allow_missing=True, allow_downgrade=True)
    for own in MEMBERS if by is None else by:
        net[own].engine.status_now = EngineStatus(0, 0, 2, "normal", has_voted=own in voters)


def wait(net: Journey, periods: int = 12) -> None:
    net.tick(periods)


def test_the_group_returns_to_the_fallback_engine():
    net = Journey()
    begin(net)
    net[1].request(open_session())
    net.run()
    wait(net)
    assert net.epochs == [2] * 4
    (late,) = net[1].replica.tracks.undecided
    assert [host.replica.settings.spec.name for host in net.travellers] == ["scripted"] * 4
    assert [event.refs for host in net.travellers for event in host.engine.told(BatchesAvailable)] == [(late,)] * 4
    net.decide(late)
    assert net.agree()
    assert (net[0].replica.commits.position, net[0].executor.height) == (3, 3)
    net.change()
    assert net.epochs == [3] * 4, "and can change again"


def test_an_idle_epoch_is_not_abandoned():
    net = Journey()
    begin(net)
    wait(net, 40)
    assert net.epochs == [1] * 4


def test_an_epoch_with_a_commit_is_not_abandoned():
    net = Journey()
    begin(net)
    net.fill("first")
    net.share("late")
    wait(net, 40)
    assert net.epochs == [1] * 4


def test_a_member_that_has_voted_may_not_sign_that_nothing_was_committed():
    net = Journey()
    begin(net, 0, 1)
    net.share("late")
    wait(net, 40)
    assert net.epochs == [1] * 4
    assert not any(host.replica.guard.epoch_closed for host in net.travellers), "no member has left the epoch"

    net = Journey()
    begin(net, 0)
    net.share("late")
    wait(net)
    assert net.epochs == [2] * 4, "one vote alone decides nothing"


def test_members_must_have_waited_together():
    net = Journey()
    begin(net)
    net.share("late")
    net.lose = lambda sender, to, message: isinstance(bare(message), NoProgress)
    wait(net, 40)
    assert net.epochs == [1] * 4
    net.lose = lambda sender, to, message: False
    wait(net, 4)
    assert not any(host.replica.guard.epoch_closed for host in net.travellers), "they have only just found each other"
    wait(net)
    assert net.epochs == [2] * 4


def lose_votes(net: Journey) -> None:
    net.lose = lambda sender, to, message: isinstance(bare(message), TransitionVote)


def test_a_fallback_vote_is_repeated_after_a_restart():
    net = Journey()
    begin(net)
    net.share("late")
    lose_votes(net)
    wait(net)
    assert [host.replica.guard.epoch_closed for host in net.travellers] == [True] * 4
    assert net[0].replica.status().waiting_for == "signatures to abandon epoch 1"
    host = net[2].restarted()
    net.gone(2)
    net.back(2, host)
    assert net.epochs == [2] * 4
    assert host.engine.told(EpochEnded) == []
    assert net[2].restarted().epoch == 2


def test_a_member_that_has_signed_the_fallback_too_early_follows_the_others():
    net = Journey()
    begin(net)
    late = net.share("late")
    lose_votes(net)
    wait(net)
    # No other member has received it; the votes of three members that had not signed would do as well.
    for own in (0, 1, 2):
        net[own].replica.guard.epoch_closed = net[own].replica.fallback.has_signed = False
        net[own].replica.next_epoch.votes = type(net[own].replica.next_epoch.votes)(4)
    net.decide(late, by=(0, 1, 2))
    net.lose = lambda sender, to, message: False
    wait(net)
    assert net.epochs == [1] * 4
    assert net.agree()


def test_a_member_that_was_away_follows_through_the_abandoned_epoch():
    net = Journey()
    net.away(3)
    begin(net, by=(0, 1, 2))
    late = net.share("late", by=(0, 1, 2))
    wait(net)
    assert net.epochs == [2, 2, 2, 0]
    net.decide(late, by=(0, 1, 2))
    net.back(3)
    assert net.epochs == [2] * 4
    assert net.agree()


def test_a_commit_in_an_abandoned_epoch_is_discarded():
    net = Journey()
    begin(net)
    net[3].replica.confirmations.is_needed = False  # as if it held a lease
    late = net.share("late")
    net.away(3)
    net[3].commit(late)
    wait(net)
    assert net.epochs == [2, 2, 2, 1]
    assert net[3].replica.commits.position == 3
    net.back(3)
    assert (net[3].epoch, net[3].replica.commits.position) == (2, 2)


def test_an_epoch_without_a_configured_fallback_is_not_abandoned():
    net = Journey()
    net.change(config=replace(next_config(net.genesis), fallback=None))
    for host in net.travellers:
        host.engine.status_now = EngineStatus(0, 0, 2, "normal", has_voted=False)
    net.share("late")
    wait(net, 40)
    assert net.epochs == [1] * 4


@pytest.mark.parametrize("voter", MEMBERS)
def test_a_member_that_has_voted_never_signs_the_fallback(voter):
    net = Journey()
    begin(net, voter)
    net.share("late")
    lose_votes(net)
    wait(net)
    assert [host.replica.guard.epoch_closed for host in net.travellers] == [own != voter for own in MEMBERS]


def test_members_that_missed_the_signatures_stay_paused_even_after_a_restart():
    net = Journey()
    begin(net)
    net.share("late")
    net.lose = lambda sender, to, message: (
        to > 1
        and (isinstance(bare(message), TransitionVote) or getattr(bare(message), "phase", None) is StallPhase.CONFIRMED)
    )
    wait(net, 40)
    assert [host.replica.fallback.has_signed for host in net.travellers] == [True, True, False, False]
    restarted = net[2].restarted()
    restarted.engine.status_now = net[2].engine.status_now
    restarted.start()
    assert all(host.replica.stall.voting_paused for host in (net[2], net[3], restarted))
    net.lose = lambda sender, to, message: False
    wait(net)
    assert net.epochs == [2] * 4


def test_a_split_fallback_completes_when_the_crashed_member_restarts():
    net = Journey()
    begin(net, 2)
    net.share("late")
    net.lose = lambda sender, to, message: (
        to == 3
        and (isinstance(bare(message), TransitionVote) or getattr(bare(message), "phase", None) is StallPhase.CONFIRMED)
    )
    wait(net, 30)
    net.away(3)
    wait(net, 30)
    assert [host.replica.fallback.has_signed for host in net.travellers] == [True, True, False, False]
    restarted = net[3].restarted()
    restarted.engine.status_now = net[3].engine.status_now
    net.back(3, restarted)
    assert net.epochs == [2] * 4
