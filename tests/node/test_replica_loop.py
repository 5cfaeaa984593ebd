"""The replica loop, turn by turn."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import anyio
import msgspec
import pytest

from bftkit.core.batch import make_batch
from bftkit.core.ids import canonical
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, CancelTimer, Persist, Send, SetTimer
from bftkit.core.statement import statement_bytes
from bftkit.errors import StorageError, StorageFull
from bftkit.execution.executor import Executor
from bftkit.network.priority_channel import CONTROL
from bftkit.node import log_sync
from bftkit.node import replica_loop as shard_module
from bftkit.node.body_cache import BodyCache
from bftkit.node.disk import ReplicaDisk
from bftkit.node.ingress.peer_codec import PeerCodec
from bftkit.node.loop_callbacks import LoopCallbacks
from bftkit.node.replica_loop import ReplicaLoop
from bftkit.node.state.in_files import StateInFiles
from bftkit.replica.epochs.epoch_timer import EPOCH_TIMER
from bftkit.replica.inputs import ChunksLost, LinkDown, LinkUp
from bftkit.replica.message_cost import DATA_BYTES_PER_US, SIGNATURE_US
from bftkit.replica.messages import CheckpointVote, FetchBodies, PeerStatus, SnapshotChunk
from bftkit.replica.outputs import EnterEpoch, InstallSnapshot, Report, SendSnapshotChunk, StoreChunk
from bftkit.replica.recovery import recover
from bftkit.storage.memory import MemoryStorage
from bftkit.storage.snapshots.file import CHUNK_BYTES
from bftkit.storage.snapshots.store import SnapshotStore
from bftkit.storage.wal.log import Log
from bftkit.wire.auth import SignatureVerifier, verify
from bftkit.wire.envelope import decode_envelope
from tests.node.parts import Hands, frames_of
from tests.replica.epochs.changes import SPECS, governed, link_from, place
from tests.replica.parts import KEYS, Journal, Mark, Note, Vote, body_of, certified, checkpoint_at, settings_of
from tests.replica.sync.chunks import Chunks

SETTINGS = settings_of()
A, B = b"a" * 32, b"b" * 32


class Wire:
    """A transport that keeps what it is given."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, object]] = []
        self.flushes = 0
        self.closed: set[str] = set()
        self.on_flush = lambda: None
        self._codec = PeerCodec(SETTINGS)

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        if peer in self.closed:
            return False
        for frame in frames_of(buffers):
            if frame.type == frame.type.BODY:
                self.sent.append((peer, "body"))
                continue
            envelope = decode_envelope(frame.payload)
            half = self._codec.replica if envelope.kind else self._codec.engine
            self.sent.append((peer, half.decode(memoryview(envelope.body))))
        return True

    def flush(self) -> None:
        self.flushes += 1
        self.on_flush()

    def to(self, peer: str, kind: type) -> list:
        return [message for to, message in self.sent if to == peer and isinstance(message, kind)]


class Rig:
    def __init__(self, storage=None) -> None:
        self.storage = storage or MemoryStorage()
        self.log = Log.open(self.storage, "log", bytes(32), indexed_kinds=(2,))
        recovered = recover(SETTINGS, None, (), self.log.next_index)
        self.replica = recovered.replica
        self.engine = recovered.replica.engine
        self.payloads = BodyCache(self.log)
        self.snapshots = SnapshotStore(self.storage, "snapshots")
        self.wire, self.clock = Wire(), Hands()
        self.state = StateInFiles(Executor(Journal(), SETTINGS.genesis, verify), self.snapshots)
        disk = ReplicaDisk(self.log, self.payloads, self.state, may_block=True)
        self.outputs = []
        self.charged: dict[str, int] = defaultdict(int)
        self.short: dict[str, int] = defaultdict(int)
        """Short messages that each member has paid for."""
        self.verifier = SignatureVerifier()
        callbacks = LoopCallbacks(
            on_output=self.outputs.append, on_failure=self.fail, on_answer=self.charge, on_signed=self.verifier.add
        )
        self.shard = ReplicaLoop(self.replica, KEYS[0], disk, self.wire, self.clock, callbacks=callbacks)

    def fail(self, error: Exception) -> None:
        raise error

    def charge(self, peer: str, us: int, is_short: bool) -> None:
        self.charged[peer] += us
        self.short[peer] += is_short

    def start(self, tasks) -> None:
        """Start the shard, and let the others say at once that they have stored the mark of its new log."""
        self.shard.start(tasks, ())
        for peer in (1, 2):
            self.shard.handle(Received(0, peer, PeerStatus(0, 0, 0, receiver_mark=self.replica.incarnations.mark())))

    def let(self, *outputs) -> None:
        """Run one turn in which the engine returns these outputs."""
        passed = TimerFired(self.clock.now, "go")
        self.engine.react = lambda event: list(outputs) if event == passed else []
        self.shard.handle(TimerFired(self.clock.now, "engine/go"))
        self.engine.react = lambda event: []

    def timers(self) -> list[str]:
        return [event.timer for event in self.engine.told(TimerFired) if event.timer != "go"]


