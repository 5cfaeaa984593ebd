"""A member whose votes are signed outside the node."""

import pytest
from msgspec.structs import replace

from bftkit.core.bounds import MAX_PAYLOAD_BYTES, MAX_TEXT
from bftkit.core.outputs import Broadcast, Send
from bftkit.replication.member.effects import Sampled, SignerConnection
from bftkit.replication.member.signing import (
    EXPLAINED_MS,
    EXTRA_CAPACITY,
    PROBE_MS,
    REFUSALS_IN_A_ROW,
    RETRY_MS,
    SILENT_MS,
    SignerRefusedReport,
    SignerReport,
)
from bftkit.replication.replica.outputs import EnterEpoch
from bftkit.replication.signer.messages import MAX_STATEMENTS, SignerState, SignRefusal, SignRequest
from tests.replication.member.parts import Driven, only
from tests.replication.replica.epochs.changes import place
from tests.replication.replica.parts import KEYS, SIGNATURE, Note, Vote
from tests.replication.signer.test_machine import CHAIN, EPOCHS, A, B, Signer


class WithSigner(Driven):
    """A member whose signer answers when the test says so."""

    def __init__(self):
        super().__init__(place(0), has_signer=True)
        self.signer, self.queue = Signer(), self.member.signing
        self.turn()
        self.turn(self.answer())

    def answer(self):
        return self.signer.handle(self.of(SignRequest)[-1], lambda key, data: KEYS[0].sign(data))

    def vote(self, *positions):
        return self.let(*(Broadcast(Vote(0, position, A)) for position in positions)) + self.sync()

    def voted(self):
        """Return the positions of the votes that have left; the member has got the same ones itself."""
        assert self.to("n1", Vote) == self.heard(Vote)
        return [vote.position for vote in self.heard(Vote)]

    def states(self):
        return [report.state for report in self.of(SignerReport)]


def test_votes_wait_in_order_and_share_a_request_while_other_messages_leave():
    driven = WithSigner()
    assert not only(SignRequest, driven.let(Broadcast(Vote(0, 1, A)), Send(1, Note("unsigned"))))
    assert len(only(SignRequest, driven.sync() + driven.vote(3) + driven.vote(2, 3, 4))) == 1
    assert (driven.voted(), driven.to("n1", Note), driven.queue.status().waiting) == ([], [Note("unsigned")], 4)
    for latency_ms in (7, 3):
        driven.wait(latency_ms)
        driven.turn(driven.answer())
    status = driven.queue.status()
    assert driven.voted() == [1, 3, 2, 4]
    assert (status.waiting, status.answers, status.latency_ms, status.total_latency_ms) == (0, 2, 3, 10)


def test_text_from_the_signer_is_shortened_and_safe_to_print():
    text = "\x1b" * MAX_PAYLOAD_BYTES
    for fields in ({"problem": text}, {"results": (SignRefusal(text),)}):
        driven = WithSigner()
        driven.vote(1)
        driven.turn(replace(driven.answer(), **fields))
        (sentence,) = driven.queue.explain()
        assert (sentence.isprintable(), len(sentence) < 2 * MAX_TEXT) == (True, True)


def test_a_statement_is_signed_once_for_all_receivers_and_retransmissions():
    driven, vote = WithSigner(), Vote(0, 1, A)
    driven.let(Send(0, vote), Send(1, vote))
    driven.sync()
    driven.turn(driven.answer())
    assert not only(SignRequest, driven.vote(1))
    assert (driven.voted(), driven.counters.signatures) == ([1, 1], 1)


