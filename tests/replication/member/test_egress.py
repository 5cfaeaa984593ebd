"""Messages to other members: their signatures, and those that leave late."""

import pytest

from bftkit.core.batch import make_batch
from bftkit.core.inputs import Received
from bftkit.core.outputs import Broadcast, Persist, Send
from bftkit.core.statement import statement_bytes
from bftkit.protocol.wire.auth import verify
from bftkit.replication.member import egress
from bftkit.replication.member.effects import TransmitBody
from bftkit.replication.member.egress import PORTION_BYTES, PORTION_PAUSE_MS, VOTE_DELAY_MS, is_vote
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.outputs import SendBody
from bftkit.replication.replica.reports import OversizedReport
from bftkit_hotstuff import messages as hotstuff
from bftkit_hotstuff.engine import SPEC
from tests.replication.member.parts import Driven, only
from tests.replication.replica.parts import KEYS, Mark, Note, Vote

VOTE = Vote(0, 1, b"a" * 32)


def test_a_vote_waits_for_the_disk_and_is_signed_once():
    driven = Driven()
    driven.let(Persist(Mark(1)), Broadcast(VOTE))
    assert (driven.to("n1", Vote), driven.counters.signatures) == ([], 0)
    driven.sync()
    assert driven.counters.signatures == 1
    (vote,) = {*driven.to("n1", Vote), *driven.to("n3", Vote)}
    claim = KEYS[0].public_key, statement_bytes(driven.settings.domain, vote.statement()), vote.signature
    assert verify(*claim)
    assert driven.verifier.unknown([claim]) == [], "it is not verified when it comes back in a certificate"
    assert [event.message for event in driven.engine.told(Received)] == [vote]


def test_a_message_too_large_for_a_frame_is_reported():
    driven = Driven()
    driven.let(Broadcast(Note("x" * (5 << 20))), Send(1, Note("y" * (5 << 20))), Send(1, Note("z")))
    assert driven.to("n1", Note) == [Note("z")]
    assert (driven.counters.oversized, len(driven.of(OversizedReport))) == (2, 2)


def old_bodies(driven: Driven, count: int) -> list:
    refs = [make_batch(0, 1, [bytes(PORTION_BYTES // 2)], 1, number=number).ref for number in range(count)]
    driven.replica.bodies.record_commits(refs, 1)
    return refs


def test_old_bodies_leave_in_portions_each_once_and_members_take_turns():
    refs = old_bodies(driven := Driven(), 6)
    asked = [SendBody(1, refs[number]) for number in (0, 1, 2, 3, 3, 4)] + [SendBody(2, refs[5])]
    portions = [driven.put_out(*asked), *(driven.wait(PORTION_PAUSE_MS) for _ in range(3))]
    sent = [[(one.peer, refs.index(one.body.ref)) for one in only(TransmitBody, portion)] for portion in portions]
    assert sent == [[("n1", 0), ("n1", 1)], [("n1", 2), ("n2", 5)], [("n1", 3), ("n1", 4)], []]


def test_a_body_that_a_vote_may_wait_for_overtakes_old_ones_of_which_only_some_wait(monkeypatch):
    monkeypatch.setattr(egress, "MAX_QUEUED_BODIES", 3)
    refs, new = old_bodies(driven := Driven(), 9), make_batch(0, 2, [b"x"], 1).ref
    driven.put_out(*(SendBody(1, ref) for ref in (*refs, new)))
    driven.wait(1_000)
    assert [effect.body.ref for effect in driven.of(TransmitBody)] == [*refs[:2], new, *refs[2:5]]


@pytest.mark.parametrize("has_caught_up", [False, True])
def test_a_vote_leaves_after_its_delay_or_when_the_member_has_caught_up(has_caught_up):
    driven = Driven()
    driven.member.egress.delay_votes(is_wanted=True)
    driven.put_out(Send(1, VOTE), Send(1, Note("no vote")))
    driven.wait(VOTE_DELAY_MS - 1)
    assert (driven.to("n1", Vote), driven.to("n1", Note)) == ([], [Note("no vote")])
    driven.member.egress.delay_votes(is_wanted=not has_caught_up)
    driven.turn()
    assert len(driven.to("n1", Vote)) == has_caught_up
    driven.wait(1)
    assert len(driven.to("n1", Vote)) == 1


def test_only_votes_of_the_engine_are_delayed():
    proposal = hotstuff.Proposal(hotstuff.Block(1, 1, 0, (), hotstuff.GENESIS_QC), None)
    messages = hotstuff.Vote(1, b""), proposal, PeerStatus(0, 0, 0)
    assert [is_vote(SPEC, each) for each in messages] == [True, False, False]
