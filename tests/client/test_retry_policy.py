"""Delays and limits of a client session."""

from __future__ import annotations

from itertools import cycle, groupby
from random import Random

import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.retry_policy import (
    AVOIDED_MS,
    COMMAND_HEADER_BYTES,
    ENVELOPE_BYTES,
    AvoidedReplicas,
    ContactChoice,
    ReplicaSelector,
    RetransmissionTimer,
    RoundTrips,
    SessionPolicy,
    refusal_error,
    reopening_pause_ms,
)
from bftkit.core.epoch import Limits
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import NotReady, Overloaded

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
    timer.record_latency(1_000, 1_000)
    assert timer.retry_ms == 3_000
    for _ in range(50):
        timer.record_latency(1_000, 1_000)
    assert timer.retry_ms == 2_000, "steady answers within the least wait"
    for _ in range(20):
        timer.record_latency(4_000, 4_000)
    assert 4_000 < timer.retry_ms < 10_000, "a reply may take four seconds now, so two are not enough"
    timer.record_latency(100_000, 100_000)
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
    """Otherwise each session would lose a request to it, and queues of callers would wait one after the other."""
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


def contacts_over(seconds: int, latency_ms, round_trips_ms=(0, 0, 0, 0), *, is_trusted_leader=False) -> list[int]:
    """Return the replica of each request of a caller that pauses for 10 ms; `latency_ms` takes replica and time."""
    replicas = ReplicaSelector(0, AvoidedReplicas(round_trips=RoundTrips(dict(enumerate(round_trips_ms)))))
    replicas.reachable, quorum = set(range(len(round_trips_ms))), Quorum.of(FaultModel.BYZANTINE, len(round_trips_ms))
    choice, now, used = ContactChoice(replicas), 0, []
    choice.prefer(0, is_trusted_leader=is_trusted_leader)
    while now < 1_000 * seconds:
        used.append(replicas.first(lambda replica: True))
        took_ms = latency_ms(used[-1], now)
        now += took_ms + 10
        choice.record_latency(used[-1], took_ms, now, quorum)
    return used


def moves(used: list[int]) -> list[int]:
    return [replica for replica, _ in groupby(used)]


def test_a_prompt_contact_is_never_left():
    assert moves(contacts_over(100, lambda replica, now: 1 if replica else 15)) == [0]


def test_long_links_are_no_reason_to_move():
    assert moves(contacts_over(600, lambda replica, now: 1_000, (200,) * 4)) == [0]


def test_a_contact_that_delays_commands_is_left_however_it_answers_pings():
    for own_round_trip_ms in (0, 10_000):
        used = contacts_over(100, lambda replica, now: 4 if replica else 100, (own_round_trip_ms, 1, 1, 1))
        assert moves(used) == [0, 1, 0, 1]
        assert used.count(0) <= 24


def test_a_session_returns_to_a_contact_that_has_recovered():
    assert moves(contacts_over(200, lambda replica, now: 100 if replica == 0 and now < 10_000 else 4)) == [0, 1, 0]


def test_a_correct_replica_is_found_behind_f_slow_ones():
    assert moves(contacts_over(50, lambda replica, now: 100 if replica < 2 else 4, (0,) * 7)) == [0, 1, 2]


def test_a_session_keeps_its_contact_in_a_busy_group():
    random = Random(1)
    used = contacts_over(600, lambda replica, now: random.randrange(50, 150))
    assert used.count(0) > 0.95 * len(used)


@pytest.mark.parametrize(("round_trip_ms", "took_ms", "expected"), [(1, 150, [0]), (100, 4, [0]), (100, 150, [0, 1])])
def test_a_trusted_leader_is_left_only_for_a_slow_link(round_trip_ms, took_ms, expected):
    used = contacts_over(50, lambda replica, now: took_ms, (round_trip_ms, 1, 1, 1), is_trusted_leader=True)
    assert moves(used) == expected


def test_round_trips_are_measured_only_when_commands_become_slower():
    replicas, wanted = ReplicaSelector(0), []
    choice = ContactChoice(replicas)
    for now in range(0, 20_000, 100):
        choice.record_latency(0, 4 if now < 10_000 else 100, now, Quorum.of(FaultModel.CRASH, 3))
        wanted += [now] * replicas.round_trips.are_wanted
        replicas.round_trips.are_wanted = False
    assert len(wanted) == 1
    assert 10_000 < wanted[0] < 12_000


def test_a_contact_that_delays_a_minority_of_the_commands_is_left():
    delays_ms = cycle((1_500, 4, 4, 4))
    assert moves(contacts_over(50, lambda replica, now: 4 if replica else next(delays_ms))) == [0, 1]


def test_a_leader_cannot_win_a_session_back_by_slowing_the_group_briefly():
    def latency_ms(replica: int, now: int) -> int:
        return 1_500 if replica == 0 else 600 if now % 20_000 < 12_000 else 4

    assert moves(contacts_over(60, latency_ms)) == [0, 1]


def after_slow_commands(avoided: AvoidedReplicas) -> tuple[ReplicaSelector, ContactChoice]:
    replicas = ReplicaSelector(0, avoided)
    replicas.reachable, choice = set(range(4)), ContactChoice(replicas)
    for now in range(0, 7_500, 1_500):
        choice.record_latency(0, 1_500, now, Quorum.of(FaultModel.BYZANTINE, 4))
    return replicas, choice


def test_a_slow_contact_is_left_although_it_is_unavailable_whenever_a_command_ends():
    replicas, _ = after_slow_commands(avoided := AvoidedReplicas(unavailable={0}))
    avoided.unavailable.clear()
    assert replicas.first(lambda replica: True) == 1


def test_a_slow_contact_is_not_forgiven_when_it_is_named_as_the_leader_again():
    replicas, choice = after_slow_commands(AvoidedReplicas())
    choice.prefer(2)
    choice.prefer(0)
    assert replicas.first(lambda replica: True) == 2


@pytest.mark.parametrize(("pauses", "expected"), [(1, [0]), (2, [0, 1])])
def test_one_pause_a_minute_is_no_reason_to_move(pauses, expected):
    latencies_ms = iter(([500] * 10 + [8_000]) * pauses)
    assert moves(contacts_over(50, lambda replica, now: next(latencies_ms, 500), (200,) * 4)) == expected
