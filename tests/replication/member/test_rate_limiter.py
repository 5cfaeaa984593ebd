"""RateLimiter: what a member earns, what it pays for, and what waits while it is in debt."""

import msgspec
import pytest

from bftkit.core.batch import FULL_US, make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import SuspectLeader
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.outputs import FetchBatches, Send
from bftkit.core.statement import Statement
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.effects import TransmitBody
from bftkit.replication.member.ingress import PORTION_BYTES, PORTION_FRAMES
from bftkit.replication.member.rate_limiter import BURST_US, PERIOD_MS, SHARE_US_PER_MS
from bftkit.replication.replica.batching.tracks import STORED_WINDOWS
from bftkit.replication.replica.message_cost import DATA_BYTES_PER_US, MESSAGE_US, SIGNATURE_US
from bftkit.replication.replica.messages import CheckpointVote, Commits, FetchBodies
from bftkit.replication.replica.outputs import SendBody
from bftkit_pbft.messages import proposal_digest
from tests.replication.member.parts import Driven, Group, SteadyVerifier, command, only
from tests.replication.member.test_egress import old_bodies
from tests.replication.member.test_ingress import (
    AFTER,
    PBFT,
    Stage,
    batch_by,
    engine_vote,
    frame_of,
    signature,
    signed_batch,
    trusting,
)
from tests.replication.replica.parts import Note, checkpoint_at, settings_of

PAYBACK_MS = BURST_US // SHARE_US_PER_MS
"""Time in which the greatest debt is paid."""

TOO_FAR = STORED_WINDOWS * PBFT.limits.open_batches + 1
"""The first number of a batch that a new replica does not store."""


# --- Earning ----------------------------------------------------------------------------------------------------------


def flood_us(stage: Stage, ms: int, flooding: tuple[str, ...] = ("n3",), **steady_us_per_ms: int) -> int:
    """Return the work that the last flooding member causes, in pieces of 100 µs, beside steady members."""
    caused = 0
    for _ in range(ms):
        stage.context.now += 1
        for peer, us in steady_us_per_ms.items():
            assert not stage.rate_limiter.is_in_debt(peer), "a correct member waits"
            stage.rate_limiter.charge(peer, us)
        for peer in flooding:
            while not stage.rate_limiter.is_in_debt(peer):
                stage.rate_limiter.charge(peer, 100)
                caused += 100 * (peer == flooding[-1])
                assert caused < 1_000 * ms + 2 * BURST_US, "the flood is not limited"
    return caused


def test_a_lone_flood_gets_its_share_and_what_was_saved_however_long_it_was_quiet():
    stage = Stage()
    stage.rate_limiter.charge("n3", 1)
    stage.context.now += 3_600_000
    assert flood_us(stage, 10_000) == pytest.approx(BURST_US + 10_000 * SHARE_US_PER_MS, rel=0.01)


def test_a_debt_is_bounded_and_time_pays_it_back():
    stage = Stage()
    stage.rate_limiter.charge("n3", 1_000 * BURST_US)
    stage.context.now += PAYBACK_MS - PERIOD_MS
    assert [stage.rate_limiter.is_in_debt(peer) for peer in ("n1", "n2", "n3")] == [False, False, True]
    stage.context.now += PERIOD_MS
    assert not stage.rate_limiter.is_in_debt("n3")


