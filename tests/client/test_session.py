"""Client sessions: every command has exactly one outcome, on any network."""

from itertools import pairwise

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution.requests import (
    SESSION_NOT_OPEN_YET,
    Reason,
    Refusal,
    RefusalCode,
    Reply,
    SessionOpened,
)
from bftkit.app.typed.replay import TOO_EARLY
from bftkit.client.replies import decode_reply
from bftkit.client.retry_policy import SessionPolicy
from bftkit.client.session import (
    ClientSession,
    NoAnswer,
    RunExecuted,
    RunRefused,
)
from bftkit.core.epoch import Limits
from bftkit.core.quorum import FaultModel
from bftkit.errors import MalformedMessage
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL
from tests.client.client_world import World, envelope_of, opened, outcome_of, reply_to

CRASH = FaultModel.CRASH


def unsigned(session) -> int:
    return sum(len(run.commands) for run in session.unfinished() if not run.data)


# -- opening ------------------------------------------------------------------------------------------------------


def test_commands_wait_until_the_session_is_open():
    world = World()
    run, offset = world.session.submit_one(b"early")
    world.connect()
    assert [send.replicas for send in world.sent] == [(0,)]
    assert run.data == b""
    world.settle()
    assert world.session.id == (1, 0)
    assert run.outcome == RunExecuted(2, (b"0",))
    assert offset == 0


def test_one_byzantine_replica_cannot_forge_a_session():
    world = World()
    world.connect()
    for _ in range(5):
        reply_to(world, 3, SessionOpened(world.session.nonce, (9, 9)))
    assert not world.session.is_open


def test_the_opening_is_sent_to_all_replicas_if_the_contact_is_silent():
    world = World()
    world.silent = {0}
    world.connect()
    world.settle()
    assert not world.session.is_open
    world.tick(300)
    assert world.sent[-1].replicas == (0, 1, 2, 3)
    world.settle()
    assert world.session.is_open


def test_a_refused_opening_has_a_reason():
    world = World()
    world.busy = dict.fromkeys(range(4), (Reason.invalid("the signature is not valid"), 0))
    world.connect()
    world.settle()
    assert world.session.refusal == Reason.invalid("the signature is not valid")


def test_command_ids_of_two_unopened_sessions_differ():
    """Both may be resubmitted later, even if neither session was ever opened."""
    world = World()
    sessions = [ClientSession(world.key, world.domain, nonce, world.quorum) for nonce in (b"a" * 16, b"b" * 16)]
    names = {session.submit_one(b"x")[0].command_id(0) for session in sessions}
    assert len(names) == 2


# -- runs and envelopes -------------------------------------------------------------------------------------------


def test_commands_of_one_turn_share_an_envelope():
    world = opened()
    places = [world.session.submit_one(b"%d" % number) for number in range(5)]
    world.flush()
    assert len(world.sent) == 1
    assert world.sent[0].replicas == (0,)
    envelope = envelope_of(world.sent[0].data)
    assert (envelope.first, envelope.count, envelope.acknowledged) == (1, 5, 0)
    world.settle()
    assert [run.outcome.results[offset] for run, offset in places] == [b"0", b"1", b"2", b"3", b"4"]
    assert {run.command_id(offset) for run, offset in places} == {((1, 0), number) for number in range(1, 6)}


@pytest.mark.full
@given(st.lists(st.integers(0, 60), min_size=1, max_size=40), st.integers(1, 7), st.integers(10, 100))
def test_runs_keep_the_order_and_their_limits(sizes, run_commands, run_bytes):
    world = opened(policy=SessionPolicy(run_commands=run_commands, run_bytes=run_bytes))
    commands = [b"x" * size for size in sizes]
    places = world.session.submit(commands)
    flat = [command for run, offset, number in places for command in run.commands[offset : offset + number]]
    assert flat == commands
    sequence = 1
    for run, offset, _ in places:
        assert (run.first, offset) == (sequence, 0)
        assert len(run.commands) <= run_commands
        assert len(run.commands) == 1 or sum(map(len, run.commands)) <= run_bytes
        sequence += len(run.commands)
    assert unsigned(world.session) == len(commands)


