"""The verification pipeline: which messages are delivered, dropped or rejected."""

from __future__ import annotations

import anyio
import msgspec
import pytest

from bftkit.client.reconfigure import prepare, with_engine
from bftkit.core.batch import make_batch
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.ids import canonical
from bftkit.core.inputs import Received
from bftkit.core.statement import Statement, statement_bytes
from bftkit.network.priority_channel import CONTROL, PROPOSALS, PriorityChannel
from bftkit.node.ingress.peer_codec import PeerCodec
from bftkit.node.ingress.pipeline import QUEUED_BYTES, PipelineCallbacks, VerifyPipeline
from bftkit.node.ingress.signature_workers import SignatureWorkers
from bftkit.plugins import load_engine
from bftkit.reconfig.commands import encode_control
from bftkit.replica.message_cost import (
    SIGNATURE_US,
)
from bftkit.replica.messages import CheckpointVote, Commits, FetchBodies, PeerStatus, StableCheckpoint
from bftkit.replica.settings import ReplicaSettings
from bftkit.replica.sync.commit_log import CommitLog
from bftkit.wire.auth import SignatureVerifier, verify
from bftkit.wire.envelope import decode_envelope, encode_envelope
from bftkit.wire.framing import Frame, FrameType
from tests.node.parts import Hands, frames_of, respelt
from tests.replica.epochs.changes import OPERATOR, change_of, governed, link_from
from tests.replica.parts import KEYS, LIMITS, Note, checkpoint_at, genesis_of, settings_of

pytestmark = pytest.mark.anyio

SPEC = load_engine("pbft")
GENESIS = genesis_of(spec=SPEC)
PBFT = ReplicaSettings(0, SPEC, GENESIS, SPEC.options_type())
CODEC = PeerCodec(PBFT)
MESSAGE = SPEC.messages.__args__


def signature(signer: int, statement: Statement) -> bytes:
    return KEYS[signer].sign(statement_bytes(PBFT.domain, statement))


def vote(signer: int = 2, position: int = 4) -> CheckpointVote:
    unsigned = CheckpointVote(checkpoint_at(position))
    return msgspec.structs.replace(unsigned, signature=signature(signer, unsigned.statement()))


def engine_vote(position: int, signer: int = 2, view: int = 0):
    prepare = next(kind for kind in MESSAGE if kind.__name__ == "Prepare")
    unsigned = prepare(view, position, b"d" * 32)
    return msgspec.structs.replace(unsigned, signature=signature(signer, unsigned.statement()))


def certificate(signers=(0, 1, 2), position: int = 4) -> CheckpointCertificate:
    checkpoint = checkpoint_at(position)
    statement = checkpoint.statement()
    votes = {signer: signature(signer, statement) for signer in signers}
    return CheckpointCertificate(checkpoint, QuorumCertificate.of(statement, votes, 4))


class Stage:
    """A pipeline that runs, and the inbox behind it."""

    def __init__(self, settings=PBFT, lanes: int = 1, **callbacks) -> None:
        self.inbox: PriorityChannel = PriorityChannel((100, 100, 100, 100))
        self.clock = Hands()
        self.verifier = SignatureVerifier()
        self.commits = CommitLog(checkpoint_at(2), LIMITS.checkpoint_interval)
        self.pipeline = VerifyPipeline(
            settings,
            self.verifier,
            self.clock,
            self.give,
            self.commits,
            lanes,
            callbacks=PipelineCallbacks(**callbacks),
        )

    async def give(self, inputs) -> None:
        for priority, event in inputs:
            await self.inbox.send(priority, event)

    async def through(self, sender: int, *frames: Frame) -> list[Received]:
        """Let frames go through all lanes; return what came out."""
        async with anyio.create_task_group() as tasks:
            self.pipeline.start(tasks)
            await self.pipeline.submit(PBFT.membership.name(sender), frames)
            for _ in range(8):
                await anyio.lowlevel.checkpoint()
            tasks.cancel_scope.cancel()
        return self.inbox.receive_nowait()


def frame_of(message, codec: PeerCodec = CODEC) -> Frame:
    (frame,) = frames_of(codec.encode(message).buffers)
    return frame


GOOD = [vote(), engine_vote(1), StableCheckpoint(certificate()), PeerStatus(1, 1, 0), FetchBodies((bytes(32),))]


