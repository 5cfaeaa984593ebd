"""Delays and limits of a client session."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from bftkit.client.retry_policy import (
    AVOIDED_MS,
    COMMAND_HEADER_BYTES,
    ENVELOPE_BYTES,
    AvoidedReplicas,
    ReplicaSelector,
    RetransmissionTimer,
    SessionPolicy,
    refusal_error,
    reopening_pause_ms,
)
from bftkit.core.epoch import Limits
from bftkit.errors import NotReady, Overloaded
from bftkit.execution.requests import Reason, RefusalCode

POLICY = SessionPolicy(open_retry_ms=250, longest_retry_ms=10_000)


@given(st.integers(0, 10_000), st.floats(0, 1, exclude_max=True))
def test_repeated_session_losses_increase_the_pause_up_to_its_bound(losses, share):
    pause = reopening_pause_ms(POLICY, losses, share)
    assert 0 <= pause < 10_000
    assert pause <= reopening_pause_ms(POLICY, losses + 1, share)


def test_pauses_double_and_are_scaled_by_the_random_share():
    assert [reopening_pause_ms(POLICY, losses, 0.5) for losses in (0, 1, 2, 9)] == [125, 250, 500, 5_000]
    assert reopening_pause_ms(POLICY, 3, 0.0) == 0


def test_the_retransmission_delay_follows_measured_latencies_within_its_bounds():
    timer = RetransmissionTimer(SessionPolicy(retry_after_ms=2_000, longest_retry_ms=10_000))
    assert timer.retry_ms == 2_000
    timer.record_latency(1_000)
    assert timer.retry_ms == 3_000
    for _ in range(50):
        timer.record_latency(1_000)
    assert timer.retry_ms == 2_000, "steady answers within the least wait"
    for _ in range(20):
        timer.record_latency(4_000)
    assert 4_000 < timer.retry_ms < 10_000, "a reply may take four seconds now, so two are not enough"
    timer.record_latency(100_000)
    assert timer.retry_ms == 10_000


def test_a_policy_is_reduced_to_the_limits_of_the_group():
    policy = SessionPolicy(run_commands=1_000)
    fitting = policy.fitting(Limits(session_window=100, max_batch_bytes=20_000))
    assert (fitting.run_commands, fitting.window) == (100, 100), "a run that is longer than the window would never go"
    longest = fitting.run_bytes + fitting.run_commands * COMMAND_HEADER_BYTES + ENVELOPE_BYTES
    assert longest <= 20_000
    assert policy.fitting(Limits()) == policy


def test_only_an_overload_passes_by_itself():
    overload = refusal_error(Reason(RefusalCode.OVERLOADED, "in other words"), 250)
    assert isinstance(overload, Overloaded)
    assert overload.retry_after == 0.25
    other = refusal_error(Reason.unavailable("the node is stopping"), 250)
    assert isinstance(other, NotReady)
    assert str(other) == "the node is stopping"


def test_all_sessions_of_a_client_avoid_a_silent_replica_for_a_while():
    """Otherwise each session would lose a request to it, and lanes of callers would wait one after the other."""
    avoided = AvoidedReplicas()
    sessions = [ReplicaSelector(preferred, avoided) for preferred in range(4)]
    for session in sessions:
        session.reachable = set(range(4))

    def contacts():
        return [session.first(lambda replica: True) for session in sessions]

    assert contacts() == [0, 1, 2, 3]
    sessions[0].avoid([3], 1_000)
    assert contacts() == [0, 1, 2, 0]
    sessions[1].avoid([], 1_000 + AVOIDED_MS)
    assert contacts() == [0, 1, 2, 3]
    sessions[2].avoid(range(4), 0)
    assert contacts() == [0, 1, 2, 3], "if all are silent, the load stays spread"