def test_runs_beyond_the_window_wait():
    world = opened(policy=SessionPolicy(run_commands=2, window=4))
    places = world.session.submit([b"%d" % number for number in range(8)])
    world.flush()
    assert unsigned(world.session) == 4
    world.settle()
    assert all(isinstance(run.outcome, RunExecuted) for run, _, _ in places)
    assert world.session.acknowledged == 8
    assert world.diaries[0].entries == [b"%d" % number for number in range(8)]


def test_acknowledged_stops_before_the_first_unfinished_run():
    world = opened(policy=SessionPolicy(run_commands=1))
    world.session.submit([b"a", b"b", b"c"])
    world.flush()
    for replica in (0, 1):
        reply_to(world, replica, Reply((1, 0), 2, 1, 7, (b"x",)))
        reply_to(world, replica, Reply((1, 0), 3, 1, 8, (b"x",)))
    assert world.session.acknowledged == 0
    for replica in (0, 1):
        reply_to(world, replica, Reply((1, 0), 1, 1, 9, (b"x",)))
    assert world.session.acknowledged == 3
    run, _ = world.session.submit_one(b"d")
    world.flush()
    assert envelope_of(run.data).acknowledged == 3


# -- replies ------------------------------------------------------------------------------------------------------


def test_a_result_needs_f_plus_one_equal_replies():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    reply_to(world, 0, Reply((1, 0), 1, 1, 7, (b"yes",)))
    reply_to(world, 0, Reply((1, 0), 1, 1, 7, (b"yes",)))
    reply_to(world, 1, Reply((1, 0), 1, 1, 8, (b"yes",)))
    reply_to(world, 2, Reply((1, 0), 1, 1, 7, (b"no",)))
    assert run.outcome is None
    reply_to(world, 3, Reply((1, 0), 1, 1, 7, (b"yes",)))
    assert run.outcome == RunExecuted(7, (b"yes",))
    assert world.session.take_finished() == [run]
    assert world.session.take_finished() == []


def test_replies_of_a_removed_member_do_not_count_with_those_of_its_successor():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    reply_to(world, 3, Reply((1, 0), 1, 1, 7, (b"lie",)))
    world.session.discard_replies(3)
    reply_to(world, 1, Reply((1, 0), 1, 1, 7, (b"lie",)))
    assert run.outcome is None
    reply_to(world, 3, Reply((1, 0), 1, 1, 7, (b"yes",)))
    reply_to(world, 0, Reply((1, 0), 1, 1, 7, (b"yes",)))
    assert run.outcome == RunExecuted(7, (b"yes",))


def test_one_reply_is_enough_in_a_crash_tolerant_group():
    world = opened(members=3, fault_model=CRASH)
    run, _ = world.session.submit_one(b"x")
    world.flush()
    reply_to(world, 2, Reply((1, 0), 1, 1, 7, (b"yes",)))
    assert run.outcome == RunExecuted(7, (b"yes",))


def test_replies_with_another_number_of_commands_are_ignored():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    for replica in range(4):
        reply_to(world, replica, Reply((1, 0), 1, 2, 7, (b"yes", b"yes")))
        reply_to(world, replica, Refusal((1, 0), 1, 2, Reason.invalid("no")))
    assert run.outcome is None
    for replica in range(4):
        reply_to(world, replica, Reply((1, 0), 1, 1, 7, (b"yes", b"yes")))
    assert run.outcome == NoAnswer("the reply of the replicas cannot be decoded")


def test_f_plus_one_refusals_are_final():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    reply_to(world, 0, Refusal((1, 0), 1, 1, Reason.invalid("too long")))
    assert run.outcome is None
    reply_to(world, 1, Refusal((1, 0), 1, 1, Reason.invalid("too long")))
    assert run.outcome == RunRefused(Reason.invalid("too long"))


def test_a_command_executed_without_a_result_is_not_refused():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    for replica in (0, 1):
        reply_to(world, replica, Refusal((1, 0), 1, 1, Reason(RefusalCode.EXECUTED, "the results are no longer kept")))
    assert isinstance(run.outcome, NoAnswer)