async def wait_for(condition) -> None:
    with anyio.fail_after(60):
        while not condition():
            await anyio.sleep(0.001)


# --- Without tasks: one turn after the other -------------------------------------------------------------------------


def test_a_turn_ends_with_one_flush():
    rig = Rig()
    rig.let(Broadcast(Note("a")), Send(2, Note("b")), Send(2, Note("c")))
    assert rig.wire.flushes == 1
    assert [note.text for note in rig.wire.to("n2", Note)] == ["a", "b", "c"]
    assert [note.text for note in rig.wire.to("n1", Note)] == ["a"]


def test_own_messages_are_handled_in_the_same_turn():
    rig = Rig()
    rig.let(Send(0, Note("own")), Broadcast(Note("all")))
    assert [(event.sender, event.message.text) for event in rig.engine.told(Received)] == [(0, "own"), (0, "all")]
    assert rig.wire.to("n0", Note) == []


def test_own_messages_carry_their_epoch(monkeypatch):
    rig, heard = Rig(), []
    step = type(rig.replica).step
    monkeypatch.setattr(type(rig.replica), "step", lambda self, event: heard.append(event) or step(self, event))
    rig.let(Broadcast(Note("a")), Send(0, Note("b")))
    own = [event for event in heard if isinstance(event, Received)]
    assert [(event.sender, event.counted_in) for event in own] == [(0, 0), (0, 0)], "a change of members may come first"


def test_a_vote_waits_for_the_disk_and_is_signed_once():
    rig = Rig()
    rig.let(Persist(Mark(1)), Broadcast(Vote(0, 1, A)))
    assert rig.wire.sent == []
    assert rig.shard.counters.signatures == 0
    rig.shard._turn([], rig.shard._gate.durable(rig.shard._sync.sync()))
    assert rig.shard.counters.signatures == 1
    (vote,) = {*rig.wire.to("n1", Vote), *rig.wire.to("n3", Vote)}
    claim = KEYS[0].public_key, statement_bytes(SETTINGS.domain, vote.statement()), vote.signature
    assert verify(*claim)
    assert rig.verifier.unknown([claim]) == [], "it is not verified when it comes back in a certificate"
    assert [event.message for event in rig.engine.told(Received)] == [vote]


def test_a_message_without_a_barrier_does_not_wait_for_the_disk():
    rig = Rig()
    rig.let(Persist(Mark(1)), Broadcast(Note("early"), early=True), Broadcast(Note("late")))
    assert [note.text for note in rig.wire.to("n1", Note)] == ["early"]


def test_frames_for_a_closed_connection_are_counted():
    rig = Rig()
    rig.wire.closed = {"n1"}
    rig.let(Broadcast(Note("a")))
    assert (rig.shard.counters.messages_sent, rig.shard.counters.dropped) == (2, 1)


def test_a_connection_closed_during_a_write_is_handled_after_the_step():
    rig = Rig()
    order: list[str] = []

    def close() -> None:
        rig.wire.on_flush = lambda: None
        rig.shard.handle(LinkDown(0, 1))
        order.append("back in flush")

    rig.shard.handle(LinkUp(0, 1))
    rig.wire.on_flush = close
    original = rig.replica.step
    rig.replica.step = lambda event: order.append(type(event).__name__) or original(event)
    rig.let(Broadcast(Note("a")))
    assert order == ["TimerFired", "Received", "back in flush", "LinkDown"]
    assert not rig.replica.peers.connected[1]


