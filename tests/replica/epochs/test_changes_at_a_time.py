"""Reconfigurations at a time of day: f + 1 members must vote that their clocks have reached it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.client.reconfigure import cancel
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.quorum import FaultModel
from bftkit.reconfig.commands import CommitChange, control_claims, control_problem, due_statement, ready_statement
from bftkit.replica.inputs import TimeReached
from bftkit.replica.messages import TimeReachedVote
from bftkit.replica.outputs import AwaitTime
from tests.replica.epochs.changes import OPERATOR, Journey, bare, change_of, governed, next_config, signed

NOON_MS = 1_800_000_000_000
GENESIS = governed()


def shows(net: Journey, *members: int, time_ms: int = NOON_MS) -> None:
    """Let the clocks of members show a time."""
    for own in members:
        net[own].step(TimeReached(net[own].now, time_ms))
    net.run()


def is_ending(net: Journey) -> bool:
    return any(ref.control for ref in net[0].replica.tracks.undecided)


def test_an_epoch_ends_once_f_plus_one_members_vote_that_its_time_has_come():
    net = Journey()
    net.ask(not_before_ms=NOON_MS)
    assert all(host.of(AwaitTime) == [AwaitTime(NOON_MS)] for host in net.travellers)
    net.tick(3)
    assert not is_ending(net)
    shows(net, 2)
    shows(net, 1, time_ms=NOON_MS - 1)
    net.tick(3)
    assert not is_ending(net)
    status = net[0].replica.status()
    assert (status.waiting_for, status.waiting_on) == ("the start time of epoch 1", (0, 1, 3))
    shows(net, 1)
    net.decide(net.control())
    assert net.epochs == [1] * 4


def test_lost_votes_are_repeated_and_a_restarted_member_checks_its_clock_again():
    net = Journey()
    net.ask(not_before_ms=NOON_MS)
    net.lose = lambda sender, to, message: isinstance(bare(message), TimeReachedVote)
    shows(net, 1, 2)
    assert not is_ending(net)
    net.lose = lambda sender, to, message: False
    net.gone(1)
    net.back(1, net[1].restarted())
    assert AwaitTime(NOON_MS) in net[1].of(AwaitTime)
    assert not is_ending(net), "its new life has not said so"
    shows(net, 1)
    assert is_ending(net)


def test_a_change_that_waits_for_a_time_can_be_taken_back_until_then():
    net = Journey()
    change = net.ask(not_before_ms=NOON_MS)
    net.decide(net.order(cancel(net.genesis, change.digest(), [OPERATOR])))
    shows(net, 0, 1, 2, 3)
    assert not is_ending(net)
    net.change()
    assert net.epochs == [1] * 4


@pytest.mark.parametrize(("model", "needed"), [(FaultModel.BYZANTINE, 2), (FaultModel.CRASH, 1)])
def test_the_end_must_say_whose_clocks_show_the_time(model, needed):
    genesis = governed(fault_model=model)
    config = next_config(genesis)
    change = change_of(genesis, config, not_before_ms=NOON_MS)
    ready = signed(genesis, config, ready_statement(5, change.digest()))

    def problem(due: QuorumCertificate | None, asked=change) -> str | None:
        return control_problem(genesis, CommitChange(0, asked, ready, due))

    due = due_statement(5, change.digest())
    assert problem(signed(genesis, genesis.config, due, range(needed))) is None
    assert "time of the change" in (problem(None) or "")
    for other in (due_statement(4, change.digest()), due_statement(5, bytes(32)), replace(due, kind="ready")):
        assert problem(signed(genesis, genesis.config, other)) == problem(None)
    few = signed(genesis, genesis.config, due, range(needed - 1))
    assert problem(few) == f"{needed - 1} signatures where {needed} are needed"
    whole = CommitChange(0, change, ready, signed(genesis, genesis.config, due, range(needed)))
    assert len(list(control_claims(genesis, whole))) == 4 + needed
    untimed = replace(change, not_before_ms=0)
    ready = signed(genesis, config, ready_statement(5, untimed.digest()))
    assert problem(None, untimed) is None
    assert problem(signed(genesis, genesis.config, due), untimed) == "the change waits for no time"