@pytest.mark.parametrize("message", GOOD, ids=lambda message: type(message).__name__)
async def test_valid_messages_are_delivered_with_sender_and_time(message):
    stage = Stage()
    assert await stage.through(2, frame_of(message)) == [Received(1000, 2, message, PBFT.epoch, PBFT.epoch)]
    counters = stage.pipeline.counters
    assert (counters.received, counters.rejected, counters.foreign) == (1, 0, 0)


async def test_the_reference_of_a_body_is_computed_from_its_bytes():
    body = make_batch(0, 1, [b"\xc4\x01x"], 1)
    (event,) = await Stage().through(1, frame_of(body))
    assert event.message.ref == body.ref
    assert bytes(event.message.blob) == body.blob


def changed(message, **fields) -> Frame:
    return frame_of(msgspec.structs.replace(message, **fields))


def reenveloped(message, group: int = 0, epoch: int = 0, kind: int | None = None, body: bytes | None = None) -> Frame:
    frame = frame_of(message)
    envelope = decode_envelope(frame.payload)
    whole = bytes(memoryview(envelope.body)) if body is None else body
    kind = envelope.kind if kind is None else kind
    return Frame(frame.type, encode_envelope(group, epoch, envelope.lane_key, kind, whole))


def body_frame(body) -> Frame:
    return frame_of(body)


REJECTED = {
    "forged checkpoint vote": changed(vote(), signature=bytes(64)),
    "vote under another's name": frame_of(vote(signer=3)),
    "forged engine vote": changed(engine_vote(1), signature=bytes(63) + b"\x01"),
    "certificate with a forged part": frame_of(
        StableCheckpoint(
            CheckpointCertificate(
                checkpoint_at(4),
                QuorumCertificate.of(
                    checkpoint_at(4).statement(),
                    {s: signature(s if s < 2 else 3, checkpoint_at(4).statement()) for s in (0, 1, 2)},
                    4,
                ),
            )
        )
    ),
    "certificate of too few": frame_of(StableCheckpoint(certificate((0, 1)))),
    "certificate of a non-member": frame_of(
        StableCheckpoint(
            msgspec.structs.replace(
                certificate(),
                certificate=msgspec.structs.replace(certificate().certificate, bitmap=b"\x13"),
            )
        )
    ),
    "check of the replica": frame_of(PeerStatus(-1, 0, 0)),
    "check of the engine": frame_of(engine_vote(0)),
    "another spelling": reenveloped(vote(), body=respelt(canonical(vote()))),
    "unknown kind": reenveloped(vote(), kind=9),
    "engine message as a replica's": reenveloped(engine_vote(1), kind=1),
    "no message": reenveloped(vote(), body=b"\xc0"),
    "no envelope": Frame(FrameType.VOTE, b"junk"),
    "empty frame": Frame(FrameType.CONTROL, b""),
    "no body": Frame(FrameType.BODY, b"\x00"),
    "body with a bad header": Frame(FrameType.BODY, b"\x00\x01\xc0blob"),
    "body of a non-member": body_frame(make_batch(0, 4, [b"\xc0"], 1)),
    "body without commands": body_frame(msgspec.structs.replace(make_batch(0, 1, [b"\xc0"], 1), blob=b"")),
    "body too large": body_frame(make_batch(0, 1, [b"\xc0" * (LIMITS.max_batch_bytes + 1)], 1)),
}


@pytest.mark.parametrize("frame", REJECTED.values(), ids=REJECTED.keys())
async def test_an_invalid_message_is_rejected_and_the_next_one_accepted(frame):
    stage = Stage()
    delivered = await stage.through(2, frame, frame_of(vote()))
    assert [event.message for event in delivered] == [vote()]
    counters = stage.pipeline.counters
    assert (counters.received, counters.rejected) == (2, 1)
    assert counters.last_rejection.startswith("n2: ")
    assert stage.pipeline.rejections == [0, 0, 1, 0]


async def test_messages_of_another_group_are_dropped_before_decoding():
    stage = Stage()
    assert await stage.through(2, reenveloped(vote(), body=b"j", group=1)) == []
    assert (stage.pipeline.counters.foreign, stage.pipeline.counters.rejected) == (1, 0)