def test_a_lost_request_is_repeated_and_a_silent_signer_is_reported_until_it_answers_in_time():
    driven = WithSigner()
    (request,) = only(SignRequest, driven.vote(1))
    assert only(SignRequest, driven.wait(SILENT_MS)) == [request] * (SILENT_MS // RETRY_MS)
    assert driven.queue.explain() == ["It is waiting for signatures because its signer does not answer."]
    late = driven.answer()
    driven.turn(late)
    driven.turn(late)
    assert (driven.voted(), driven.states()) == ([1], [SignerState.SILENT])
    driven.turn(driven.answer())
    assert (driven.states(), driven.queue.explain()) == ([SignerState.SILENT, SignerState.READY], [])


def test_an_idle_member_notices_that_its_signer_is_gone():
    driven = WithSigner()
    assert not only(SignRequest, driven.turn(Sampled()) + driven.wait(PROBE_MS))
    driven.turn(Sampled())
    driven.wait(SILENT_MS)
    assert driven.states() == [SignerState.SILENT]


def test_a_new_connection_gets_the_open_request_at_once():
    driven = WithSigner()
    driven.turn(SignerConnection("refused"))
    assert driven.queue.status().problem == "its signer is not available: refused"
    requests = only(SignRequest, driven.vote(1))
    driven.wait(2 * SILENT_MS)
    assert only(SignRequest, driven.turn(SignerConnection())) == requests
    driven.turn(driven.answer())
    assert (driven.voted(), driven.states()) == ([1], [SignerState.SILENT, SignerState.READY])


def test_a_refusal_is_reported_and_holds_up_nothing():
    driven = WithSigner()
    assert driven.signer.signs("vote", 0, 1, B)
    driven.vote(1, 2)
    (report,) = only(SignerRefusedReport, driven.turn(driven.answer()))
    status = driven.queue.status()
    assert (report.statement.position, driven.voted(), status.refusals, status.waiting) == (1, [2], 1, 0)
    assert "conflicting statement" in driven.queue.explain()[0]
    driven.wait(EXPLAINED_MS)
    driven.turn()
    assert driven.queue.explain() == []


@pytest.mark.parametrize("is_idle", [False, True])
def test_a_signer_that_refuses_every_vote_is_not_ready(is_idle):
    driven, positions = WithSigner(), range(1, REFUSALS_IN_A_ROW + 1)

    def probe_after(pause_ms):
        driven.wait(pause_ms)
        driven.turn(Sampled())
        driven.turn(driven.answer())

    for position in positions:
        assert (driven.signer.signs("vote", 0, position, B), driven.states()) == (True, [])
        driven.vote(position)
        driven.turn(driven.answer())
    probe_after(PROBE_MS)
    assert (driven.states(), driven.member.health.problem) == ([SignerState.REFUSING], "its signer refuses its votes")
    if is_idle:
        probe_after(EXPLAINED_MS)
    else:
        driven.vote(positions.stop)
        driven.turn(driven.answer())
    assert driven.states() == [SignerState.REFUSING, SignerState.READY]


@pytest.mark.parametrize("wrong", [{"results": (SIGNATURE,)}, {"results": ()}, {"results": (), "problem": "no token"}])
def test_a_bad_answer_sends_nothing_and_loses_nothing(wrong):
    driven = WithSigner()
    driven.vote(1)
    assert not only(SignRequest, driven.turn(replace(driven.answer(), **wrong)))
    assert (driven.voted(), driven.states()) == ([], [SignerState.REFUSING])
    driven.wait(RETRY_MS)
    driven.turn(driven.answer())
    assert driven.voted() == [1]


def test_the_queue_is_bounded_and_obsolete_votes_do_not_delay_the_return():
    driven, last = WithSigner(), EXTRA_CAPACITY + 10
    driven.vote(*range(1, last + 1))
    assert (driven.queue.status().waiting, driven.queue.status().dropped) == (EXTRA_CAPACITY, 10)
    driven.replica.guard.stable(last - 1)
    driven.turn(driven.answer())
    driven.turn(driven.answer())
    assert driven.voted()[MAX_STATEMENTS:] == [last]


def test_an_epoch_begins_without_the_signer_and_takes_over_no_vote_and_no_signature():
    driven = WithSigner()
    driven.vote(30)
    driven.turn(driven.answer())
    driven.vote(31, 32)
    driven.replica.context.transitions = CHAIN
    assert only(EnterEpoch, driven.put_out(EnterEpoch(place(0, EPOCHS[2]), CHAIN[1]), Broadcast(Vote(0, 30, A))))
    (request,) = only(SignRequest, driven.turn(driven.answer()))
    assert (request.links, request.statements) == (CHAIN, (Vote(0, 30, A).statement(),))
    driven.turn(driven.answer())
    assert (driven.voted(), driven.states()) == ([30, 30], [])
