"""Which refused connections and batches a node logs."""

from types import SimpleNamespace

from bftkit.node.events import PeerMisbehaved, ReachedOthers
from bftkit.node.monitoring.report_events import QUIET_MS, REASONS_PER_ADDRESS, ReportEvents
from bftkit.replication.replica.reports import CaughtUpReport, RejectedReport, Report
from tests.node.parts import Hands
from tests.replication.replica.parts import Host, body_of, settings_of


def test_each_reason_is_logged_once_a_minute_and_an_address_cannot_flood_the_log():
    now = [0]
    events = ReportEvents(SimpleNamespace(now_ms=lambda: now[0]))
    assert events.refusal("host", "a client's reason") is not None
    assert events.refusal("host", "a client's reason") is None
    logged = [events.refusal("host", f"reason {number}") for number in range(100)]
    assert sum(event is not None for event in logged) == REASONS_PER_ADDRESS - 1
    assert events.refusal("another host", "reason 0") is not None
    now[0] = QUIET_MS
    assert events.refusal("host", "a client's reason") is not None


def test_a_replica_that_lags_does_not_blame_a_member_whose_batches_it_cannot_store():
    host = Host(settings_of(0))
    host.start()
    # The batches of a correct member arrive, but not the decisions about them.
    bodies = [body_of(f"batch {number}", origin=1, number=number) for number in range(1, 100)]
    for body in bodies:
        host.hear(1, body)
    assert not host.replica.bodies.is_known(bodies[-1].ref.digest)
    events, members = ReportEvents(Hands()), host.settings.membership
    logged = [events.event(report, members, 0) for report in host.of(Report)]
    assert not any(isinstance(event, PeerMisbehaved) for event in logged)
    # Nor does that hide real misbehaviour in the same minute.
    assert events.event(RejectedReport("nonsense", 1), members, 0) == PeerMisbehaved("n1", "nonsense")


def test_a_member_that_fetches_commits_again_and_again_says_once_that_it_has_caught_up():
    events, members = ReportEvents(Hands()), settings_of(0).membership
    logged = [events.event(CaughtUpReport(f"position {position}"), members, position) for position in range(25)]
    assert [event for event in logged if event is not None] == [ReachedOthers(0)]