async def test_of_an_engine_message_of_another_epoch_only_the_epoch_is_delivered():
    stage = Stage()
    assert await stage.through(2, reenveloped(engine_vote(1), body=b"j", epoch=1)) == [Received(1000, 2, None, 1, 0)]
    assert await stage.through(2, reenveloped(vote(), epoch=1)) == [Received(1000, 2, None, 1, 0)]
    assert (stage.pipeline.counters.foreign, stage.pipeline.counters.rejected) == (2, 0)


async def test_cross_epoch_messages_are_decoded_in_all_epochs():
    assert await Stage().through(2, reenveloped(PeerStatus(1, 1, 0), epoch=7)) == [
        Received(1000, 2, PeerStatus(1, 1, 0), 7, 0)
    ]


async def test_redundant_votes_are_dropped_without_verification():
    asked, work = [], list[int]()

    def is_redundant(settings, sender, message) -> bool:
        asked.append((settings.epoch, sender, message))
        return message.position == 1

    stage = Stage(is_redundant=is_redundant, on_work=lambda peer, us, is_short: work.append(us))
    forged = msgspec.structs.replace(engine_vote(1), signature=bytes(64))
    heard = await stage.through(2, *map(frame_of, (engine_vote(1), forged, engine_vote(2), vote())))
    assert [event.message for event in heard] == [engine_vote(2), vote()]
    counters = stage.pipeline.counters
    assert (counters.received, counters.surplus, counters.rejected, counters.verified) == (4, 2, 0, 2)
    assert asked == [(0, 2, engine_vote(1)), (0, 2, forged), (0, 2, engine_vote(2))], (
        "an engine judges its own messages"
    )
    assert [us >= SIGNATURE_US for us in work] == [False, False, True, True]


async def test_malformed_votes_are_rejected_even_if_redundant():
    stage = Stage(is_redundant=lambda settings, sender, message: True)
    assert await stage.through(2, frame_of(engine_vote(0))) == []
    assert (stage.pipeline.counters.surplus, stage.pipeline.counters.rejected) == (0, 1)


async def test_a_cached_signature_is_not_verified_again():
    stage = Stage()
    await stage.through(2, frame_of(vote()), frame_of(vote()), frame_of(StableCheckpoint(certificate((1, 2, 3)))))
    assert stage.pipeline.counters.verified == 5
    assert stage.verifier.misses == 3


async def test_a_signature_of_a_non_member_is_rejected():
    spec = msgspec.structs.replace(
        settings_of().spec, claims=lambda sender, message: [(7, Statement("vote", 0, 1, b"d" * 32), bytes(64))]
    )
    settings = settings_of(spec=spec)
    stage = Stage(settings)
    assert await stage.through(2, frame_of(Note("x"), PeerCodec(settings))) == []
    assert "not a member" in stage.pipeline.counters.last_rejection


async def test_large_messages_do_not_delay_votes():
    stage = Stage()
    body = make_batch(0, 1, [b"\xc4\x01x"], 1)
    await stage.pipeline.submit(
        PBFT.membership.name(1), [frame_of(body), frame_of(engine_vote(1)), frame_of(Commits((), 1))]
    )
    async with anyio.create_task_group() as tasks:
        stage.pipeline.start(tasks)
        for _ in range(8):
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    depth = stage.inbox.statistics().depth
    assert (depth[CONTROL], depth[PROPOSALS], depth[3]) == (0, 1, 1), "n1 may not vote for n2; nothing else is lost"


async def test_messages_of_one_proposal_take_the_same_lane():
    stage = Stage(lanes=4)
    frames = [frame_of(engine_vote(position, view=view)) for position in range(1, 17) for view in (0, 1)]
    async with anyio.create_task_group() as tasks:
        await stage.pipeline.submit(PBFT.membership.name(2), frames)
        depths = [sum(lane.depth) for lane in stage.pipeline.statistics()]
        assert sum(depths) == 32
        assert all(depth % 2 == 0 for depth in depths)
        assert sum(depth > 0 for depth in depths) > 1
        stage.pipeline.start(tasks)
        for _ in range(8):
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    delivered = stage.inbox.receive_nowait()
    assert len(delivered) == 32
    assert len({event.message.position for event in delivered}) == 16


async def test_a_full_inbox_blocks_the_lane_without_loss():
    stage = Stage()
    frames = [frame_of(engine_vote(position)) for position in range(1, 151)]
    received: list[Received] = []
    async with anyio.create_task_group() as tasks:
        stage.pipeline.start(tasks)
        await stage.pipeline.submit(PBFT.membership.name(2), frames)
        with anyio.fail_after(60):
            while len(received) < 150:
                received += await stage.inbox.receive()
        tasks.cancel_scope.cancel()
    assert [event.message.position for event in received] == list(range(1, 151))