def test_busy_correct_members_never_wait_and_a_flood_gets_at_most_twice_their_work():
    busy = 3 * SHARE_US_PER_MS
    caused = flood_us(Stage(), 10_000, n1=busy, n2=busy * 2 // 3)
    assert caused <= BURST_US + 10_000 * (SHARE_US_PER_MS + 2 * busy)


def test_as_many_floods_as_are_tolerated_divide_one_share_and_earn_nothing_for_each_other():
    caused = flood_us(Stage(settings_of(members=7)), 10_000, ("n5", "n6"))
    assert caused == pytest.approx(BURST_US + 10_000 * SHARE_US_PER_MS / 2, rel=0.01)


def test_on_a_slow_machine_a_flood_gets_the_same_share_of_the_time(monkeypatch):
    monkeypatch.setattr(SteadyVerifier, "average_us", property(lambda self: 5 * SIGNATURE_US, lambda self, us: None))
    assert flood_us(Stage(), 10_000) == pytest.approx(BURST_US + 10_000 * SHARE_US_PER_MS / 5, rel=0.01)


@pytest.mark.full
@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_no_member_of_a_correct_group_waits_while_one_has_all_clients(engine):
    group = Group(engine, 4)
    driven = group.members[1]
    session, line = group.open_session(driven, bytes(16)), driven.connect()
    for first in range(1, 13):
        driven.send(line, command(driven.executor.domain, session, first))
        group.wait(10)
    assert len(line.replies) == 12
    assert [member.counters.throttled for member in group.members] == [0] * 4


# --- What is received -------------------------------------------------------------------------------------------------


def paid_us(driven: Driven, sender: int, message) -> int:
    """Return what a member is charged for one message."""
    driven.charges.clear()
    driven.member.ingress.receive(f"n{sender}", [message if isinstance(message, Frame) else frame_of(message)])
    driven.turn()
    return sum(us for peer, us in driven.charges if peer == f"n{sender}")


@pytest.mark.parametrize(
    ("message", "least_us"),
    [
        (engine_vote(2), SIGNATURE_US),
        (msgspec.structs.replace(engine_vote(1), signature=bytes(64)), SIGNATURE_US),
        (Frame(FrameType.VOTE, b""), MESSAGE_US),
        (Frame(FrameType.BULK, bytes(90_000)), 90_000 // DATA_BYTES_PER_US),
        (FetchBodies(tuple(number.to_bytes(32) for number in range(500))), 1_000),
        (signed_batch(2, settings=AFTER), MESSAGE_US),
        (make_batch(0, 2, [b"\xc0"], 1), FULL_US),
    ],
    ids=["vote", "forged vote", "empty", "long junk", "long list", "batch of a later epoch", "unsigned batch"],
)
def test_the_sender_pays_for_a_message_whether_it_is_valid_or_not(message, least_us):
    assert paid_us(Driven(PBFT), 2, message) >= least_us


def test_a_known_signature_costs_less():
    stage, frame = Stage(), frame_of(engine_vote(1))
    stage.through(2, frame, frame)
    (_, new_us), (_, known_us) = stage.charges
    assert MESSAGE_US < known_us < SIGNATURE_US < new_us


def test_a_batch_that_is_stored_is_free_and_its_copies_and_other_versions_are_not():
    driven, body = Driven(PBFT), signed_batch()
    assert paid_us(driven, 1, body) == 0
    assert all(paid_us(driven, *again) for again in ((1, body), (2, body), (1, signed_batch(requests=2))))
    assert (list(driven.bodies), driven.counters.verified) == ([body.ref.digest], 1)


def test_an_origin_does_not_pay_because_another_member_has_passed_its_batch_on():
    driven, body = Driven(PBFT), signed_batch()
    assert [bool(paid_us(driven, sender, body)) for sender in (2, 1, 1)] == [False, False, True]


def test_a_further_version_is_free_if_it_was_requested():
    driven = Driven()
    first, second = (batch_by(1, [data], settings=driven.settings) for data in (b"\x01", b"\x02"))
    driven.hear(1, first)
    driven.let(FetchBatches((second.ref,), (2,), proposer=2))
    assert (paid_us(driven, 2, second), second.ref.digest in driven.bodies) == (0, True)


def test_a_batch_too_far_ahead_is_charged_and_neither_verified_nor_stored():
    driven = Driven(PBFT)
    assert paid_us(driven, 1, signed_batch(number=TOO_FAR))
    assert (driven.bodies, driven.counters.verified) == ({}, 0)


def test_workers_verify_ahead_only_the_batches_that_come_from_their_origin_and_will_be_stored():
    stage, own = Stage(), signed_batch()
    bodies = own, signed_batch(2), signed_batch(settings=AFTER), signed_batch(number=TOO_FAR)
    items = stage.ingress._items("n1", [frame_of(body) for body in bodies])
    assert [claim for _, _, claim in items] == list(stage.executor.claims_in(own.blob))


def decided(*positions: int, signers=(0, 1, 2)) -> Commits:
    """Return decided positions without batches."""

    def entry(position: int) -> CommitEntry:
        statement = Statement("commit", 0, position, proposal_digest(()))
        votes = {signer: signature(signer, statement) for signer in signers}
        return CommitEntry(position, (), CommitProof(QuorumCertificate.of(statement, votes, 4)))

    return Commits(tuple(map(entry, positions)), positions[-1])


def test_commits_are_free_as_far_as_they_are_new():
    """A hostile member can send old decisions with other signatures, and put a new one behind them."""
    driven = Driven(PBFT)
    driven.start()
    assert (paid_us(driven, 3, decided(1, 2)), driven.replica.commits.position) == (0, 2)
    assert paid_us(driven, 3, decided(1, 2, signers=(0, 1, 3))) >= 2 * SIGNATURE_US
    assert paid_us(driven, 3, decided(1, 2, 3)) >= SIGNATURE_US


@pytest.mark.parametrize(
    ("frame", "most"),
    [
        (Frame(FrameType.VOTE, b""), PORTION_FRAMES),
        (Frame(FrameType.BULK, bytes(PORTION_BYTES + 1)), 1),
        (frame_of(FetchBodies((bytes(32),))), 1),
    ],
    ids=["short frames", "long frames", "requests"],
)
def test_one_read_is_charged_as_it_passes(frame, most):
    """In one piece it could cost far more than the greatest debt."""
    stage = Stage()
    stage.rate_limiter.charge("n3", BURST_US)
    stage.through(3, *[frame] * 100)
    assert (stage.counters.received, stage.counters.throttled) == (most, 1)


def test_a_member_in_debt_delays_no_other_and_its_frames_stay_in_order():
    driven, sent = Driven(), [Note(str(number)) for number in range(100)]
    driven.member.rate_limiter.charge("n1", 2 * BURST_US)
    driven.hear(1, *sent)
    driven.hear(2, Note("vote"))
    assert driven.heard(Note) == [Note("vote")]
    driven.wait(2 * PAYBACK_MS)
    assert driven.heard(Note)[1:] == sent


@pytest.mark.parametrize(("owed_us", "suspected"), [(BURST_US // 20, set()), (BURST_US, {1})])
def test_a_member_that_waits_for_long_is_suspected_as_a_leader(owed_us, suspected):
    driven = Driven(PBFT)
    driven.member.rate_limiter.charge("n1", BURST_US + owed_us)
    driven.hear(1, engine_vote(1, signer=1))
    driven.wait(2 * PAYBACK_MS)
    assert {event.member for event in only(SuspectLeader, driven.inputs)} == suspected


@pytest.mark.parametrize("build", [trusting, lambda: Driven(settings_of(members=3))], ids=["crash", "no fault"])
def test_members_that_trust_each_other_never_wait(build):
    driven = build()
    driven.member.rate_limiter.charge("n1", 2 * BURST_US)
    driven.hear(1, Note("at once"))
    driven.put_out(SendBody(1, *old_bodies(driven, 1)))
    assert (driven.heard(Note), len(driven.of(TransmitBody))) == ([Note("at once")], 1)


# --- What is sent -----------------------------------------------------------------------------------------------------


def test_a_member_pays_for_a_body_whether_or_not_it_reads_it():
    """Otherwise it could make this member encode one answer after the other, for nothing."""
    driven = Driven()
    driven.put_out(SendBody(2, make_batch(0, 1, [bytes(100_000)], 1).ref))
    ((peer, us),) = driven.charges
    assert (peer, us > 100_000 // DATA_BYTES_PER_US) == ("n2", True)


def test_a_member_pays_for_a_short_answer_and_for_its_signature():
    driven, vote = Driven(), CheckpointVote(checkpoint_at(4, 9))
    driven.put_out(Send(2, vote), Send(3, msgspec.structs.replace(vote, signature=bytes(64))))
    us = driven.charges[-1][1]
    assert driven.charges == [("n2", us + SIGNATURE_US), ("n3", us)]


def test_a_member_in_debt_gets_old_bodies_later_and_undecided_ones_at_once():
    (old,), new = old_bodies(driven := Driven(), 1), make_batch(0, 2, [b"x"], 1).ref
    driven.member.rate_limiter.charge("n1", 2 * BURST_US)
    at_first = driven.put_out(SendBody(1, old), SendBody(1, new), SendBody(2, old)) + driven.wait(PAYBACK_MS // 2)
    sent = [
        [(one.peer, one.body.ref) for one in only(TransmitBody, part)] for part in (at_first, driven.wait(PAYBACK_MS))
    ]
    assert sent == [[("n1", new), ("n2", old)], [("n1", old)]]
