"""The hooks of a simulated run show every message, reply and execution, and do not change the run."""

from collections import Counter

import pytest

from bftkit.app.execution.requests import Busy, OpenSession, Reply, SessionOpened
from bftkit.core.ids import canonical
from bftkit.testing import Profile, World, finish
from bftkit.testing.sim.watchers import Watchers
from bftkit_pbft.messages import Prepare, PrePrepare

SHORT = Profile(duration_ms=400, clients=2, envelopes=3, think_ms=20)


def seen_by(hooks: list) -> list[tuple]:
    seen: list[tuple] = []
    hooks.append(lambda *arguments: seen.append(arguments))
    return seen


@pytest.mark.parametrize("encoded", [False, True])
def test_each_message_is_seen_decoded_once_for_each_receiver(encoded):
    world = World(1, Profile(duration_ms=400, clients=1, envelopes=3, encoded=encoded))
    messages = seen_by(world.watchers.messages)
    assert finish(world).ok
    assert len(messages) == world.network.sent
    first = [(sender, to) for sender, to, one in messages if isinstance(one, PrePrepare) and one.position == 1]
    assert first == [(0, 1), (0, 2), (0, 3)]


def test_messages_of_a_byzantine_member_are_seen_as_it_has_changed_them():
    world = World(1, SHORT, byzantine={3: lambda to, message: [] if isinstance(message, Prepare) else [(to, message)]})
    messages = seen_by(world.watchers.messages)
    assert finish(world).ok
    assert {sender for sender, _, message in messages if isinstance(message, Prepare)} >= {1, 2}
    assert Prepare not in {type(message) for sender, _, message in messages if sender == 3}


def test_each_reply_is_seen_with_its_member_and_its_client():
    world = World(1, SHORT)
    replies = seen_by(world.watchers.replies)
    assert finish(world).ok
    for client in world.clients:
        own = [(member, reply) for member, key, reply in replies if key == client.public_key]
        assert {member for member, reply in own if isinstance(reply, SessionOpened)} == {0, 1, 2, 3}
        runs = {reply.first: reply.count for _, reply in own if isinstance(reply, Reply)}
        assert sum(runs.values()) == client.acknowledged_commands


def test_refusals_are_seen_too():
    world = World(1, Profile(clients=0))
    world.start()
    client = world.add_client("client", 0)
    replies = seen_by(world.watchers.replies)
    world.links.request(2, 0, canonical(OpenSession(client.public_key, bytes(16), bytes(64))))
    world.events.run(100_000)
    assert [(member, key) for member, key, reply in replies if isinstance(reply, Busy)] == [(2, client.public_key)]


def test_each_correct_member_is_seen_to_execute_the_same():
    world = World(1, SHORT, byzantine={3: "never voting"})
    executions = seen_by(world.watchers.executions)
    assert finish(world).ok
    logs = [[(batch, results) for member, batch, results in executions if member == own] for own in range(4)]
    assert logs[0] == logs[1] == logs[2]
    assert logs[3] == []
    assert sum(len(results) for _, results in logs[0]) == sum(client.acknowledged_commands for client in world.clients)


def test_a_hook_that_is_added_later_sees_what_a_restarted_member_executes_again():
    world = World(1, Profile(clients=1, envelopes=3, checkpoint_interval=64))
    before = seen_by(world.watchers.executions)
    assert finish(world).ok
    after = seen_by(world.watchers.executions)
    earlier = [one for one in before if one[0] == 2]
    world.members.crashed(world.nodes[2])
    world.events.run(world.events.now_us + 2_000_000)
    assert after == earlier != []


def test_watching_does_not_change_a_run_and_worlds_share_no_hooks():
    watched, calls = World(3, "network"), Counter[int]()
    for number, hooks in enumerate((watched.watchers.messages, watched.watchers.replies, watched.watchers.executions)):
        hooks.append(lambda *arguments, number=number: calls.update([number]))
    plain = World(3, "network")
    assert plain.watchers == Watchers([], [], [])
    assert finish(watched).trace_hash == finish(plain).trace_hash
    assert set(calls) == {0, 1, 2}
