"""The verification pipeline: what each message costs, and which member pays."""

from __future__ import annotations

from unittest.mock import Mock

import msgspec
import pytest

from bftkit.core.batch import make_batch, parse_body
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import Received
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.merkle import MerkleRoot
from bftkit.core.statement import Statement
from bftkit.errors import MalformedMessage
from bftkit.execution.requests import MAX_REQUESTS
from bftkit.node.ingress.allowance import OWED_US
from bftkit.node.ingress.batch_limiter import Arrival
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
from bftkit.wire.framing import Frame, FrameType
from bftkit_pbft.messages import proposal_digest
from tests.node.ingress.test_pipeline import MESSAGE, PBFT, Stage, certificate, engine_vote, frame_of, signature

pytestmark = pytest.mark.anyio


async def test_all_work_is_charged_to_the_sender():
    work = []
    stage = Stage(on_work=lambda peer, us, is_short: work.append((peer, us, is_short)))
    forged = frame_of(msgspec.structs.replace(engine_vote(1), signature=bytes(64)))
    malformed = Frame(FrameType.VOTE, b"?")
    long = frame_of(OfferBodies((make_batch(0, 1, [b"x"], 1).ref,) * 500, 0))
    good = [frame_of(engine_vote(2)), frame_of(FetchBodies((bytes(32),))), long]
    assert len(await stage.through(2, forged, malformed, *good)) == 3
    lengths = [len(frame.payload) for frame in (forged, malformed, *good)]
    signatures = (1, 0, 1, 0, 0)
    alone = (0, 0, 0, LONE_MESSAGE_US + LISTED_US, LONE_MESSAGE_US + 500 * LISTED_US)
    prices = [processing_us(*one) + more for *one, more in zip(lengths, signatures, alone, strict=True)]
    assert work == [(PBFT.membership.name(2), price, True) for price in prices]


async def test_a_known_signature_costs_little():
    work = []
    stage = Stage(on_work=lambda peer, us, is_short: work.append(us))
    view_change = next(kind for kind in MESSAGE if kind.__name__ == "ViewChange")
    for view in (1, 2):
        unsigned = view_change(view, certificate(), ())
        frame = frame_of(msgspec.structs.replace(unsigned, signature=signature(2, unsigned.statement())))
        assert len(await stage.through(2, frame)) == 1
    size = len(frame.payload)
    assert work == [processing_us(size, 4), processing_us(size, 1, 3)]


async def test_a_batch_is_no_short_message_even_if_it_is_dropped():
    """A correct member sends batches of the next epoch to one that lags."""
    short = []
    stage = Stage(on_work=lambda peer, us, is_short: short.append(is_short))
    frames = frame_of(make_batch(1, 1, [b"\xc4\x01x"], 1)), Frame(FrameType.BULK, bytes(SHORT_BYTES + 1))
    assert await stage.through(1, *frames, Frame(FrameType.BULK, b"?")) == []
    assert short == [False, False, True]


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


def decided(position: int, signers=(0, 1, 2)) -> CommitEntry:
    """A decided position without batches."""
    statement = Statement("commit", 0, position, proposal_digest(()))
    votes = {signer: signature(signer, statement) for signer in signers}
    return CommitEntry(position, (), CommitProof(QuorumCertificate.of(statement, votes, 4)))


async def test_new_signatures_for_known_decisions_are_charged():
    """A hostile member can sign its votes under old decisions again each time, and send them unasked."""
    told = []
    stage = Stage(on_work=lambda peer, us, is_short: told.append(us))
    assert stage.commits.position == 2

    async def work(*entries: CommitEntry) -> int:
        """Return the price of the signatures in some decisions."""
        frame = frame_of(Commits(entries, 9))
        assert len(await stage.through(3, frame)) == 1
        return told.pop() - processing_us(len(frame.payload), 0)

    assert await work(decided(3), decided(4)) == 0, "this helps on"
    assert await work(decided(5), decided(6)) == 0, "and so does this, before the replica has heard the first"
    assert await work(decided(5), decided(6)) == 6 * KNOWN_SIGNATURE_US
    assert await work(decided(5, (0, 1, 3)), decided(6, (0, 1, 3))) == 2 * SIGNATURE_US + 4 * KNOWN_SIGNATURE_US
    assert await work(decided(1)) == 3 * SIGNATURE_US


async def test_one_new_decision_does_not_make_old_ones_free():
    told = []
    frame = frame_of(Commits((decided(1), decided(2), decided(3)), 9))
    await Stage(on_work=lambda peer, us, is_short: told.append(us)).through(3, frame)
    assert told == [processing_us(len(frame.payload), 6)]


