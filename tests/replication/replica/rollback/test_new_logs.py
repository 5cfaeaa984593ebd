"""A replica without a log votes only once enough members have stored the mark of its new one."""

from itertools import combinations

import pytest

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.reports import (
    RollbackReport,
)
from bftkit.replication.replica.rollback.incarnation import NO_MARK
from tests.replication.replica.parts import Host, Note
from tests.replication.replica.rollback import new_logs
from tests.replication.replica.rollback.new_logs import FIRST_MARK, SECOND, new_host, returns, started

CRASH, BYZANTINE = FaultModel.CRASH, FaultModel.BYZANTINE


@pytest.mark.parametrize("fault_model", FaultModel)
@pytest.mark.parametrize("members", range(2, 11))
def test_two_sets_of_witnesses_share_a_correct_member_and_smaller_ones_would_not(fault_model, members):
    quorum = Quorum.of(fault_model, members)
    liars = max(0, quorum.faults - 1) if fault_model is BYZANTINE else 0

    def least_shared(size: int) -> int:
        return min(len(set(range(size)) & set(other)) for other in combinations(range(members - 1), size))

    assert least_shared(quorum.witnesses()) > liars >= least_shared(quorum.witnesses() - 1)
    assert quorum.witnesses(is_member=False) <= members - quorum.faults, "a working group can take a learner"


@pytest.mark.parametrize(
    ("members", "fault_model", "needed"),
    [(1, CRASH, 0), (2, CRASH, 1), (3, CRASH, 2), (4, CRASH, 2), (5, CRASH, 3), (4, BYZANTINE, 2), (7, BYZANTINE, 4)],
)
def test_the_first_vote_waits_for_the_witnesses(members, fault_model, needed):
    host = new_host(members, fault_model)
    for peer in range(1, members):
        host.hear(peer, returns(NO_MARK))
    for peer in range(1, needed + 1):
        assert not host.messages(Note)
        assert host.replica.status().waiting_on == tuple(range(peer, members))
        assert f"so {needed} of the {members - 1} other members must be up" in " ".join(host.replica.explain())
        host.hear(peer, returns(FIRST_MARK))
    assert host.messages(Note)


def test_later_runs_need_a_quorum_only():
    host = new_host()
    for peer in (1, 2):
        host.hear(peer, returns(FIRST_MARK))
    later = started(host.restarted(), SECOND)
    later.hear(2, returns(FIRST_MARK))
    assert later.messages(Note)


def test_a_witness_answers_at_once_and_keeps_the_mark_through_a_restart():
    host = new_host()
    host.hear(1, PeerStatus(0, 0, 0, mark=FIRST_MARK))
    assert [(to, status.receiver_mark) for to, status in host.messages(PeerStatus)] == [(1, FIRST_MARK)]
    assert host.restarted().replica.incarnations.peer_marks == {"n1": FIRST_MARK}


def test_the_mark_of_an_earlier_log_stops_a_replica_however_often_it_has_restarted():
    host = started(Host(new_host().settings), SECOND)
    for run in range(40):
        host = started(host.restarted(), bytes([run + 100]) * len(SECOND))
    host.hear(1, returns(FIRST_MARK))
    (report,) = host.of(RollbackReport)
    assert "n1 proved that this replica has run before with another log" in report.detail


@pytest.mark.parametrize(
    "check", [new_logs.vote_after_a_restart, new_logs.answer_before_the_disk, new_logs.second_log_replaces_the_first]
)
def test_no_shortcut_leads_to_a_first_vote(check):
    assert check() is None
