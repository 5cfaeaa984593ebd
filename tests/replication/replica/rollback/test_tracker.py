"""A replica whose disk was restored from a backup learns that from its peers, and stops; the others go on."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.inputs import BatchesAvailable, CaughtUp, CheckpointStable, Received
from bftkit.core.outputs import Broadcast, Persist, Send
from bftkit.core.quorum import FaultModel
from bftkit.errors import MalformedMessage
from bftkit.protocol.wire.auth import verify
from bftkit.replication.replica.inputs import LinkUp
from bftkit.replication.replica.message_validation import validate_message
from bftkit.replication.replica.messages import Commits, PeerStatus
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    RollbackReport,
)
from bftkit.replication.replica.rollback.incarnation import NO_MARK, RUN_BYTES, ProgressMark, with_signed_mark
from bftkit.replication.replica.rollback.tracker import INCARNATIONS_KEPT, IncarnationTracker
from bftkit.replication.replica.sync.timers import PROGRESS_TIMER
from tests.replication.replica.parts import (
    KEYS,
    Host,
    Mark,
    Note,
    Vote,
    batch_of,
    certified,
    checkpoint_at,
    envelope,
    open_session,
    scripted_spec,
    settings_of,
)
from tests.replication.replica.sync.test_catch_up import make_stable

A = b"a" * 32


def name(number: int) -> bytes:
    return number.to_bytes(RUN_BYTES)


# --- Marks, without a replica ----------------------------------------------------------------------------------------


def life(past: IncarnationTracker | None, run: int, next_index: int) -> IncarnationTracker:
    """Begin a life from what an earlier one has recorded."""
    record = None if past is None else past.record(0)
    lives = IncarnationTracker(record)
    lives.begin(name(run), next_index, settings_of())
    return lives


STEPS = st.lists(st.tuples(st.integers(1, 5), st.integers(0, 3)), min_size=1, max_size=8)
"""For each life, how many durable records it writes, and how many others, of which a crash keeps none."""


@pytest.mark.full
@given(STEPS, st.data())
def test_an_intact_disk_covers_all_its_marks_and_they_follow_each_other(steps, data):
    index, lives, known, witness = 1, None, [], IncarnationTracker()
    for run, (durable, lost) in enumerate(steps):
        lives = life(lives, run, index)
        for lives.last_barrier in range(index, index + durable):
            known.append(lives.mark(0))
            if data.draw(st.booleans()):
                assert witness.store_mark("n1", known[-1])
        assert all(map(lives.covers, known))
        index += durable + data.draw(st.integers(0, lost))


@given(STEPS, STEPS, st.integers(1, 5))
def test_every_mark_signed_after_the_backup_reveals_a_rollback(before, behind, index):
    copied = None
    for run, (durable, _) in enumerate(before):
        copied = life(copied, run, index)
        copied.last_barrier, index = index + durable - 1, index + durable
    forgotten, lives, end = [], copied, index
    for run, (durable, _) in enumerate(behind, 1_000):
        # The life that the copy was made in goes on at first.
        lives = lives if run == 1_000 else life(lives, run, end)
        lives.last_barrier, end = end + durable - 1, end + durable
        forgotten.append(lives.mark(0))
    again = life(copied, 2_000, index)
    assert not any(map(again.covers, forgotten))
    # It may run for a while, perhaps through further restarts, before a peer returns such a mark.
    again.last_barrier = end + 10
    later = life(again, 2_001, end + 11)
    assert not any(lives.covers(forgotten[0]) for lives in (again, later))
    witness = IncarnationTracker()
    assert witness.store_mark("n1", forgotten[-1])
    assert not witness.store_mark("n1", again.mark(0))
    assert witness.peer_marks["n1"] == forgotten[-1]


def test_of_many_lives_the_last_ones_are_judged():
    lives = None
    for run in range(INCARNATIONS_KEPT + 9):
        lives = life(lives, run, 10 * run + 1)
        lives.last_barrier = 10 * run + 9
    other_run = name(1_000)
    assert lives.covers(ProgressMark(3, other_run, 21, 25, log=lives.log)), "too long ago"
    assert not lives.covers(ProgressMark(INCARNATIONS_KEPT, other_run, 321, 325, log=lives.log))


def test_two_processes_that_go_on_from_one_disk_convict_each_other():
    first = life(None, 1, 1)
    first.last_barrier = 9
    one, other = life(first, 2, 10), life(first, 3, 10)
    one.last_barrier = other.last_barrier = 12
    assert not one.covers(other.mark(0))
    assert not other.covers(one.mark(0))


def test_a_process_that_wakes_up_with_an_old_memory_is_convicted_too():
    lives = life(None, 1, 1)
    lives.last_barrier = 9
    said, lives.last_barrier = lives.mark(0), 5
    assert not lives.covers(said)


# --- What others say about it ----------------------------------------------------------------------------------------


def signed(mark: ProgressMark, signer: int) -> ProgressMark:
    message = with_signed_mark(PeerStatus(0, 0, 0, mark=mark), settings_of().genesis.config, KEYS[signer].sign)
    return message.mark


MARK = ProgressMark(1, name(1), 1, 7, log=name(1))


def test_a_mark_counts_only_with_the_signature_of_the_one_whom_it_is_about():
    settings, good = settings_of(0), PeerStatus(1, 1, 0, mark=signed(MARK, 2), receiver_mark=signed(MARK, 0))
    assert validate_message(settings, verify, 2, good) == good
    assert validate_message(settings, verify, 2, PeerStatus(1, 1, 0, receiver_mark=NO_MARK)).receiver_mark == NO_MARK
    lie = PeerStatus(1, 1, 0, mark=signed(MARK, 1), receiver_mark=signed(MARK, 2))
    assert validate_message(settings, verify, 2, lie) == PeerStatus(1, 1, 0, receiver_mark=NO_MARK)
    other = msgspec.structs.replace(signed(MARK, 0), index=8)
    assert validate_message(settings, verify, 2, PeerStatus(1, 1, 0, receiver_mark=other)).receiver_mark == NO_MARK


@pytest.mark.parametrize("changes", [{"number": 0}, {"since": 0}, {"index": 0}, {"run": b""}, {"log": b""}])
def test_a_malformed_mark_is_refused(changes):
    mark = msgspec.structs.replace(signed(MARK, 2), **changes)
    with pytest.raises(MalformedMessage, match="progress mark"):
        validate_message(settings_of(0), verify, 2, PeerStatus(1, 1, 0, mark=mark))


# --- Replicas --------------------------------------------------------------------------------------------------------


def shows(mark: ProgressMark = NO_MARK) -> PeerStatus:
    return PeerStatus(0, 0, 0, receiver_mark=mark)


def voted(members: int = 4, **more) -> Host:
    """Return a replica that has voted in its first life."""
    host = Host(settings_of(0, members, **more))
    host.start(name(1))
    for peer in range(1, members):
        host.hear(peer, shows(host.replica.incarnations.mark(0) or NO_MARK))
    host.do(Persist(Mark(1)), Broadcast(Vote(0, 1, A)))
    host.do(Persist(Mark(2)), Broadcast(Vote(0, 2, A)))
    return host


def again(host: Host, records: int | None = None, run: int = 2) -> Host:
    """Start its next life, whose engine has something to say at once."""
    later = host.restarted(records)
    later.engine.on_start = [Send(1, Note("hello"))]
    later.start(name(run))
    return later


def test_a_life_is_recorded_before_its_first_vote():
    host = voted()
    assert host.messages(Vote)
    assert [record.kind for record in host.records[:3]] == [RecordKind.INCARNATIONS] * 2 + [RecordKind.STEP]


@pytest.mark.parametrize(
    ("members", "fault_model", "needed"),
    [
        (1, FaultModel.CRASH, 0),
        (2, FaultModel.CRASH, 1),
        (3, FaultModel.CRASH, 1),
        (4, FaultModel.CRASH, 2),
        (4, FaultModel.BYZANTINE, 2),
        (7, FaultModel.BYZANTINE, 4),
    ],
)
def test_a_life_says_nothing_until_it_has_heard_from_a_quorum_with_itself(members, fault_model, needed):
    host = again(voted(members, spec=scripted_spec(fault_model)))
    for peer in range(1, needed + 1):
        assert host.replica.status().waiting_on == tuple(range(peer, members))
        host.hear(peer, Note("for the engine"))
        assert not host.messages(Note)
        assert not host.engine.inputs
        host.hear(peer, shows())
    assert host.messages(Note) == [(1, Note("hello"))]
    assert len(host.engine.inputs) == needed, "what came meanwhile was kept"
    assert not host.replica.status().waiting_for


def test_checkpoint_votes_wait_as_well_and_are_said_at_once_afterwards():
    host = voted()
    for _ in range(4):
        host.commit()
    assert host.replica.checkpoints.unstable_votes()
    later = again(host)
    assert later.replica.checkpoints.unstable_votes()
    assert not later.sent
    later.hear(1, shows())
    later.hear(2, shows())
    assert [
        message.checkpoint.position for _, message in later.messages(type(host.replica.checkpoints.unstable_votes()[0]))
    ] == [4] * 3


def test_what_was_decided_meanwhile_goes_before_what_its_engine_has_waited_for():
    """Told in the order of arrival, a leader would propose the batch again, at a position that is taken."""
    ahead, host = voted(), again(voted())
    bodies = [batch_of(open_session())]
    bodies += [batch_of(envelope((1, 0), number, [b"x"], number - 1), number=number + 1) for number in range(1, 5)]
    for body in bodies:
        host.hear(1, body)
    for body in bodies[:4]:
        ahead.hear(1, body)
        ahead.commit(body)
    host.hear(3, Commits(tuple(ahead.replica.commits), 4))
    make_stable(host, 4)
    host.hear(1, shows())
    assert not host.engine.inputs
    host.hear(2, shows())
    told = [type(event) for event in host.engine.inputs]
    assert told == [CaughtUp, CheckpointStable, *[BatchesAvailable] * 5]
    assert [event.decided for event in host.engine.told(BatchesAvailable)] == [True] * 4 + [False]
    assert host.replica.guard.low_watermark == 4


def test_the_clock_of_an_engine_that_has_waited_does_not_go_back():
    """It has started when the waiting was over; what came before that is told as if it came then."""
    host = again(voted())
    host.hear(3, Note("early"))
    host.hear(1, batch_of(open_session()))
    host.now += 5_000
    host.hear(1, shows())
    host.hear(2, shows())
    assert [(type(event), event.now) for event in host.engine.inputs] == [
        (Received, host.now),
        (BatchesAvailable, host.now),
    ]


def test_a_member_that_has_not_returned_its_mark_is_asked_again():
    host = again(voted())
    host.step(LinkUp(0, 1))
    host.hear(1, PeerStatus(0, 0, 0))  # a broadcast contains no mark of the receiver
    host.sent.clear()
    host.fire(PROGRESS_TIMER)
    host.fire(PROGRESS_TIMER)
    request = PeerStatus(0, 0, 0, wants_reply=True, receiver_mark=NO_MARK)
    assert request in [message for to, message in host.sent if to == 1]


def test_a_replica_that_was_set_back_falls_silent_for_good():
    host = voted()
    mark = host.replica.incarnations.mark(0)
    later = again(host, records=3)
    later.hear(1, shows())
    later.hear(2, shows(mark))
    (report,) = later.of(RollbackReport)
    assert report.mark == mark
    assert "n2 proved" in report.detail
    later.hear(3, shows())
    assert not later.sent
    last = again(later, run=3)
    for peer in (1, 2, 3):
        last.hear(peer, shows())
    assert last.of(RollbackReport)[0].mark == mark
    assert not last.sent


def test_it_falls_silent_too_if_only_the_last_one_knows():
    later = again(host := voted(), records=3)
    later.hear(1, shows())
    later.hear(2, shows())
    assert later.messages(Note)
    later.hear(3, shows(host.replica.incarnations.mark(0)))
    later.sent.clear()
    later.do(Broadcast(Vote(0, 2, b"b" * 32)))
    assert not later.sent


def test_others_keep_its_mark_through_their_own_restarts_and_show_it_on_connecting():
    mark = signed(MARK, 1)
    host = voted()
    host.hear(1, PeerStatus(0, 0, 0, mark=mark))
    host.do(Persist(Mark(3)), Broadcast(Vote(0, 3, A)))
    later = again(host)
    later.step(LinkUp(0, 1))
    assert [message.receiver_mark for to, message in later.messages(PeerStatus) if to == 1] == [mark]
    older = signed(msgspec.structs.replace(MARK, number=2, run=name(2), since=5), 1)
    later.sent.clear()
    later.hear(1, PeerStatus(0, 0, 0, mark=older))
    assert later.messages(PeerStatus)[0][1].receiver_mark == mark, "the peer returns the newer mark at once"


def test_what_is_known_of_lives_does_not_keep_the_log_from_being_trimmed():
    host = voted()
    before = host.replica.incarnations.index or 0
    for _ in range(4):
        host.commit()
    own = host.replica.checkpoints.own_checkpoint(4)
    host.replica.checkpointing.on_certificate(certified(own or checkpoint_at(4)))
    assert (host.replica.incarnations.index or 0) > before > 0
