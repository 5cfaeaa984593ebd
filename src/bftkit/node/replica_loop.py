"""The replica loop: feeds one replica with inputs and performs its outputs, on the event loop and without locks.

One turn takes all waiting inputs, steps the replica with each, performs the outputs, and ends with at most one write
to each peer. The durability gate holds outputs back until the log records before them are durable. The log is synced
beside the loop (`bftkit.node.log_sync`); the end of a sync starts a turn that performs the released outputs.
"""

import random
import secrets
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import anyio
import msgspec
from anyio.abc import TaskGroup

from bftkit.clock import Clock
from bftkit.core.batch import BatchBody
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, CancelTimer, ReadIndexReady, Send, SetTimer
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.errors import FrameTooLarge
from bftkit.network.priority_channel import PriorityChannel
from bftkit.network.transport import LinkStatistics, Transport
from bftkit.node import log_sync
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.disk import ReplicaDisk
from bftkit.node.health.deferred_sends import DeferredSends, is_vote
from bftkit.node.ingress.peer_codec import Encoded, PeerCodec
from bftkit.node.load_shedding import LoadShedder
from bftkit.node.log_sync import LogSync
from bftkit.node.loop_callbacks import LoopCallbacks
from bftkit.node.monitoring.counters import ReplicaLoopCounters
from bftkit.node.snapshot_io import ChunkWorker, keep_chunk, served_chunk
from bftkit.node.timers import TimerHeap, draw
from bftkit.replica.durability_gate import DurabilityGate
from bftkit.replica.engine_io import ENGINE_TIMER
from bftkit.replica.inputs import Submitted
from bftkit.replica.message_cost import LONE_MESSAGE_US, SHORT_BYTES, data_length, processing_us
from bftkit.replica.messages import PeerStatus, SnapshotChunk
from bftkit.replica.outputs import (
    Append,
    AwaitTime,
    DeleteBodies,
    EnterEpoch,
    Execute,
    InstallSnapshot,
    LoadEngine,
    Refuse,
    Report,
    SaveSnapshot,
    SendBody,
    SendSnapshotChunk,
    StoreChunk,
    Trim,
)
from bftkit.replica.replica import Replica
from bftkit.replica.rollback.incarnation import RUN_BYTES, with_signed_mark
from bftkit.wire.auth import SigningKey

INBOX_CAPACITY = (16384, 4096, 8192, 512)
"""Inputs that may wait, by priority: control, proposals, clients, bulk."""

_SYNC_TIMER = "shard/sync"

OWN_BATCHES_TIMED = 256
"""Newest own batches whose creation time is kept, for the metric of the finality delay."""

IDLE_SYNC_MS = 50
"""Delay of the sync for records that no output waits for."""

BUFFERED_RETRY_MS = 50
"""Delay before a client repeats a request that was dropped because the disk lags."""

DISK_IS_FULL = "space on its disk: until there is some, it votes for nothing new and confirms nothing"
"""What a node with a full disk waits for, in `status` and `explain`."""

LONGEST_SLEEP_S = 0.5
"""Longest sleep of the timer loop: a clock of a program may run at another pace than the event loop's."""


