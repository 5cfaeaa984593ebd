"""The work of simulated members takes virtual time."""

from __future__ import annotations

from bftkit.core.batch import make_batch
from bftkit.plugins import load_engine
from bftkit.replication.replica.message_cost import MESSAGE_US, SIGNATURE_US, processing_us
from bftkit.replication.replica.messages import PeerStatus
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.network import EpochMessage
from bftkit.testing.sim.processor import TURN_US, SimulatedProcessor
from bftkit.testing.sim.world import World


def processor() -> SimulatedProcessor:
    return SimulatedProcessor(lambda key, statement, signature: signature != b"wrong")


def busy_until_us(member: SimulatedProcessor, now_us: int = 0) -> int:
    member.end_event(now_us)
    return member.busy_until_us


def verify_hundred(member: SimulatedProcessor, signature: bytes) -> int:
    for number in range(100):
        member.verify(b"key", b"statement", signature or b"%d" % number)
    return busy_until_us(member)


def test_a_valid_signature_costs_once_and_an_invalid_one_each_time():
    member = processor()
    assert verify_hundred(member, b"") == 100 * SIGNATURE_US
    assert verify_hundred(member, b"") == 100 * SIGNATURE_US
    member = processor()
    assert verify_hundred(member, b"wrong") == 100 * SIGNATURE_US
    assert verify_hundred(member, b"wrong") == 2 * 100 * SIGNATURE_US


def test_work_adds_up_and_small_work_delays_nothing():
    member = processor()
    events, busy = TURN_US // MESSAGE_US, []
    for _ in range(events + 1):
        member.transfer(b"")
        busy.append(busy_until_us(member))
    assert busy == [0] * events + [(events + 1) * MESSAGE_US]
    assert busy_until_us(member, 10_000) == 0


def test_bytes_cost_time_in_frames_and_by_reference():
    body = make_batch(0, 1, [bytes(1_000_000)], 1)
    for message in (bytes(body.blob), body, EpochMessage(1, body)):
        member = processor()
        member.transfer(message)
        assert busy_until_us(member) == processing_us(0, data=len(body.blob))


def test_messages_wait_while_a_member_works_and_are_then_taken_in_one_turn():
    world = World(1, Profile(clients=0), engine=load_engine("pbft"))
    world.start()
    world.events.run(100_000)
    node, free_at_us = world.nodes[0], 100_000 + 1_000 * SIGNATURE_US
    counters = node.member.counters
    received = counters.received
    node.later(0, lambda: [node.processor.verify(b"key", b"statement", b"wrong") for _ in range(1_000)])
    for sender in (1, 2, 3):
        world.events.after(sender, node.deliver, sender, PeerStatus(0, 0, 0))
    world.events.run(free_at_us - 1)
    assert counters.received == received
    turns = counters.turns
    world.events.run(free_at_us)
    assert (counters.received, counters.turns) == (received + 3, turns + 1)
