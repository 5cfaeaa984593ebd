"""When the log is synced, what waits for that, and which inputs are dropped while the disk is slow or full."""

from bftkit.app.execution.requests import OVERLOADED
from bftkit.core.inputs import Received
from bftkit.core.outputs import Broadcast, Persist, Send, SetTimer
from bftkit.replication.member import disk, requests
from bftkit.replication.member.disk import FULL_DISK_RETRY_MS, IDLE_SYNC_MS
from bftkit.replication.member.effects import Sync
from bftkit.replication.replica.outputs import Append, Trim
from bftkit.replication.replica.reports import DiskFullReport, DiskHasSpaceReport
from tests.replication.member.parts import Driven, only
from tests.replication.member.test_ingress import batch_by
from tests.replication.replica.parts import Mark, Note, open_session


def vote(driven: Driven, text: str = "a vote") -> list:
    return driven.let(Persist(Mark(1)), Send(1, Note(text)))


def append_without_barrier(driven: Driven) -> list:
    driven.replica.context.append(3, 1, barrier=False)
    return driven.let()


def test_a_message_without_a_barrier_does_not_wait_for_the_disk():
    driven = Driven()
    driven.let(Persist(Mark(1)), Broadcast(Note("early"), early=True), Broadcast(Note("late")))
    assert driven.to("n1", Note) == [Note("early")]


def test_all_records_that_come_during_a_sync_share_the_next_one():
    driven = Driven()
    assert [len(only(Sync, vote(driven, text))) for text in "abc"] == [1, 0, 0]
    assert (len(only(Sync, driven.sync())), driven.to("n1", Note)) == (1, [Note("a")])
    assert (len(only(Sync, driven.sync())), len(driven.to("n1", Note))) == (0, 3)
    assert (driven.member.disk.unsynced_bytes, only(Sync, driven.wait(1_000))) == (0, [])


def test_records_without_waiting_outputs_are_synced_soon():
    driven = Driven()
    assert only(Sync, append_without_barrier(driven) + driven.wait(IDLE_SYNC_MS - 1)) == []
    assert len(only(Sync, driven.wait(1))) == 1


def test_a_sync_that_a_timer_wants_covers_the_records_of_later_timers_in_its_turn():
    driven = Driven()
    append_without_barrier(driven)
    context = driven.member.context
    context.call_later(IDLE_SYNC_MS + 1, lambda: driven.member.disk.gate.submit([Append(3, (b"late",), barrier=True)]))
    driven.now += IDLE_SYNC_MS + 1
    assert [type(effect) for effect in driven.turn() if type(effect) in (Append, Sync)] == [Append, Sync]


def test_an_earlier_sync_takes_such_records_along():
    driven = Driven()
    append_without_barrier(driven)
    vote(driven)
    driven.sync()
    driven.wait(IDLE_SYNC_MS - 1)
    append_without_barrier(driven)
    assert only(Sync, driven.wait(IDLE_SYNC_MS - 1)) == []
    assert len(only(Sync, driven.wait(1))) == 1


def test_a_full_disk_holds_votes_back_and_is_tried_again_until_there_is_space():
    driven = Driven()
    driven.let(SetTimer("runs on", 1))
    vote(driven)
    for _ in range(3):
        assert only(Sync, driven.sync(is_full=True) + driven.wait(FULL_DISK_RETRY_MS - 1)) == []
        assert len(only(Sync, driven.wait(1))) == 1
    assert (driven.to("n1", Note), driven.timers(), driven.counters.disk_full) == ([], ["runs on"], 3)
    driven.sync()
    assert driven.to("n1", Note) == [Note("a vote")]
    assert [len(driven.of(report)) for report in (DiskFullReport, DiskHasSpaceReport)] == [1, 1]


def test_the_log_is_trimmed_with_a_sync_also_after_a_full_disk():
    driven = Driven()
    driven.put_out(Trim(5))
    driven.sync(is_full=True)
    driven.wait(FULL_DISK_RETRY_MS)
    driven.sync()
    vote(driven)
    assert driven.of(Sync) == [Sync(5), Sync(5), Sync(0)]


def test_a_member_with_a_full_disk_drops_messages_and_recovers(monkeypatch):
    monkeypatch.setattr(disk, "MAX_HELD_OUTPUTS", 20)
    driven = Driven()
    driven.let(SetTimer("late", 10))
    vote(driven)
    driven.sync(is_full=True)
    driven.engine.react = lambda event: [Send(1, Note("about it"))] if isinstance(event, Received) else []
    driven.hear(1, *(Note(f"decided {number}") for number in range(100)))
    assert driven.member.disk.gate.depth == 21
    driven.wait(FULL_DISK_RETRY_MS)
    assert driven.timers() == []
    driven.sync()
    driven.wait(FULL_DISK_RETRY_MS)
    assert (driven.timers(), driven.member.disk.gate.depth) == (["late"], 0)
    driven.hear(1, Note("heard again"))
    assert driven.heard(Note)[-1] == Note("heard again")


def test_the_log_buffer_keeps_room_for_votes(monkeypatch):
    monkeypatch.setattr(disk, "HIGH_BYTES", 500)
    monkeypatch.setattr(disk, "FULL_BYTES", 1_000)
    driven = Driven()
    driven.engine.react = lambda event: [Persist(bytes(100))] if isinstance(event, Received) else []
    driven.hear(1, *(Note(f"decided {number}") for number in range(100)))
    assert 1_000 < driven.member.disk.unsynced_bytes < 1_300


def test_a_slow_disk_drops_bodies_and_requests_but_not_votes(monkeypatch):
    for module in (disk, requests):
        monkeypatch.setattr(module, "HIGH_BYTES", 200)
    driven = Driven()
    bodies = [batch_by(1, [bytes(50)], settings=driven.settings, number=number) for number in range(1, 11)]
    driven.hear(1, *bodies)
    assert (len(driven.bodies), driven.counters.deferred) == (4, 6)
    driven.send(line := driven.connect(), open_session())
    driven.hear(1, Note("a vote"))
    assert [(busy.reason, busy.retry_after_ms > 0) for busy in line.replies] == [(OVERLOADED, True)]
    assert driven.heard(Note) == [Note("a vote")]
    driven.sync()
    driven.hear(1, bodies[-1])
    assert bodies[-1].ref.digest in driven.bodies


def test_requests_are_refused_while_the_disk_is_full():
    driven = Driven()
    vote(driven)
    driven.send(line := driven.connect(), open_session())
    driven.sync(is_full=True)
    assert [(busy.reason, busy.retry_after_ms) for busy in line.replies] == [(OVERLOADED, FULL_DISK_RETRY_MS)]