def test_a_body_is_logged_and_sent_on_request():
    rig = Rig()
    body = body_of("one")
    rig.shard.handle(Received(0, 1, body))
    assert rig.payloads.get(body.ref.digest) is not None
    rig.shard._turn([], rig.shard._gate.durable(rig.shard._sync.sync()))
    rig.shard.handle(Received(0, 2, FetchBodies((body.ref.digest,))))
    assert ("n2", "body") in rig.wire.sent
    rig.payloads.forget((body.ref.digest,))
    rig.shard.handle(Received(0, 3, FetchBodies((body.ref.digest,))))
    assert ("n3", "body") not in rig.wire.sent


def test_a_member_that_does_not_read_pays_for_answers_all_the_same():
    """Otherwise it could make this node encode one answer after the other, for nothing."""
    rig = Rig()
    body = make_batch(0, 1, [canonical(bytes(100_000))], 1)
    rig.shard.handle(Received(0, 1, body))
    rig.shard._turn([], rig.shard._gate.durable(rig.shard._sync.sync()))
    rig.wire.closed = {"n2"}
    for member in (2, 3):
        rig.shard.handle(Received(0, member, FetchBodies((body.ref.digest,))))
    assert rig.charged["n2"] == rig.charged["n3"] > 100_000 // DATA_BYTES_PER_US
    assert not rig.short["n2"]


@pytest.mark.anyio
async def test_a_member_pays_for_a_short_answer_and_for_its_signature():
    rig, vote = Rig(), CheckpointVote(checkpoint_at(4, 9))
    rig.shard._send(Send(2, vote))
    rig.shard._send(Send(3, msgspec.structs.replace(vote, signature=bytes(64))))
    assert rig.charged["n2"] == rig.charged["n3"] + SIGNATURE_US
    assert rig.short == {"n2": 1, "n3": 1}


@pytest.mark.anyio
async def test_only_chunks_of_the_newest_snapshot_are_served():
    rig = Rig()
    rig.snapshots = rig.state.snapshots = SnapshotStore(rig.storage, "snapshots", 4)
    rig.snapshots.save(9, [b"the state"], b"")
    head = rig.snapshots.tree(9).head
    rig.replica.serving.snapshot = (certified(checkpoint_at(4, 9)), head)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        for position, number in ((4, 0), (4, 2**60), (4, 3), (8, 0), (4, 2)):
            rig.shard._send_chunk(SendSnapshotChunk(2, position, number))
        await wait_for(lambda: len(rig.wire.to("n2", SnapshotChunk)) == 2)
        tasks.cancel_scope.cancel()
    chunks = rig.wire.to("n2", SnapshotChunk)
    assert [(chunk.number, chunk.data) for chunk in chunks] == [(0, b"the "), (2, b"e")]
    assert all(head.verify_chunk(chunk.number, chunk.data, chunk.path) for chunk in chunks)


@pytest.mark.anyio
async def test_chunks_are_stored_before_the_snapshot_is_installed():
    rig, told, seen = Rig(), [], []
    chunks = Chunks(b"the state", CHUNK_BYTES)
    certificate = certified(checkpoint_at(4, 9))
    rig.shard._to_application = lambda job: seen.append(b"".join(rig.snapshots.received(9, job.head).read()))
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        rig.replica.step = lambda event: told.append(event) or []
        rig.shard._keep_chunk(StoreChunk(9, chunks.head, 0, chunks.data[0]))
        rig.shard._perform[InstallSnapshot](InstallSnapshot(certificate, chunks.head, ()))
        rig.shard._keep_chunk(StoreChunk(10, chunks.head, 1, b""))
        await wait_for(lambda: told)
        tasks.cancel_scope.cancel()
    assert seen == [b"the state"]
    assert [type(event) for event in told] == [ChunksLost]


