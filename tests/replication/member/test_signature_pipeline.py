"""Workers: the frames of one proposal take one of them, and whatever a worker does, no message is lost or let in."""

import msgspec
import pytest

from bftkit.app.execution.requests import Reply
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.envelope import decode_envelope
from bftkit.replication.member import signature_pipeline
from bftkit.replication.member.effects import PauseClient, PausePeer, PeerFrame, Verified, Verify
from bftkit.replication.member.signature_pipeline import JOB_ITEMS, JOB_TIMEOUT_MS, MIN_ITEMS, valid_signatures
from bftkit.replication.replica.inputs import Submitted
from bftkit.replication.replica.outputs import EnterEpoch
from bftkit_pbft.messages import CommitVote, Prepare
from tests.replication.member.parts import Driven, Group, command, only, opening, settings_with
from tests.replication.member.test_ingress import (
    AFTER,
    BEFORE,
    CHANGE,
    CODEC,
    GOVERNED,
    PBFT,
    engine_vote,
    frame_of,
    signature,
    signed_batch,
)
from tests.replication.replica.epochs.changes import link_from

VOTES = [engine_vote(position) for position in range(1, 9)] + [
    engine_vote(position, view=1) for position in range(1, 9)
]
FORGED = msgspec.structs.replace(engine_vote(3, view=2), signature=bytes(64))


def work(driven: Driven, job: Verify) -> None:
    """Do a job as a worker does."""
    driven.member.done(Verified(job.shard, valid_signatures(job, driven.member.context.codec, verify)))


def work_off(driven: Driven, produced: list) -> None:
    while jobs := only(Verify, produced):
        for job in jobs:
            work(driven, job)
        produced = driven.turn()


def test_all_frames_of_a_proposal_take_one_worker_whichever_member_sends_them():
    driven = Driven(PBFT, workers=3)
    for sender in (1, 2, 3):
        for position in range(1, 9):
            unsigned = CommitVote(0, position, b"d" * 32)
            commit = msgspec.structs.replace(unsigned, signature=signature(sender, unsigned.statement()))
            driven.member.ingress.receive(f"n{sender}", [frame_of(engine_vote(position, sender)), frame_of(commit)])
    routed = [
        (CODEC.engine.decode(memoryview(decode_envelope(frame.payload).body)).position, job.shard)
        for job in only(Verify, driven.turn())
        for frame in job.frames
    ]
    assert len(routed) == 48
    assert sorted(position for position, _ in set(routed)) == list(range(1, 9))
    assert len({worker for _, worker in routed}) > 1


def test_frames_wait_for_their_workers_and_then_cost_the_member_only_the_forged_signatures():
    driven = Driven(PBFT, workers=2)
    produced = driven.hear(2, *VOTES[:5], FORGED, *VOTES[5:])
    assert (driven.heard(Prepare), only(PausePeer, produced)) == ([], [PausePeer("n2", True)])
    assert (driven.member.deadline() or 0) > driven.now
    work_off(driven, produced)
    assert driven.heard(Prepare) == VOTES
    assert (driven.verifier.misses, driven.counters.rejected) == (1, 1)
    assert driven.of(PausePeer)[-1] == PausePeer("n2", False)


@pytest.mark.parametrize(("count", "frames"), [(0, len(VOTES)), (2, MIN_ITEMS - 1)])
def test_without_workers_or_for_few_frames_no_worker_is_used(count, frames):
    driven = Driven(PBFT, workers=count)
    assert only(Verify, driven.hear(2, *VOTES[:frames])) == []
    assert driven.heard(Prepare) == VOTES[:frames]


def test_the_signatures_in_one_long_batch_are_spread_over_the_workers():
    driven, body = Driven(PBFT, workers=2), signed_batch(requests=20)
    produced = driven.hear(1, body)
    assert [bool(job.claims) for job in only(Verify, produced)] == [True, True]
    work_off(driven, produced)
    assert (body.ref.digest in driven.bodies, driven.verifier.misses) == (True, 1), "that of its origin"
    assert driven.verifier.unknown(driven.executor.claims_in(body.blob)) == []


def test_the_member_verifies_itself_what_a_dead_worker_has_left():
    driven = Driven(PBFT, workers=1)
    driven.hear(2, *VOTES, FORGED)
    driven.turn(Verified(0, []))
    assert (driven.heard(Prepare), driven.counters.rejected) == (VOTES, 1)


def test_a_stuck_worker_is_waited_for_once_and_used_again_when_it_has_answered():
    driven, later = Driven(PBFT, workers=1), [engine_vote(position, signer=3) for position in range(1, 9)]
    (job,) = only(Verify, driven.hear(2, *VOTES[:8]))
    assert only(Verify, driven.hear(3, *later) + driven.wait(JOB_TIMEOUT_MS - 1)) == []
    assert driven.heard(Prepare) == []
    driven.wait(1)
    assert (driven.heard(Prepare), driven.member.pipeline.depth) == (VOTES[:8] + later, 0)
    assert only(Verify, driven.hear(2, *VOTES[8:])) == []
    work(driven, job)
    driven.turn()
    assert driven.heard(Prepare) == VOTES[:8] + later + VOTES[8:], "the late answer repeats nothing"
    assert len(only(Verify, driven.hear(2, *VOTES))) == 1