class ReplicaLoop:
    """Owns one replica with its timers, inbox and log, and sends its messages."""

    def __init__(
        self,
        replica: Replica,
        key: SigningKey,
        disk: ReplicaDisk,
        transport: Transport,
        clock: Clock,
        application: ApplyLoop | None = None,
        callbacks: LoopCallbacks | None = None,
    ) -> None:
        """Prepare; `application` executes decided batches."""
        self.replica = replica
        self.inbox: PriorityChannel[Any] = PriorityChannel(INBOX_CAPACITY)
        self.counters: ReplicaLoopCounters = ReplicaLoopCounters()
        self._application = application
        self._callbacks = callbacks or LoopCallbacks()
        self._made: OrderedDict[bytes, int] = OrderedDict()
        """Creation times of own batches."""
        self._key, self._codec = key, PeerCodec(replica.settings)
        self._log, self._payloads, self._state = disk.log, disk.bodies, disk.state
        self._chunks = ChunkWorker()
        self._transport, self._clock = transport, clock
        self.deferred: DeferredSends = DeferredSends(transport.flush)
        # Members must draw different jitter, or they would time out together again and again.
        self._random = random.Random(secrets.randbits(64))
        self._epoch_settings = replica.settings
        """Settings for the outputs that are performed now. The replica may have entered a later epoch already."""
        self._gate = DurabilityGate(self._append, disk.log.durable_index)
        self._load_shedder = LoadShedder(disk.log, self._gate, self._chunks)
        self._local: deque[Any] = deque()
        """Inputs that this node has made itself, such as its own votes; handled within the turn."""
        self._in_turn = self._is_broken = False
        self._due: dict[str, None] = {}
        """Expired timers that have not fired yet."""
        self._timers: TimerHeap[str] = TimerHeap()
        self._timer_changed = anyio.Event()
        self._sleeping_until: int | None = None
        self._sync = LogSync(
            disk.log,
            self.counters,
            self._on_durable,
            self._on_disk_filled,
            self._callbacks.hit,
            may_block=disk.may_block,
        )
        self._perform = self._performers()

    def _performers(self) -> dict[type[Any], Callable[[Any], None]]:
        """Return the function that performs each type of output."""
        return {
            Send: self._send,
            Broadcast: self._broadcast,
            SetTimer: self._set_timer,
            CancelTimer: self._cancel_timer,
            Execute: self._execute,
            SendBody: self._send_body,
            DeleteBodies: lambda output: self._payloads.forget(output.digests),
            SaveSnapshot: self._to_application,
            # Through the queue of chunks, so that all chunks are written before.
            InstallSnapshot: lambda output: self._chunks.put(lambda: output, self._to_application),
            SendSnapshotChunk: self._send_chunk,
            StoreChunk: self._keep_chunk,
            Trim: lambda output: self._sync.trim(output.below_index),
            EnterEpoch: self._enter,
            **dict.fromkeys((Refuse, Report, ReadIndexReady, LoadEngine, AwaitTime), self._callbacks.on_output),
        }

    @property
    def gate_depth(self) -> int:
        """Return the number of outputs that wait for the disk."""
        return self._gate.depth

    @property
    def disk_is_full(self) -> bool:
        """Return whether the last sync of the log has found no space."""
        return self._sync.disk_is_full

    @property
    def running_sync(self) -> int | None:
        """Return the number of the sync that is in progress."""
        return self._sync.running

    def links(self) -> list[LinkStatistics]:
        """Return the statistics of the connections to all other members."""
        return list(self._transport.statistics().values())

    def use_key(self, key: SigningKey) -> None:
        """Sign with another key from now on."""
        self._key = key

    def start(self, tasks: TaskGroup, uncommitted: tuple[Any, ...]) -> None:
        """Start the replica and the tasks that serve it."""
        self._outputs(self.replica.start(self._clock.now_ms(), uncommitted, secrets.token_bytes(RUN_BYTES)))
        # This turn sends what the start has queued, and lets the replica handle its own messages.
        self._turn([])
        for run in (self._loop, self._sync.run, self._timer_loop, self._chunks.run, self.deferred.run):
            tasks.start_soon(run)

    def handle(self, *events: Any) -> None:
        """Pass inputs to the replica at once, in a turn of their own; call it on the event loop.

        If a turn is running (its write to a peer may find the connection closed, for example), it handles them too.
        """
        if self._in_turn:
            self._local.extend(events)
        else:
            self._turn_in_callers_task(list(events))

    def retry_after_ms(self, client: bytes, key: bytes, size: int) -> int:
        """Return after which delay a client may repeat a request, or 0 if the replica accepts it now."""
        if self.disk_is_full:
            return int(1000 * log_sync.FULL_DISK_RETRY_S)
        return self.replica.dissemination.overload_ms(client, key, size)

    def readable_to(self) -> int:
        """Return the last position whose state may answer reads."""
        return self.replica.readable_position(self._epoch_settings.epoch)

    async def submit(self, inputs: list[tuple[int, Any]]) -> None:
        """Pass inputs with their priorities to the replica; waits while the inbox is full.

        If the inbox is empty, the inputs are handled in place, in one turn.
        """
        if not inputs:
            return
        if self.inbox.record_bypass(inputs[0][0], len(inputs)):
            self._turn_in_callers_task([event for _, event in inputs])
            self.inbox.times.done()
            return
        for priority, event in inputs:
            if not self.inbox.send_nowait(priority, event):
                await self.inbox.send(priority, event)

    def _turn_in_callers_task(self, events: list[Any]) -> None:
        """Run a turn in a caller's task. An error must stop the whole node, not only that task."""
        try:
            self._turn(events)
        except Exception as error:
            self._callbacks.on_failure(error)

    # -- turns ------------------------------------------------------------------------------------

    async def _loop(self) -> None:
        while True:
            self._turn(await self.inbox.receive())

    def _turn(self, events: list[Any], released: Iterable[Any] = ()) -> None:
        """Perform outputs that the disk has released, handle events, and end with one write to each peer."""
        if self._is_broken:
            return  # A failed turn has lost outputs: further ones could contradict them.
        self.counters.turns += 1
        replica = self.replica
        self._in_turn = True
        was_idle = self.inbox.times.resume()  # true if the disk, a timer or the apply loop has started this turn
        try:
            # Released outputs come first, because they are older than those of the events below.
            for output in released:
                self._perform[type(output)](output)
            for event in events:
                if self._load_shedder.drops(event):
                    self._drop(event)
                    continue
                self.counters.steps += 1
                self._outputs(replica.step(event))
                while self._local:
                    self._step_local()
            while self._local:
                self._step_local()
            self._callbacks.hit("shard.before_flush")
            self._transport.flush()
            # A write may have found its connection closed. `handle` has then queued the `LinkDown` here.
            while self._local:
                self._step_local()
                self._transport.flush()
        except BaseException:
            self._is_broken = True
            raise
        finally:
            self._in_turn = False
            if was_idle:
                self.inbox.times.done()
        if self._gate.needs_sync or self._sync.has_to_trim:
            self._sync.ask()
        # No output waits for these records, so they can share a sync with later ones (decision 0007).
        elif self._gate.has_unsynced and _SYNC_TIMER not in self._timers:
            self._set_timer(SetTimer(_SYNC_TIMER, IDLE_SYNC_MS))
        # Last, because this may execute batches in place: the messages of this turn must leave before.
        if self._application is not None:
            self._application.resume()

    def _on_durable(self, index: int) -> None:
        # Records that this sync has missed get a new timer. So under load, syncs for votes are the only ones.
        self._timers.cancel(_SYNC_TIMER)
        self._turn([], self._gate.durable(index))

    def _on_disk_filled(self, is_full: bool) -> None:
        if is_full:
            self._callbacks.on_output(Report("disk full", f"it waits for {DISK_IS_FULL}"))
        else:
            self._callbacks.on_output(Report("disk has space", "it goes on; nothing was lost"))

    def _drop(self, event: Any) -> None:
        """Drop an input; its sender repeats it, or this replica requests it again."""
        if isinstance(event, Submitted):
            for submission in event.submissions:
                self._callbacks.on_output(Refuse(submission.token, "the disk is behind", BUFFERED_RETRY_MS))
        self.counters.deferred += 1
        self._sync.ask_later()

    def _step_local(self) -> None:
        event = self._local.popleft()
        self.counters.steps += 1
        self._outputs(self.replica.step(msgspec.structs.replace(event, now=self._clock.now_ms())))

    def _outputs(self, outputs: list[Any]) -> None:
        perform = self._perform
        for output in self._gate.submit(outputs):
            perform[type(output)](output)

    async def _timer_loop(self) -> None:
        while True:
            deadline = self._timers.next_deadline()
            now = self._clock.now_ms()
            if deadline is not None and deadline <= now:
                if self._load_shedder.stops_timers:
                    await anyio.sleep(log_sync.FULL_DISK_RETRY_S)
                else:
                    self._fire(now)
                continue
            self._sleeping_until = deadline
            self._timer_changed = anyio.Event()
            with anyio.move_on_after(None if deadline is None else min((deadline - now) / 1000, LONGEST_SLEEP_S)):
                await self._timer_changed.wait()

    def _fire(self, now: int) -> None:
        """Fire all expired timers, except those that an earlier one of them cancels or sets again."""
        self._due = dict.fromkeys(self._timers.pop_due(now))
        while self._due:
            timer = next(iter(self._due))
            del self._due[timer]
            if timer == _SYNC_TIMER:
                self._sync.ask()
            else:
                self._turn([TimerFired(now, timer)])

    # -- outputs ----------------------------------------------------------------------------------

    def _append(self, output: Append) -> int:
        ref = output.ref
        digest = ref.digest if ref is not None else None
        payload = output.payload or self._payloads.held(ref)
        index = self._log.append(output.kind, output.epoch, payload, digest)
        if ref is not None:
            self._payloads.add(ref, index, bytes(payload[0]), payload[1])
            # An old body that is written once more is no new batch.
            if output.payload and ref.origin == self.replica.settings.own:
                self._made[ref.digest] = self._clock.now_ms()
                if len(self._made) > OWN_BATCHES_TIMED:
                    self._made.popitem(last=False)
        return index

    def _signed(self, message: Any) -> Any:
        if type(message) is PeerStatus:
            return with_signed_mark(message, self._epoch_settings.genesis.config, self._key.sign)
        # A signed message that this replica only passes on keeps its signature.
        if not isinstance(message, SignedMessage) or getattr(message, "signature", None):
            return message
        self.counters.signatures += 1
        statement = statement_bytes(self._epoch_settings.domain, message.statement())
        signature = self._key.sign(statement)
        self._callbacks.on_signed(self._key.public_key, statement, signature)
        return msgspec.structs.replace(message, signature=signature)

    def _send(self, output: Send) -> None:
        message = self._signed(output.message)
        # Engines send themselves messages behind a barrier, to learn that a record is durable.
        if output.to == self._epoch_settings.own:
            self._deliver_to_self(message)
            return
        signatures = int(message is not output.message)
        message = self._callbacks.before_send(self._epoch_settings.membership.name(output.to), message)
        if message is not None:
            self._answer(output.to, message, signatures)

    def _broadcast(self, output: Broadcast) -> None:
        message = self._signed(output.message)
        encoded = self._encoded(partial(self._codec.encode, message), type(message).__name__)
        if encoded is not None:
            for peer in self._epoch_settings.audience(message):
                self._post_message(self._epoch_settings.membership.name(peer), message, encoded)
        if type(message) is BatchBody:
            self._callbacks.on_own_batch(message)
        self._deliver_to_self(message)

    def _deliver_to_self(self, message: Any) -> None:
        """Pass an own message to the replica, with its epoch: another one may begin before it is handled."""
        epoch = self._epoch_settings.epoch
        self._local.append(Received(0, self._epoch_settings.own, message, epoch, epoch))

    def _encoded(self, encode: Callable[[], Encoded], name: str) -> Encoded | None:
        """Encode a message; one that is too large for a frame is dropped, which every protocol survives."""
        try:
            return encode()
        except FrameTooLarge as error:
            self.counters.oversized += 1
            self._callbacks.on_output(Report("oversized", f"{name}: {error}"))
            return None

    def _answer(self, peer: int, message: Any, signatures: int = 0) -> None:
        """Send a message to one member, and charge it for the work, also for the signatures that were made for it."""
        encoded = self._encoded(partial(self._codec.encode, message), type(message).__name__)
        if encoded is not None:
            name, data = self._epoch_settings.membership.name(peer), data_length(message)
            self._post_message(name, message, encoded)
            # Also if it was dropped because the peer does not read: most of the work was to encode it.
            size = sum(map(len, encoded.buffers))
            us = LONE_MESSAGE_US + processing_us(size - data, signatures, data=data)
            self._callbacks.on_answer(name, us, size <= SHORT_BYTES)

    def _post_message(self, peer: str, message: Any, encoded: Encoded) -> None:
        if self.deferred.delays_votes and is_vote(self._epoch_settings.spec, message):
            self.deferred.delay(partial(self._post, peer, *encoded))
        else:
            self._post(peer, *encoded)

    def _post(self, peer: str, priority: int, buffers: tuple[bytes | memoryview, ...]) -> None:
        self._callbacks.hit("shard.before_send")
        if self._transport.send(peer, priority, buffers):
            self.counters.messages_sent += 1
        else:
            self.counters.dropped += 1

    def _send_body(self, output: SendBody) -> None:
        peer, ref = self._epoch_settings.membership.name(output.to), output.ref
        self._callbacks.on_answer(peer, LONE_MESSAGE_US + processing_us(0, data=ref.size), False)
        if self.replica.bodies.is_committed(ref.digest):
            self.deferred.pace(peer, ref.digest, ref.size, partial(self._post_body, peer, ref.digest))
        else:
            self._post_body(peer, ref.digest)  # a vote may wait for it

    def _post_body(self, peer: str, digest: bytes) -> None:
        body = self._payloads.get(digest)  # it may have been deleted meanwhile
        if body is not None and (encoded := self._encoded(lambda: self._codec.encode_body(*body), "BatchBody")):
            self._post(peer, *encoded)

    def _send_chunk(self, output: SendSnapshotChunk) -> None:
        epoch, held = self._epoch_settings.epoch, self.replica.serving.snapshot_at(output.position)
        if self._chunks.is_full:
            return  # the downloading member requests it again, here or from another member

        def send(chunk: SnapshotChunk | None) -> None:
            if chunk is not None and epoch == self._epoch_settings.epoch:  # a new epoch may change the members' indices
                self._answer(output.to, chunk)
                self._transport.flush()

        self._chunks.put(partial(served_chunk, self._state, held, output), send)

    def _keep_chunk(self, output: StoreChunk) -> None:
        keep = partial(keep_chunk, self._state.snapshots, output, self._clock.now_ms())
        self._chunks.put(keep, lambda lost: None if lost is None else self.handle(lost))

    def _enter(self, output: EnterEpoch) -> None:
        """Switch to another epoch, and cancel the timers of the old engine."""
        self._epoch_settings = output.settings
        self._codec = PeerCodec(output.settings)
        for timer in self._timers:
            # The replica's own timers continue, because catching up does not end with the epoch.
            if timer.startswith(ENGINE_TIMER):
                self._cancel_timer(CancelTimer(timer))
        self._callbacks.on_output(output)

    def _set_timer(self, output: SetTimer) -> None:
        delay = draw(output.delay_ms, output.jitter_ms, self._random)
        deadline = self._clock.now_ms() + delay
        self._timers.set(output.timer, deadline)
        self._due.pop(output.timer, None)
        # Wake the timer loop only if it would sleep too long. A later deadline is found when it wakes anyway.
        if self._sleeping_until is None or deadline < self._sleeping_until:
            self._timer_changed.set()

    def _cancel_timer(self, output: CancelTimer) -> None:
        self._timers.cancel(output.timer)
        self._due.pop(output.timer, None)

    def _execute(self, output: Execute) -> None:
        if output.refs:
            self.counters.blocks += 1
        for ref in output.refs:
            made = self._made.pop(ref.digest, None)
            if made is not None:
                self._callbacks.on_final(self._clock.now_ms() - made)
        self._to_application(output)

    def _to_application(self, output: Execute | SaveSnapshot | InstallSnapshot) -> None:
        if self._application is not None:
            self._application.enqueue(output)
            if not self._in_turn:
                self._application.resume()