def test_a_new_epoch_cancels_the_old_engines_timers():
    rig = Rig()
    rig.let(SetTimer("one", 10), SetTimer("other", 20))
    rig.shard._set_timer(SetTimer(EPOCH_TIMER, 10))
    link = link_from(governed())
    beginning = EnterEpoch(place(0).after(link.genesis(), SPECS["other"]), link)
    rig.shard._enter(beginning)
    assert list(rig.shard._timers) == [EPOCH_TIMER]
    assert rig.outputs[-1] == beginning
    vote = rig.shard._signed(Vote(0, 1, A))
    signed = statement_bytes(beginning.settings.domain, vote.statement())
    assert verify(KEYS[0].public_key, signed, vote.signature)


# --- Timers ----------------------------------------------------------------------------------------------------------


def test_timers_fire_in_order():
    rig = Rig()
    rig.let(SetTimer("b", 20), SetTimer("a", 10), SetTimer("later", 50))
    rig.shard._fire(1020)
    assert rig.timers() == ["a", "b"]


def test_a_timer_that_an_earlier_one_cancels_or_sets_again_does_not_fire():
    rig = Rig()
    rig.let(SetTimer("a", 10), SetTimer("cancelled", 10), SetTimer("again", 10), SetTimer("last", 10))
    rig.clock.now = 1010
    first = TimerFired(1010, "a")
    rig.engine.react = lambda event: [CancelTimer("cancelled"), SetTimer("again", 30)] if event == first else []
    rig.shard._fire(1010)
    assert rig.timers() == ["a", "last"]
    rig.shard._fire(1040)
    assert rig.timers() == ["a", "last", "again"]


# --- With tasks ------------------------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_inputs_timers_and_syncs_are_handled_at_once():
    rig = Rig()
    rig.engine.on_start = [SetTimer("start", 1)]
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        rig.clock.now += 5
        await wait_for(lambda: rig.timers() == ["start"])
        rig.shard.inbox.send_nowait(CONTROL, Received(0, 1, PeerStatus(3, 3, 0)))
        await wait_for(lambda: rig.replica.peers.status[1] is not None)
        rig.let(Persist(Mark(1)), Broadcast(Vote(0, 1, A)))
        await wait_for(lambda: rig.wire.to("n1", Vote))
        assert rig.shard.counters.fsyncs >= 1
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_records_without_waiting_outputs_are_synced_soon():
    rig = Rig()
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        # A sync for the records of the start would take the next record along.
        await wait_for(lambda: rig.log.durable_index == rig.log.next_index - 1 >= 1)
        await anyio.wait_all_tasks_blocked()
        index = rig.replica.context.append(3, 1, barrier=False)
        rig.let()
        assert rig.log.durable_index < index
        rig.clock.now += shard_module.IDLE_SYNC_MS
        await wait_for(lambda: rig.log.durable_index == index)
        rig.replica.context.append(3, 2, barrier=False)
        rig.let()
        rig.shard._sync.ask()
        await wait_for(lambda: shard_module._SYNC_TIMER not in rig.shard._timers)  # an earlier sync makes it needless
        tasks.cancel_scope.cancel()


class Moody(MemoryStorage):
    """A disk whose syncs or writes fail when the test says so."""

    def __init__(self) -> None:
        super().__init__()
        self.mood: Exception | None = None

    def open_append(self, path: str):
        return _MoodyFile(self, super().open_append(path))


class _MoodyFile:
    def __init__(self, storage: Moody, inner) -> None:
        self._storage, self._inner = storage, inner
        self.truncate, self.close = inner.truncate, inner.close

    def write(self, buffers) -> None:
        if isinstance(self._storage.mood, StorageFull):
            raise self._storage.mood
        self._inner.write(buffers)

    def sync(self) -> None:
        if self._storage.mood is not None:
            raise self._storage.mood
        self._inner.sync()


