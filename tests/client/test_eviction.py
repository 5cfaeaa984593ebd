"""Evicted and closed sessions, with real executors: a command moves only if the log proves that it never ran."""

from functools import partial

import pytest

from bftkit.app.execution.budget import bytes_for_sessions
from bftkit.app.execution.requests import (
    EVICTED,
    OVERLOADED,
    UNKNOWN_SESSION,
    Busy,
    CloseSession,
    OpenSession,
    Refusal,
    open_session_statement,
)
from bftkit.client.retry_policy import SessionPolicy
from bftkit.client.session import NoAnswer, NotAccepted, RunExecuted
from bftkit.core.batch import make_batch
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel
from bftkit.protocol.wire.auth import SigningKey
from tests.client.client_world import World, opened, reply_to

OTHER = SigningKey(bytes([9]) * 32)
crowded = partial(opened, limits=Limits(authority_bytes=bytes_for_sessions(1)), policy=SessionPolicy(run_commands=1))
BOTH_MODELS = pytest.mark.parametrize("fault_model", FaultModel)


def order(world: World, *requests: bytes) -> None:
    """Let all replicas execute a batch; their replies stay in transit."""
    world.log.append(make_batch(0, 0, list(requests), len(requests)))
    for replica in range(world.quorum.members):
        world.execute(replica)


def opening(world: World) -> bytes:
    nonce = len(world.log).to_bytes(16)
    signature = OTHER.sign(open_session_statement(world.domain, OTHER.public_key, nonce))
    return canonical(OpenSession(OTHER.public_key, nonce, signature))


def evict(world: World, times: int = 1) -> None:
    """Let another client open sessions; all replies in transit are lost."""
    for _ in range(times):
        order(world, opening(world))
    world.to_client.clear()


def send(world: World, command: bytes):
    run, _ = world.session.submit_one(command)
    world.flush()
    return run


@BOTH_MODELS
def test_commands_that_never_ran_move_on_in_their_order(fault_model):
    world = crowded(fault_model=fault_model)
    first = send(world, b"first")
    world.settle()
    evict(world)
    runs = [send(world, command) for command in (b"x", b"y")]
    world.settle()
    assert world.diaries[0].entries == [b"first", b"x", b"y"]
    assert [run.command_id(0) for run in (first, *runs)] == [((1, 0), 1), (world.session.id, 2), (world.session.id, 3)]
    assert all(isinstance(run.outcome, RunExecuted) for run in runs)


@BOTH_MODELS
@pytest.mark.parametrize("in_one_batch", [False, True])
def test_a_command_that_ran_before_the_eviction_does_not_move(fault_model, in_one_batch):
    world = crowded(fault_model=fault_model)
    ran, lost = send(world, b"ran"), send(world, b"lost")
    world.to_replicas.clear()
    order(world, *[opening(world)] * in_one_batch, ran.data)
    evict(world)
    world.heal()
    assert isinstance(ran.outcome, NoAnswer)
    assert isinstance(lost.outcome, RunExecuted)
    assert world.diaries[0].entries == [b"ran", b"lost"]


def test_one_byzantine_replica_moves_no_command():
    world = crowded()
    run = send(world, b"x")
    reply_to(world, 3, Refusal((1, 0), 1, 1, EVICTED))
    assert (run.signed_in, world.session.is_evicted) == ((1, 0), False)


@BOTH_MODELS
def test_refusals_that_the_client_has_counted_move_no_command(fault_model):
    world = crowded(fault_model=fault_model)
    run = send(world, b"x")
    for replica in range(3):
        assert run.outcome is None
        reply_to(world, replica, Busy((1, 0), 1, UNKNOWN_SESSION, 100))
    assert isinstance(run.outcome, NoAnswer)


@BOTH_MODELS
@pytest.mark.parametrize("evictions", [0, 5])
def test_an_idle_caller_needs_no_tombstone(fault_model, evictions, monkeypatch):
    monkeypatch.setattr("bftkit.app.execution.sessions.TOMBSTONE_BYTES", 1 << 20)
    check_an_idle_caller(crowded(fault_model=fault_model), evictions)


def check_an_idle_caller(world: World, evictions: int) -> None:
    evict(world, evictions)
    assert world.executors[0].sessions.tombstone((1, 0)) is None
    world.tick(SessionPolicy().confirm_after_ms)
    run = send(world, b"x")
    world.settle()
    assert isinstance(run.outcome, RunExecuted)
    assert (world.session.id == (1, 0)) == (not evictions)


def test_a_busy_caller_confirms_nothing():
    world = crowded()
    for _ in range(5):
        world.tick(SessionPolicy().confirm_after_ms - 1)
        send(world, b"x")
        world.settle()
    assert len(world.log) == 1 + 5


def test_an_idle_caller_is_told_of_overload_at_once():
    world = crowded()
    world.tick(SessionPolicy().confirm_after_ms)
    world.busy = dict.fromkeys(world.busy, (OVERLOADED, 100))
    refused = send(world, b"refused")
    world.settle()
    assert refused.outcome == NotAccepted(OVERLOADED, 100)
    send(world, b"later")
    world.heal()
    assert world.diaries[0].entries == [b"later"]


def test_replays_after_the_end_of_a_session_do_no_harm():
    world = World()
    world.connect()
    send(world, b"secret")
    world.settle()
    world.send(world.session.close(world.now))
    world.settle()
    sessions = world.executors[0].sessions
    assert (world.session.is_closed, len(sessions)) == (True, 0)
    opens, envelope, closes = dict.fromkeys(transmit.data for transmit in world.sent)
    for data in (envelope, opens, envelope, closes):
        order(world, data)
    assert (world.diaries[0].entries, len(sessions)) == ([b"secret"], 0)


def test_only_its_client_closes_a_session():
    world = opened()
    order(world, canonical(CloseSession(world.key.public_key, world.session.nonce, bytes(64))))
    assert len(world.executors[0].sessions) == 1


@BOTH_MODELS
def test_deferred_commands_move_on_after_an_eviction(fault_model):
    limits, commands = (
        Limits(authority_bytes=bytes_for_sessions(1), session_reply_bytes=10),
        [b"c%d" % number for number in range(12)],
    )
    world = opened(fault_model=fault_model, limits=limits, policy=SessionPolicy(run_commands=4))
    world.session.submit(commands)
    world.flush()
    world.settle(rounds=1)
    evict(world)
    world.heal()
    assert (world.diaries[0].entries, world.session.acknowledged) == (commands, 12)


def test_a_copy_of_a_deferred_run_may_meet_the_eviction():
    limits, commands = (
        Limits(authority_bytes=bytes_for_sessions(1), session_reply_bytes=10),
        [b"c%d" % number for number in range(12)],
    )
    world = opened(limits=limits, policy=SessionPolicy(run_commands=4))
    world.session.submit(commands)
    world.flush()
    last = world.sent[-1].data
    world.settle(rounds=1)
    evict(world)
    world.log.append(make_batch(0, 0, [last], 4))
    world.to_replicas.clear()
    world.heal()
    assert world.diaries[0].entries == commands
