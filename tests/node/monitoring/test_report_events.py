"""Which refused connections a node logs."""

from types import SimpleNamespace

from bftkit.node.monitoring.report_events import QUIET_MS, REASONS_PER_ADDRESS, ReportEvents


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
