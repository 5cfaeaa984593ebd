"""Ordered reads of a client: where they are sent, and when they conclude."""

from __future__ import annotations

import pytest

from bftkit.app.execution.requests import (
    OVERLOADED,
    QUERY_TOO_SLOW,
    Busy,
    ReadReply,
    Reason,
    decode_request,
    request_statement,
)
from bftkit.client.ordered_reads import LONGEST_RETRY_MS, RETRY_MS, OrderedReads
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.protocol.wire.auth import verify
from tests.replication.replica.parts import CLIENT, DOMAIN

NONCE = b"n" * 16


class Rig:
    def __init__(self, model: FaultModel = FaultModel.BYZANTINE, members: int = 4, contact: int = 0) -> None:
        self.reads = OrderedReads(CLIENT, DOMAIN, Quorum.of(model, members), contact=contact)
        self.concluded = 0
        self.now = 1_000
        for replica in range(members):
            assert self.reads.on_connected(replica, self.now) == []

    def done(self) -> None:
        self.concluded += 1

    def start(self, nonce: bytes = NONCE):
        read, sends = self.reads.start(nonce, b"q", self.done, self.now)
        return read, receivers(sends)

    def reply(self, replica: int, height: int = 5, answer: bytes = b"a", nonce: bytes = NONCE) -> None:
        reply = ReadReply(nonce, height, answer)
        self.reads.on_reply(replica, reply, canonical(reply))

    def busy(self, replica: int, reason: Reason = OVERLOADED, retry_ms: int = 100) -> list[tuple[int, ...]]:
        return receivers(self.reads.on_busy(replica, Busy((0, 0), 0, reason, retry_ms, NONCE), self.now))

    def tick(self, ms: int) -> list[tuple[int, ...]]:
        self.now += ms
        return receivers(self.reads.on_tick(self.now))


def receivers(sends) -> list[tuple[int, ...]]:
    return [send.replicas for send in sends]


def test_a_read_that_only_some_replicas_interrupt_is_restarted_and_not_called_nondeterministic():
    rig = Rig()
    read, _ = rig.start()
    rig.reply(0)
    for replica, problem in (1, QUERY_TOO_SLOW), (2, OVERLOADED):
        rig.reads.on_reply(replica, reply := ReadReply(NONCE, 5, b"", problem), canonical(reply))
    assert not read.has_conflicting_answers(rig.reads.quorum)
    rig.tick(RETRY_MS)
    assert (rig.concluded, read.outcome) == (1, None)


def test_a_read_is_signed_and_sent_to_the_contact():
    rig = Rig(contact=2)
    read, sent = rig.start()
    assert sent == [(2,)]
    request = decode_request(read.data)
    assert (request.public_key, request.nonce, request.request) == (CLIENT.public_key, NONCE, b"q")
    assert verify(request.public_key, request_statement(DOMAIN, request), request.signature)
    assert rig.reads.pending


def test_f_plus_one_equal_replies_conclude_a_read():
    rig = Rig()
    read, _ = rig.start()
    rig.reply(3, answer=b"forged")
    rig.reply(3, answer=b"forged")
    rig.reply(0)
    rig.reply(1, height=6)
    assert read.outcome is None
    rig.reply(2)
    assert read.outcome == ReadReply(NONCE, 5, b"a")
    assert rig.concluded == 1
    rig.reply(1)
    assert rig.concluded == 1
    assert not rig.reads.pending


def test_replies_of_a_removed_member_are_discarded():
    rig = Rig()
    read, _ = rig.start()
    rig.reply(3, answer=b"forged")
    rig.reads.discard_replies(3)
    rig.reply(2, answer=b"forged")
    assert read.outcome is None


def test_a_read_that_was_ordered_twice_concludes_at_the_height_of_the_first_agreement():
    rig = Rig()
    read, _ = rig.start()
    rig.reply(0, height=5)
    rig.reply(0, height=9)
    rig.reply(1, height=5)
    assert read.outcome is None
    rig.reply(1, height=9)
    assert read.outcome == ReadReply(NONCE, 9, b"a")