@given(st.binary(max_size=80))
def test_any_bytes_are_a_reply_or_malformed(data):
    try:
        decode_reply(data)
    except MalformedMessage:
        return
    assert msgspec.msgpack.decode(data)[0] in {0, 1, 2, 3}


# -- retries, crashes, expiry -------------------------------------------------------------------------------------


def test_a_request_without_replies_is_sent_unchanged_to_all_replicas():
    world = opened()
    world.silent = {0}
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    world.tick(1999)
    assert len(world.sent) == 1
    world.tick(1)
    assert world.sent[-1].replicas == (0, 1, 2, 3)
    assert world.sent[-1].data == world.sent[0].data
    world.settle()
    assert isinstance(run.outcome, RunExecuted)
    assert world.diaries[1].entries == [b"x"]


def test_slow_replies_increase_the_delay_before_retransmission():
    world = opened()
    for _ in range(10):
        run, _ = world.session.submit_one(b"x")
        world.flush()
        world.now += 3_000
        world.settle()
        assert isinstance(run.outcome, RunExecuted)
    world.session.submit_one(b"x")
    world.flush()
    sent = len(world.sent)
    world.tick(3_000)
    assert len(world.sent) == sent
    world.tick(SessionPolicy().longest_retry_ms - 3_000)
    assert world.sent[-1].replicas == (0, 1, 2, 3)


def test_retransmissions_back_off():
    world = opened()
    world.silent = {0, 1, 2, 3}
    world.session.submit_one(b"x")
    world.flush()
    times = []
    for _ in range(1200):
        before = len(world.sent)
        world.tick(50)
        if len(world.sent) > before:
            times.append(world.now)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert gaps == [4000, 8000, 10_000, 10_000, 10_000, 10_000]


def test_a_replica_that_drops_requests_is_no_longer_preferred():
    """The requests that it dropped become due one by one, and must not make it the preferred replica again."""
    world = opened(policy=SessionPolicy(run_commands=1))
    world.silent = {0}
    for _ in range(6):
        world.session.submit_one(b"x")
        world.flush()
        world.settle()
        world.now += 100
    assert world.session.open_runs == 6
    while world.session.open_runs:
        world.tick(100)
        world.settle()
    world.sent.clear()
    world.session.submit_one(b"x")
    world.flush()
    assert [send.replicas for send in world.sent] == [(1,)]


def test_requests_of_a_disconnected_contact_move_on_at_once():
    world = opened()
    world.session.submit_one(b"x")
    world.flush()
    world.send(world.session.on_disconnected(0, world.now))
    assert [send.replicas for send in world.sent] == [(0,), (1,)]
    assert world.sent[0].data == world.sent[1].data


def test_unsent_requests_go_to_the_first_replica_that_connects():
    world = opened()
    for replica in range(4):
        world.send(world.session.on_disconnected(replica, world.now))
    run, _ = world.session.submit_one(b"x")
    world.flush()
    assert world.sent == []
    world.connect(2)
    assert [send.replicas for send in world.sent] == [(2,)]
    world.settle()
    assert isinstance(run.outcome, RunExecuted)


def test_lagging_replicas_do_not_end_a_session():
    world = World(members=3, fault_model=CRASH)
    run, _ = world.session.submit_one(b"x")
    world.connect()
    world.deliver_to_replicas()
    world.execute(2)
    for _ in range(3):
        world.deliver_to_client()
        world.deliver_to_replicas()
    assert [send.replicas for send in world.sent[1:]] == [(0,), (1,), (2,)]
    assert not world.session.is_evicted
    world.settle()
    assert run.outcome == RunExecuted(2, (b"0",))


def test_a_command_waits_for_members_that_replay_their_log():
    world = opened(members=1, fault_model=CRASH)
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.busy[0] = (SESSION_NOT_OPEN_YET, 100)
    for _ in range(20):
        world.deliver_to_replicas()
        world.deliver_to_client()
        world.tick(50)
    assert len(world.sent) == 11, "every 100 ms"
    assert run.outcome is None
    assert not world.session.congested_until
    world.heal()
    assert run.outcome == RunExecuted(2, (b"0",))