async def test_a_member_has_to_wait_while_much_of_its_messages_does():
    """The replica takes nothing, so no work is charged yet, and each batch may have half a megabyte."""
    stage = Stage()
    batch = Frame(FrameType.BODY, bytes(QUEUED_BYTES // 16))
    with anyio.move_on_after(0.05) as scope:
        await stage.pipeline.submit(PBFT.membership.name(2), [batch] * 1_000)
    assert scope.cancelled_caught
    assert [sum(lane.depth) for lane in stage.pipeline.statistics()] == [16]
    await stage.pipeline.submit(PBFT.membership.name(3), [batch] * 10)


# --- From epoch to epoch ---------------------------------------------------------------------------------------------

GOVERNED = governed(spec=SPEC)
CHANGE = change_of(GOVERNED, with_engine(GOVERNED.config, SPEC, {"view_timeout_ms": 77}))
BEFORE = ReplicaSettings(0, SPEC, GOVERNED, SPEC.options_type())
AFTER = BEFORE.after(link_from(GOVERNED, CHANGE).genesis(), SPEC)


async def test_a_control_batch_needs_the_operators_signatures():
    command = prepare(GOVERNED, CHANGE, [OPERATOR])
    body = make_batch(0, 1, [encode_control(command)], 1, control=True)
    stage = Stage(BEFORE)
    assert [event.message.ref for event in await stage.through(1, frame_of(body))] == [body.ref]
    assert stage.pipeline.counters.verified == 1
    for blob in (b"x", encode_control(msgspec.structs.replace(command, epoch=1))):
        assert await stage.through(1, frame_of(make_batch(0, 1, [blob], 1, control=True))) == []
        assert "control batch" in stage.pipeline.counters.last_rejection
    assert stage.pipeline.counters.rejected == 2


async def test_bodies_of_a_later_epoch_wait_for_it():
    earlier, later = make_batch(0, 1, [b"x"], 1), make_batch(1, 1, [b"y"], 1)
    stage = Stage(BEFORE)
    delivered = await stage.through(1, frame_of(later), frame_of(earlier))
    assert [event.message.ref for event in delivered] == [earlier.ref]
    assert (stage.pipeline.counters.foreign, stage.pipeline.counters.rejected) == (1, 0)
    stage.pipeline.enter(AFTER)
    delivered = await stage.through(1, frame_of(earlier))
    assert [event.message.ref for event in delivered] == [later.ref, earlier.ref]


async def test_early_engine_messages_are_delivered_when_their_epoch_begins():
    codec, stage = PeerCodec(AFTER), Stage(BEFORE)
    unsigned = engine_vote(AFTER.start + 1)
    data = statement_bytes(AFTER.domain, unsigned.statement())
    early = msgspec.structs.replace(unsigned, signature=KEYS[2].sign(data))
    assert await stage.through(2, frame_of(early, codec)) == [Received(1000, 2, None, 1, 0)]
    stage.pipeline.enter(AFTER)
    assert await stage.through(2) == [Received(1000, 2, early, 1, 1)]
    assert await stage.through(2) == []


class InPlace(SignatureWorkers):
    """Workers that have answered when they are asked."""

    async def preverify(self, claims):
        for claim in claims:
            if verify(*claim):
                self._verifier.add(*claim)


async def test_verification_by_workers_changes_no_result():
    stage = Stage()
    workers = InPlace(stage.verifier, 1)
    stage.pipeline = VerifyPipeline(PBFT, stage.verifier, stage.clock, stage.give, stage.commits, workers=workers)
    votes = [engine_vote(position) for position in range(1, 31)]
    forged = msgspec.structs.replace(votes[17], signature=bytes(64))
    async with anyio.create_task_group() as tasks:
        stage.pipeline.start(tasks)
        for some in (votes[:10], [*votes[10:], forged]):
            await stage.pipeline.submit(PBFT.membership.name(2), [frame_of(each) for each in some])
            await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert [event.message for event in stage.inbox.receive_nowait()] == votes
    assert stage.pipeline.counters.rejected == 1
    assert "signature" in stage.pipeline.counters.last_rejection
    assert (stage.verifier.hits, stage.verifier.misses) == (20, 11)  # the first list, and what was forged