def test_one_reply_is_enough_in_a_crash_tolerant_group():
    rig = Rig(FaultModel.CRASH, 3)
    read, _ = rig.start()
    rig.reply(2)
    assert read.outcome == ReadReply(NONCE, 5, b"a")


def test_replies_to_unknown_reads_are_ignored():
    rig = Rig()
    read, _ = rig.start()
    for replica in range(4):
        rig.reply(replica, nonce=b"x" * 16)
    assert read.outcome is None
    assert rig.reads.on_busy(0, Busy((0, 0), 0, Reason.invalid("no"), 0, b"x" * 16), rig.now) == []


def test_a_read_without_replies_goes_to_all_replicas_with_growing_delays():
    rig = Rig()
    rig.start()
    assert rig.tick(RETRY_MS - 1) == []
    assert rig.tick(1) == [(0, 1, 2, 3)]
    assert rig.tick(2 * RETRY_MS - 1) == []
    assert rig.tick(1) == [(0, 1, 2, 3)]
    for _ in range(10):
        rig.tick(LONGEST_RETRY_MS)
    assert rig.tick(LONGEST_RETRY_MS) == [(0, 1, 2, 3)]
    _, sent = rig.start(b"m" * 16)
    assert sent != [(0,)], "a replica that dropped reads is no longer the contact"


def test_a_refused_read_goes_to_each_replica_and_then_pauses():
    rig = Rig()
    _, sent = rig.start()
    assert [sent, *(rig.busy(replica) for replica in range(4))] == [[(0,)], [(1,)], [(2,)], [(3,)], []]
    assert rig.tick(99) == []
    assert rig.tick(1) == [(0, 1, 2, 3)]


def test_f_plus_one_final_refusals_conclude_a_read():
    rig = Rig()
    read, _ = rig.start()
    assert rig.busy(0, Reason.invalid("no"), 0) == [(1,)]
    assert read.outcome is None
    assert rig.busy(1, Reason.invalid("no"), 0) == []
    assert read.outcome == Busy((0, 0), 0, Reason.invalid("no"), 0, NONCE)


def test_a_read_moves_on_when_its_only_replica_disconnects():
    rig = Rig()
    rig.start()
    assert receivers(rig.reads.on_disconnected(1, rig.now)) == []
    assert receivers(rig.reads.on_disconnected(0, rig.now)) == [(2,)]


def test_an_unsent_read_goes_to_the_first_replica_that_connects():
    rig = Rig()
    for replica in range(4):
        rig.reads.on_disconnected(replica, rig.now)
    read, sent = rig.start()
    assert sent == []
    assert rig.tick(10 * RETRY_MS) == []
    assert receivers(rig.reads.on_connected(3, rig.now)) == [(3,)]
    assert receivers(rig.reads.on_connected(2, rig.now)) == []
    rig.reads.drop(read)
    assert not rig.reads.pending


@pytest.mark.parametrize("reads", [0, 3])
def test_closing_concludes_all_open_reads(reads):
    rig = Rig()
    for number in range(reads):
        rig.start(bytes([number]) * 16)
    rig.reads.close()
    assert rig.concluded == reads


def test_a_byzantine_replica_cannot_delay_a_read_by_refusing_it():
    rig = Rig()
    for replica in range(3):
        rig.reads.on_disconnected(replica, rig.now)
    rig.start()
    assert rig.busy(3, retry_ms=2**62) == []
    assert receivers(rig.reads.on_connected(3, rig.now)) == []
    assert receivers(rig.reads.on_connected(0, rig.now)) == [(0,)]
    assert rig.busy(0) == []
    assert rig.tick(LONGEST_RETRY_MS) == [(0, 3)]


def test_a_read_that_has_waited_through_an_outage_leaves_a_silent_contact_promptly():
    rig = Rig()
    rig.reads.start(NONCE, b"q", rig.done, rig.now, took_ms=12_000)
    assert receivers(rig.reads.on_tick(rig.now + 2_000)) == [(0, 1, 2, 3)]
    assert not rig.reads.on_tick(rig.now + 14_000), "the query itself may be slow"