def test_unfinished_lists_signed_and_queued_runs():
    world = opened(policy=SessionPolicy(run_commands=1, window=1))
    first, _ = world.session.submit_one(b"x")
    second, _ = world.session.submit_one(b"y")
    world.flush()
    assert world.session.unfinished() == [first, second]
    world.settle()
    assert world.session.unfinished() == []


# -- random runs ------------------------------------------------------------------------------------------------


@pytest.mark.full
@given(
    seed=st.integers(0, 2**32),
    turns=st.lists(st.integers(0, 9), min_size=1, max_size=120),
    byzantine=st.sampled_from([(), (3,), (0,)]),
    window=st.sampled_from([6, 64]),
)
def test_every_command_is_executed_once_and_its_reply_is_correct(seed, turns, byzantine, window):
    world = World(seed, policy=SessionPolicy(run_commands=3, window=window), byzantine=byzantine, limits=Limits())
    world.connect()
    places = []
    for number, turn in enumerate(turns):
        if turn < 4:
            places += [(*world.session.submit_one(b"%d-%d" % (number, extra)),) for extra in range(turn)]
        elif turn < 6:
            world.flush()
        else:
            world.scramble()
    world.heal()
    world.settle()
    commands = [run.commands[offset] for run, offset in places]
    assert len(set(commands)) == len(commands)
    for diary in world.diaries:
        assert sorted(diary.entries) == sorted(commands)
    for (run, offset), command in zip(places, commands, strict=True):
        outcome, place = outcome_of(run, offset)
        assert isinstance(outcome, RunExecuted)
        assert world.diaries[0].entries[int(outcome.results[place])] == command
    assert world.session.acknowledged == len(commands)
    assert world.session.open_runs == 0


def test_an_opening_goes_to_the_first_replica_that_connects_and_then_to_all():
    world = World()
    world.tick(600)
    assert world.sent == []
    world.connect(2, 0, 1, 3)
    assert [transmit.replicas for transmit in world.sent] == [(2,)]
    world.tick(SessionPolicy().open_retry_ms)
    assert [transmit.replicas for transmit in world.sent][1:] == [(0, 1, 2, 3)]


def test_slow_requests_are_not_retransmitted_and_lost_ones_are():
    world = opened(policy=SessionPolicy(run_commands=1), fault_model=CRASH)
    slow, lost = (world.session.submit_one(command)[0] for command in (b"a", b"b"))
    world.flush()
    sent = len(world.sent)
    world.tick(1_950)
    reply_to(world, 0, Reply((1, 0), slow.first, 1, 9, (b"x",)))
    for passing, again in ((500, []), (1_600, [lost.data])):  # replies take two seconds now, but not four
        world.tick(passing)
        assert [send.data for send in world.sent[sent:]] == again


def test_a_contact_that_works_through_a_queue_is_not_taken_for_silent():
    world = opened(policy=SessionPolicy(run_commands=1, longest_retry_ms=2_000))
    world.silent = {0, 1, 2, 3}
    world.session.submit([b"first", b"second"])
    world.flush()
    world.tick(1_900)
    for replica in (1, 2):
        reply_to(world, replica, Reply(world.session.id, 1, 1, 2, (b"",)))
    world.sent.clear()
    while not world.sent:
        world.tick(100)
    assert world.session.replicas.is_usable(0)


def test_a_transaction_shares_its_envelope_with_no_other_command():
    session = World().session
    for command in (b"a", TRANSACTION_LABEL, TRANSACTION_LABEL, b"b", b"c"):
        session.submit_one(command)
    assert [len(run.commands) for run in session.unfinished()] == [1, 1, 1, 2]


def test_a_member_that_holds_back_the_time_is_avoided():
    world = World()
    world.connect()
    world.settle()
    world.session.submit_one(b"first")
    (first,) = world.session.flush(0)
    for replica in range(2):
        reply_to(world, replica, Reply(world.session.id, 1, 1, 2, (TOO_EARLY,)))
    world.session.submit_one(b"retry")
    (retry,) = world.session.flush(0)
    assert retry.replicas != first.replicas