@pytest.mark.anyio
async def test_on_a_fast_disk_a_vote_is_sent_in_the_same_turn():
    rig = Rig()
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        for view in range(1, 1_000):
            await anyio.sleep(0.002)
            rig.let(Persist(Mark(view)), Broadcast(Vote(0, view, A)))
            if len(rig.wire.to("n1", Vote)) == view:
                break
            await wait_for(lambda view=view: len(rig.wire.to("n1", Vote)) == view)
        assert view < 999
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_a_full_disk_holds_votes_back_until_there_is_space(monkeypatch):
    monkeypatch.setattr(log_sync, "FULL_DISK_RETRY_S", 0.001)
    storage = Moody()
    rig = Rig(storage)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        storage.mood = StorageFull("no space")
        rig.let(Persist(Mark(1)), Broadcast(Vote(0, 1, A)), SetTimer("runs on", 1))
        await wait_for(lambda: rig.shard.counters.disk_full >= 3)
        assert rig.wire.to("n1", Vote) == []
        rig.clock.now += 5
        rig.let(SetTimer("next", 1))
        await wait_for(lambda: "runs on" in rig.timers())
        storage.mood = None
        await wait_for(lambda: rig.wire.to("n1", Vote))
        tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_votes_go_out_although_there_is_no_space_to_trim_the_log(monkeypatch):
    rig, trims = Rig(), []

    def trim(below: int) -> None:
        trims.append(below)
        if len(trims) == 1:
            raise StorageFull("no space to remove something")

    monkeypatch.setattr(rig.log, "trim", trim)
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        rig.shard._sync.trim(5)
        rig.let(Persist(Mark(1)), Broadcast(Vote(0, 1, A)))
        await wait_for(lambda: trims and rig.wire.to("n1", Vote))
        fsyncs = rig.shard.counters.fsyncs
        rig.shard._sync.trim(9)
        rig.let(Persist(Mark(2)), Broadcast(Vote(0, 2, A)))
        await wait_for(lambda: len(trims) == 2)
        tasks.cancel_scope.cancel()
    assert (trims, fsyncs) == ([5, 9], 1)


@pytest.mark.anyio
async def test_a_failed_sync_stops_the_loop_and_releases_no_output():
    storage = Moody()
    rig = Rig(storage)
    storage.mood = StorageError("the disk is broken")
    with pytest.raises(BaseExceptionGroup) as caught:
        async with anyio.create_task_group() as tasks:
            rig.start(tasks)
            rig.let(Persist(Mark(1)), Broadcast(Vote(0, 1, A)))
            with anyio.fail_after(60):
                await anyio.sleep_forever()
    assert caught.value.subgroup(StorageError) is not None
    assert rig.wire.to("n1", Vote) == []


def test_a_message_too_large_for_a_frame_is_reported():
    rig = Rig()
    rig.let(Broadcast(Note("x" * (5 << 20))), Send(1, Note("y" * (5 << 20))), Send(1, Note("z")))
    assert [note.text for note in rig.wire.to("n1", Note)] == ["z"]
    assert rig.shard.counters.oversized == 2
    reports = [output.event for output in rig.outputs if isinstance(output, Report)]
    assert reports.count("oversized") == 2


@pytest.mark.anyio
async def test_inputs_for_an_idle_replica_are_handled_in_place():
    rig = Rig()
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        await anyio.wait_all_tasks_blocked()
        turns = rig.shard.counters.turns
        with anyio.CancelScope() as scope:
            scope.cancel()  # so that no other task runs
            await rig.shard.submit([(CONTROL, TimerFired(0, f"engine/{name}")) for name in "ab"])
        assert rig.timers()[-2:] == ["a", "b"]
        assert rig.shard.counters.turns == turns + 1
        assert rig.shard.inbox.send_nowait(CONTROL, TimerFired(0, "engine/c"))
        await rig.shard.submit([(CONTROL, TimerFired(0, "engine/d"))])
        assert rig.timers()[-1] == "b"
        await wait_for(lambda: rig.timers()[-2:] == ["c", "d"])
        tasks.cancel_scope.cancel()
    rig.log.close()


@pytest.mark.anyio
async def test_an_error_in_a_callers_task_stops_the_node():
    told = []

    class Noting(Rig):
        def fail(self, error):
            told.append(error)

    rig = Noting()
    async with anyio.create_task_group() as tasks:
        rig.start(tasks)
        await anyio.wait_all_tasks_blocked()
        error = StorageError("the disk is gone")

        def fail(event):
            raise error

        rig.engine.react = fail
        await rig.shard.submit([(CONTROL, TimerFired(0, "engine/a"))])
        rig.shard.handle(TimerFired(0, "engine/b"))
        assert told == [error], "and it takes nothing more"
        tasks.cancel_scope.cancel()
    rig.log.close()
