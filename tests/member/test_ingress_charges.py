"""Frames of other members: what each message costs, and which member pays."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.client.reconfigure import prepare
from bftkit.core.batch import make_batch, parse_body
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.merkle import MerkleRoot
from bftkit.core.statement import Statement
from bftkit.execution.requests import MAX_REQUESTS
from bftkit.member.limits.allowance import OWED_US
from bftkit.member.limits.batch_allowances import Payer, PayerRole
from bftkit.reconfig.commands import encode_control
from bftkit.replica.message_cost import (
    BATCH_US,
    COMMAND_BYTES,
    KNOWN_SIGNATURE_US,
    LISTED_US,
    LONE_MESSAGE_US,
    REQUEST_US,
    SHORT_BYTES,
    SIGNATURE_US,
    STORED_BYTES_PER_US,
    batch_us,
    processing_us,
)
from bftkit.replica.messages import Commits, FetchBodies, OfferBodies, SnapshotChunk
from bftkit.replica.sync.commit_log import CommitLog
from bftkit.wire.framing import Frame, FrameType
from bftkit_pbft.messages import proposal_digest
from tests.member.test_ingress import (
    BEFORE,
    CHANGE,
    GOVERNED,
    MESSAGE,
    PBFT,
    Stage,
    certificate,
    engine_vote,
    frame_of,
    signature,
    signed_batch,
)
from tests.replica.epochs.changes import OPERATOR
from tests.replica.parts import LIMITS, checkpoint_at


def test_all_work_is_charged_to_the_sender():
    stage = Stage()
    forged = frame_of(msgspec.structs.replace(engine_vote(1), signature=bytes(64)))
    malformed = Frame(FrameType.VOTE, b"?")
    long = frame_of(OfferBodies((make_batch(0, 1, [b"x"], 1).ref,) * 500, 0))
    good = [frame_of(engine_vote(2)), frame_of(FetchBodies((bytes(32),))), long]
    assert len(stage.through(2, forged, malformed, *good)) == 3
    lengths = [len(frame.payload) for frame in (forged, malformed, *good)]
    signatures = (1, 0, 1, 0, 0)
    alone = (0, 0, 0, LONE_MESSAGE_US + LISTED_US, LONE_MESSAGE_US + 500 * LISTED_US)
    prices = [processing_us(*one) + more for *one, more in zip(lengths, signatures, alone, strict=True)]
    assert stage.charges == [(PBFT.membership.name(2), price, True) for price in prices]


def test_a_known_signature_costs_little():
    stage = Stage()
    view_change = next(kind for kind in MESSAGE if kind.__name__ == "ViewChange")
    for view in (1, 2):
        unsigned = view_change(view, certificate(), ())
        frame = frame_of(msgspec.structs.replace(unsigned, signature=signature(2, unsigned.statement())))
        assert len(stage.through(2, frame)) == 1
    size = len(frame.payload)
    assert [us for _, us, _ in stage.charges] == [processing_us(size, 4), processing_us(size, 1, 3)]


def test_a_batch_is_no_short_message_even_if_it_is_dropped():
    """A correct member sends batches of the next epoch to one that lags."""
    stage = Stage()
    frames = frame_of(make_batch(1, 1, [b"\xc4\x01x"], 1)), Frame(FrameType.BULK, bytes(SHORT_BYTES + 1))
    assert stage.through(1, *frames, Frame(FrameType.BULK, b"?")) == []
    assert [is_short for _, _, is_short in stage.charges] == [False, False, True]


@pytest.mark.parametrize(
    ("length", "commands", "stored"),
    [(300_000, 1, 300_000), (3_000, 1_000, 1_000 * COMMAND_BYTES), (40, 1 << 40, 20 * COMMAND_BYTES)],
    ids=["a long command", "short commands", "more commands than fit"],
)
def test_a_batch_costs_its_bytes_and_at_least_a_price_for_each_command(length, commands, stored):
    body = make_batch(0, 1, [bytes(length - 1)], commands)
    assert batch_us(body) == BATCH_US + REQUEST_US + SIGNATURE_US + stored // STORED_BYTES_PER_US


def test_no_batch_costs_more_than_its_origin_can_owe():
    """The leader that proposes it pays its price too, and must be able to."""
    assert batch_us(make_batch(0, 1, [bytes(500_000)], 1 << 40)) == OWED_US


def at_position_two() -> Stage:
    stage = Stage()
    stage.replica.commits = CommitLog(checkpoint_at(2), LIMITS.checkpoint_interval)
    return stage


def decided(position: int, signers=(0, 1, 2)) -> CommitEntry:
    """A decided position without batches."""
    statement = Statement("commit", 0, position, proposal_digest(()))
    votes = {signer: signature(signer, statement) for signer in signers}
    return CommitEntry(position, (), CommitProof(QuorumCertificate.of(statement, votes, 4)))


def test_new_signatures_for_known_decisions_are_charged():
    """A hostile member can sign its votes under old decisions again each time, and send them unasked."""
    stage = at_position_two()

    def work(*entries: CommitEntry) -> int:
        """Return the price of the signatures in some decisions."""
        frame = frame_of(Commits(entries, 9))
        assert len(stage.through(3, frame)) == 1
        return stage.charges.pop()[1] - processing_us(len(frame.payload), 0)

    assert work(decided(3), decided(4)) == 0, "this helps on"
    assert work(decided(5), decided(6)) == 0, "and so does this, before the replica has heard the first"
    assert work(decided(5), decided(6)) == 6 * KNOWN_SIGNATURE_US
    assert work(decided(5, (0, 1, 3)), decided(6, (0, 1, 3))) == 2 * SIGNATURE_US + 4 * KNOWN_SIGNATURE_US
    assert work(decided(1)) == 3 * SIGNATURE_US


def test_one_new_decision_does_not_make_old_ones_free():
    stage = at_position_two()
    frame = frame_of(Commits((decided(1), decided(2), decided(3)), 9))
    stage.through(3, frame)
    assert [us for _, us, _ in stage.charges] == [processing_us(len(frame.payload), 6)]


def in_debt(stage: Stage) -> set[Payer]:
    """Let n1 be unable to pay for its batches, until the returned set is cleared."""
    debts = {Payer("n1", PayerRole.ORIGIN)}
    stage.limits.batches._allowances.can_pay = lambda payer: payer not in debts
    return debts


def verified_ahead(stage: Stage, *bodies) -> list:
    return [claim for _, _, claim in stage.ingress._items("n1", [frame_of(body) for body in bodies])]


def test_workers_verify_ahead_only_the_batches_that_their_sender_pays_for():
    stage, own = Stage(), signed_batch(0, 1)
    (claim,) = stage.executor.claims_in(own.blob)
    assert verified_ahead(stage, own, signed_batch(0, 2), signed_batch(1, 1)) == [claim]


def test_no_batch_is_verified_ahead_for_a_member_whose_batches_wait_or_are_dropped():
    in_debt(stage := Stage())
    assert verified_ahead(stage, signed_batch()) == []


def test_a_batch_costs_no_more_than_the_requests_that_fit_into_it():
    body = parse_body(make_batch(0, 1, [], 1).header, b"\xdd\xff\xff\xff\xff")
    assert (
        batch_us(body) == BATCH_US + MAX_REQUESTS * (REQUEST_US + SIGNATURE_US) + COMMAND_BYTES // STORED_BYTES_PER_US
    )


def test_a_discount_is_for_the_length_of_a_batch_and_not_for_its_requests():
    body = make_batch(0, 1, [bytes(3_599)], 1)
    assert batch_us(body, 4) == BATCH_US + REQUEST_US + SIGNATURE_US + 900 // STORED_BYTES_PER_US


@pytest.mark.parametrize(("discount", "data"), [(1, 3_600), (4, 900), (None, None)])
def test_the_sender_pays_for_the_bytes_of_a_batch_and_more_if_they_are_of_no_use(discount, data):
    stage, frame = Stage(), frame_of(make_batch(0, 1, [bytes(3_599)], 1))
    stage.limits.batches.transfer_discount = lambda peer, ref: discount
    stage.through(2, frame)
    length = len(frame.payload)
    assert stage.charges == [("n2", processing_us(length - 3_600, data=data) if data else processing_us(length), False)]


def test_a_chunk_costs_more_while_no_snapshot_is_fetched():
    work, frame = [], frame_of(SnapshotChunk(4, MerkleRoot(1, 1, bytes(32)), 0, bytes(90_000), ()))
    for download in (object(), None):
        stage = Stage()
        stage.replica.state_transfer.download = download
        stage.through(2, frame)
        work += [us for _, us, _ in stage.charges]
    assert work == [processing_us(len(frame.payload) - 90_000, data=90_000), processing_us(len(frame.payload))]


def test_a_batch_is_admitted_and_so_paid_for_before_it_is_found_invalid():
    stage = Stage()
    allowance = stage.limits.batches._allowances._of(Payer("n1", PayerRole.ORIGIN))
    before = allowance.left_us
    assert stage.through(1, frame_of(make_batch(0, 1, [b"x"], 1))) == []
    assert (allowance.left_us < before, stage.counters.rejected) == (True, 1)


def test_a_batch_that_is_not_admitted_is_verified_only_when_it_is_released():
    body, debts = signed_batch(), in_debt(stage := Stage())
    assert (stage.through(1, frame_of(body)), stage.counters.verified) == ([], 0)
    debts.clear()
    stage.ingress.release_batches()
    assert [(event.sender, event.message.ref) for event in stage.through(1)] == [(1, body.ref)]
    assert stage.counters.verified == 1


def test_requests_for_batches_are_reported():
    stage, message, reported = Stage(), FetchBodies((bytes(32),)), []
    stage.limits.batches.on_fetch = lambda *request: reported.append(request)
    stage.through(2, frame_of(message))
    assert reported == [("n2", message)]


def test_a_batch_with_a_reconfiguration_command_needs_admission_too():
    """A member can send a valid command in any number of batches."""
    body = make_batch(0, 1, [encode_control(prepare(GOVERNED, CHANGE, [OPERATOR]))], 1, control=True)
    in_debt(stage := Stage(BEFORE))
    assert (stage.through(1, frame_of(body)), stage.limits.batches.delayed) == ([], 1)