def test_workers_verify_ahead_only_the_batches_that_their_sender_pays_for():
    stage = Stage(claims_in=lambda blob: [(b"key", bytes(blob), b"signature")])
    own, foreign, early = (
        make_batch(epoch, origin, [bytes([epoch, origin])], 1) for epoch, origin in ((0, 1), (0, 2), (1, 1))
    )
    claims = stage.pipeline._claims([(PBFT.membership.name(1), frame_of(body)) for body in (own, foreign, early)])
    assert [statement for _, statement, _ in claims] == [own.blob]


def test_no_batch_is_verified_ahead_for_a_member_whose_batches_wait_or_are_dropped():
    pipeline = Stage(
        claims_in=lambda blob: [(b"key", b"statement", b"signature")], would_admit=lambda peer: False
    ).pipeline
    assert pipeline._claims([(PBFT.membership.name(1), frame_of(make_batch(0, 1, [b"x"], 1)))]) == []


def test_a_batch_costs_no_more_than_the_requests_that_fit_into_it():
    body = parse_body(make_batch(0, 1, [], 1).header, b"\xdd\xff\xff\xff\xff")
    assert (
        batch_us(body) == BATCH_US + MAX_REQUESTS * (REQUEST_US + SIGNATURE_US) + COMMAND_BYTES // STORED_BYTES_PER_US
    )


def test_a_discount_is_for_the_length_of_a_batch_and_not_for_its_requests():
    body = make_batch(0, 1, [bytes(3_599)], 1)
    assert batch_us(body, 4) == BATCH_US + REQUEST_US + SIGNATURE_US + 900 // STORED_BYTES_PER_US


@pytest.mark.parametrize(("discount", "data"), [(1, 3_600), (4, 900), (None, None)])
async def test_the_sender_pays_for_the_bytes_of_a_batch_and_more_if_they_are_of_no_use(discount, data):
    work, frame = [], frame_of(make_batch(0, 1, [bytes(3_599)], 1))
    stage = Stage(on_work=lambda *charge: work.append(charge), transfer_discount=lambda peer, ref: discount)
    await stage.through(2, frame)
    length = len(frame.payload)
    assert work == [("n2", processing_us(length - 3_600, data=data) if data else processing_us(length), False)]


async def test_a_chunk_costs_more_while_no_snapshot_is_fetched():
    work, frame = [], frame_of(SnapshotChunk(4, MerkleRoot(1, 1, bytes(32)), 0, bytes(90_000), ()))
    for is_fetching in (True, False):
        stage = Stage(on_work=lambda peer, us, is_short: work.append(us), expects_chunks=Mock(return_value=is_fetching))
        await stage.through(2, frame)
    assert work == [processing_us(len(frame.payload) - 90_000, data=90_000), processing_us(len(frame.payload))]


async def test_a_batch_is_admitted_and_so_paid_for_before_it_is_found_invalid():
    admit, reject = Mock(return_value=True), Mock(side_effect=MalformedMessage("an invalid signature"))
    stage = Stage(admit_batch=admit, validate_requests=reject)
    assert await stage.through(1, frame_of(make_batch(0, 1, [b"x"], 1))) == []
    assert (admit.call_count, stage.pipeline.counters.rejected) == (1, 1)


async def test_a_batch_that_is_not_admitted_is_verified_only_when_it_is_released():
    body, validate = make_batch(0, 1, [b"x"], 1), Mock(side_effect=lambda *arguments: arguments[-1])
    stage = Stage(admit_batch=lambda *arguments: False, validate_requests=validate)
    assert (await stage.through(1, frame_of(body)), validate.call_count) == ([], 0)
    await stage.pipeline.submit_released([Arrival("removed", body), Arrival("n1", body)])
    assert [(event.sender, event.message) for event in stage.inbox.receive_nowait()] == [(1, body)]
    assert validate.call_count == 1


async def test_requests_for_batches_are_reported():
    on_fetch, message = Mock(), FetchBodies((bytes(32),))
    await Stage(on_fetch=on_fetch).through(2, frame_of(message))
    on_fetch.assert_called_once_with("n2", message)


async def test_a_batch_with_a_reconfiguration_command_needs_admission_too():
    """A member can send a valid command in any number of batches."""
    body, admit = make_batch(0, 1, [b"x"], 1, control=True), Mock(return_value=False)
    stage = Stage(admit_batch=admit)
    stage.pipeline._open = lambda sender, frame: Received(0, sender, body)
    assert (await stage.through(1, frame_of(body)), admit.call_count) == ([], 1)