def test_each_worker_is_given_up_after_its_own_time():
    driven = Driven(PBFT, workers=2, pipeline_min_items=1)
    by_worker = {driven.member.pipeline._router.shard_of(PBFT.spec.routing_key(vote)): vote.position for vote in VOTES}
    driven.hear(2, engine_vote(by_worker[0]))
    driven.wait(30)
    driven.hear(3, engine_vote(by_worker[1], signer=3))
    heard = []
    for ms in (JOB_TIMEOUT_MS - 30, 29, 1):
        driven.wait(ms)
        heard.append(len(driven.heard(Prepare)))
    assert heard == [1, 1, 2]


def test_a_worker_holds_few_items_and_the_member_verifies_the_others(monkeypatch):
    monkeypatch.setattr(signature_pipeline, "CAPACITY", (5, 5, 5))
    driven = Driven(PBFT, workers=1)
    work_off(driven, driven.hear(2, *VOTES))
    assert (driven.heard(Prepare), driven.verifier.misses) == (VOTES, len(VOTES) - 5)


def test_votes_overtake_the_requests_that_wait_for_a_worker():
    driven = Driven(PBFT, workers=1)
    domain = driven.executor.domain
    driven.send(driven.connect(), *(opening(domain, number.to_bytes(16)) for number in range(3 * JOB_ITEMS)))
    (job,) = only(Verify, driven.turn())
    driven.hear(2, *VOTES)
    (job,) = only(Verify, driven.turn(Verified(0, [])))
    assert (len(job.frames), len(job.claims)) == (len(VOTES), JOB_ITEMS - len(VOTES))


def test_frames_in_a_worker_are_judged_by_the_epoch_that_has_begun_meanwhile():
    driven = Driven(BEFORE, workers=1)
    codec = driven.member.context.codec
    (job,) = only(Verify, driven.hear(2, *VOTES))
    driven.put_out(EnterEpoch(AFTER, link_from(GOVERNED, CHANGE)))
    driven.turn(Verified(0, valid_signatures(job, codec, verify)))
    assert (driven.heard(Prepare), driven.counters.foreign, driven.counters.rejected) == ([], len(VOTES), 0)
    assert driven.member.ingress.depth == 0


@pytest.mark.parametrize("answers", [True, False], ids=["working", "stuck"])
def test_requests_get_the_same_result_with_workers(answers):
    driven = Driven(settings_with("raft"), workers=2)
    requests = [opening(driven.executor.domain, bytes([number]) * 16) for number in range(20)]
    driven.send(line := driven.connect(), *requests, msgspec.structs.replace(requests[0], nonce=b"y" * 16))
    produced = driven.turn()
    assert (driven.member.deadline() or 0) > driven.now
    if answers:
        work_off(driven, produced)
    driven.wait(JOB_TIMEOUT_MS)
    assert [len(event.submissions) for event in only(Submitted, driven.inputs)] == [20]
    assert [busy.reason.text for busy in line.replies] == ["the signature is not valid"]
    assert driven.verifier.misses == (1 if answers else 21)
    assert driven.of(PauseClient) == [PauseClient(line, True), PauseClient(line, False)]


def test_a_worker_ignores_junk_and_without_a_codec_verifies_only_the_signatures_of_clients():
    (claim,) = Driven(PBFT).executor.claims_in(signed_batch().blob)
    vote = frame_of(VOTES[0])
    frames = [
        PeerFrame(sender, vote.type, payload)
        for sender, payload in ((2, b"?"), (9, vote.payload), (3, vote.payload), (2, vote.payload))
    ]
    job = Verify(0, frames, [claim, (claim[0], b"another statement", claim[2])])
    assert [valid[2] for valid in valid_signatures(job, CODEC, verify)] == [claim[2], VOTES[0].signature]
    assert valid_signatures(job, None, verify) == [claim]


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize("worker", ["working", "dead", "stuck"])
def test_a_group_decides_whatever_its_workers_do(engine, worker):
    do = {"working": work, "dead": lambda driven, job: driven.member.done(Verified(job.shard, []))}.get(worker)
    group = Group(engine, 4, do, workers=2, pipeline_min_items=1)
    driven = group.members[1]
    session = group.open_session(driven, bytes(16))
    driven.send(line := driven.connect(), *(command(driven.executor.domain, session, first) for first in range(1, 11)))
    group.run_until(lambda: len(only(Reply, line.replies)) == 10)
    assert all(member.of(Verify) for member in group.members)
    assert [member.counters.rejected for member in group.members] == [0] * 4
