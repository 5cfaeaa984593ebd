"""An engine's time scale and message kinds are observed, not configured."""

from bftkit.plugins import load_engine
from bftkit.testing.engines.supervisor import TIMEOUT_MS
from bftkit.testing.engines.traits import observe_traits


def test_the_time_scale_and_the_kinds_are_observed():
    traits = observe_traits(load_engine("pbft"), 4)
    assert traits.normal_kinds == ("PrePrepare", "prepare", "commit")
    assert "view-change" in traits.other_kinds
    assert TIMEOUT_MS <= traits.timeout_ms <= 2 * TIMEOUT_MS


def test_the_time_scale_follows_an_election_timer_that_is_shorter_than_the_watchdog():
    raft = load_engine("raft")
    traits = observe_traits(raft, 3, raft.options_type(election_timeout_ms=100, heartbeat_ms=10))
    assert 50 <= traits.timeout_ms <= 400
