"""Simulated machines drive the real member: its rules show in whole groups."""

from bftkit.app.execution.requests import Busy, OpenSession, Reply
from bftkit.core.batch import make_batch
from bftkit.core.ids import canonical
from bftkit.core.outputs import SetTimer
from bftkit.replication.member.disk import FULL_DISK_RETRY_MS
from bftkit.replication.member.ingress import PORTIONS_PER_TURN, TRUSTED_PORTION
from bftkit.replication.replica.engine_io import ENGINE_TIMER
from bftkit.replication.replica.messages import PeerStatus
from bftkit.testing import Profile, World
from bftkit.testing.sim.network import EpochMessage

MS = 1_000


def started(profile: Profile, engine: str = "raft", replicas: int = 3) -> World:
    world = World(1, profile, engine=engine, replicas=replicas)
    world.start()
    return world


def run(world: World, ms: int) -> None:
    world.events.run(world.events.now_us + ms * MS)


def is_served(world: World) -> bool:
    return world.events.run(world.events.now_us + 5_000 * MS, lambda: all(client.done for client in world.clients))


def test_a_peer_that_sends_more_than_a_turn_takes_is_paused_and_then_read_again():
    world = started(Profile(clients=0, turn_us=1_000))
    run(world, 1_000)
    node, count = world.nodes[0], 2 * PORTIONS_PER_TURN * TRUSTED_PORTION
    for _ in range(2):
        received = node.member.counters.received
        for _ in range(count):
            node.deliver(1, PeerStatus(0, 0, 0))
        run(world, 200)
        assert node.member.counters.received >= received + count
    assert world.counters["paused peers"] == 2


def test_a_member_with_a_full_disk_refuses_requests_and_continues_when_there_is_room():
    world = started(Profile(clients=1, envelopes=1), "solo", 1)
    (node,) = world.nodes
    assert is_served(world)
    delays: list[int] = []
    world.watchers.replies.append(lambda _, key, reply: isinstance(reply, Busy) and delays.append(reply.retry_after_ms))
    node.disk.fill(0)
    client = world.add_client("late", 1)
    run(world, 3_000)
    assert not client.done
    assert set(delays) == {FULL_DISK_RETRY_MS}
    node.disk.make_room()
    assert is_served(world)
    assert node.incarnation == 1


def test_timers_of_an_engine_end_with_its_epoch():
    world = started(Profile(swaps=2, duration_ms=1_000, clients=1), "pbft", 4)
    node, timer = world.nodes[0], f"{ENGINE_TIMER}of the old engine"
    node.rewrite = lambda outputs: outputs if node.replica.settings.epoch else [SetTimer(timer, 3_600_000), *outputs]
    assert world.events.run(5_000 * MS, lambda: timer in node.member.context.timers)
    assert world.events.run(5_000 * MS, lambda: node.member.context.settings.epoch > 0)
    assert timer not in node.member.context.timers


def test_a_message_of_the_next_epoch_is_handled_when_that_begins():
    world = started(Profile(swaps=2, duration_ms=1_000, clients=1), "pbft", 4)
    node, early = world.nodes[0], make_batch(1, 1, [], 0, number=1 << 20)
    node.deliver(1, EpochMessage(1, early))
    opened = []
    node._on_opened = lambda sender, carried, result: opened.append(carried)
    assert world.events.run(5_000 * MS, lambda: node.member.context.settings.epoch > 0)
    run(world, 50)
    assert opened.count(EpochMessage(1, early)) == 1


def test_a_worker_that_never_answers_delays_a_member_once():
    world = World(1, Profile(clients=2, envelopes=4, think_ms=1, encoded=True, workers=2))
    jobs = []
    for node in world.nodes:
        node._verify_in_worker = jobs.append
    world.start()
    assert is_served(world)
    assert len(jobs) == 2 * len(world.nodes)


def test_in_a_crash_tolerant_group_one_member_replies_to_each_request():
    world = started(Profile(clients=0))
    run(world, 1_000)
    replies = []
    world.watchers.replies.append(lambda _, key, reply: isinstance(reply, Reply) and replies.append(reply.first))
    world.add_client("client", 6)
    assert is_served(world)
    run(world, 500)
    assert len(replies) == len(set(replies)) == 6


def test_a_request_with_an_invalid_signature_is_refused_and_never_ordered():
    world = started(Profile(clients=1, envelopes=1))
    assert is_served(world)
    (client,) = world.clients
    refusals, height = [], world.checkers.commits
    world.watchers.replies.append(lambda _, key, reply: refusals.append(reply))
    world.links.request(0, 0, canonical(OpenSession(client.public_key, bytes(16), bytes(64))))
    run(world, 500)
    assert [type(one) for one in refusals] == [Busy]
    assert refusals[0].reason.text == "the signature is not valid"
    assert world.checkers.commits == height


def test_a_member_learns_of_its_connections_in_order_although_its_pause_ends_early():
    world = started(Profile(clients=1, envelopes=1))
    run(world, 200)
    node = world.nodes[0]
    node.pause(500 * MS)
    node.channel(1, False)
    node.end_faults()
    node.channel(1, True)
    run(world, 1_000)
    assert node.replica.peers.connected[1]
