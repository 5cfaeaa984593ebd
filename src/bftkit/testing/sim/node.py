"""One member of a simulated cluster: a real replica whose outputs are performed in virtual time.

`World` calls a node when a message, a client request or a timer is due. The node passes the input to the replica
(`turn`), the replica returns outputs, and the node performs them in order, as `bftkit.node.replica_loop` does on a real
machine. Time, network, processor, disk and keys are simulated. Everything else is the product's own code: replica,
durability gate, log, snapshots, body cache, the jobs of the apply loop, and recovery after a crash.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from bftkit.core.batch import BatchBody
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, CancelTimer, ReadIndexReady, Send, SetTimer
from bftkit.errors import StateDamaged, StorageError, StorageFull, WireError
from bftkit.execution.executor import Executor
from bftkit.execution.requests import client_domain
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.body_cache import BodyCache
from bftkit.node.log_sync import FULL_DISK_RETRY_S
from bftkit.node.recovery import open_state, recover_replica
from bftkit.node.replica_loop import IDLE_SYNC_MS
from bftkit.node.runtime import LOG_DIRECTORY
from bftkit.node.safety.first_start import identity_of, open_log
from bftkit.node.snapshot_io import keep_chunk, served_chunk
from bftkit.replica.durability_gate import DurabilityGate
from bftkit.replica.inputs import EngineLoaded, LinkDown, LinkUp, TimeReached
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
from bftkit.replica.recovery import LoggedRecord
from bftkit.replica.replica import Replica
from bftkit.replica.rollback.incarnation import RUN_BYTES
from bftkit.replica.settings import ReplicaSettings
from bftkit.storage.wal.log import Log
from bftkit.testing.checks.durability import DurabilityAudit
from bftkit.testing.checks.invalid_batches import InvalidBatchAudit
from bftkit.testing.checks.safety import Violation
from bftkit.testing.checks.tagged_machine import TaggedMachine
from bftkit.testing.engine_specs import FindEngine
from bftkit.testing.faults.disk_files import CrashMode, SimulatedCrash
from bftkit.testing.sim.apply_loop import FINE, MemberObserver, SimulatedApplyLoop
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.clock import TRUE_RATE, VirtualClock
from bftkit.testing.sim.epoch_context import EpochContext
from bftkit.testing.sim.frontend import SimulatedFrontend
from bftkit.testing.sim.member_context import MemberContext
from bftkit.testing.sim.members import SimulatedMembers
from bftkit.testing.sim.network import CorruptedFrame
from bftkit.testing.sim.processor import SimulatedProcessor
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.sender import MessageSender
from bftkit.testing.sim.signing import Signatures
from bftkit.testing.sim.timers import SimulatedTimers
from bftkit.testing.sim.workload import Workload

if TYPE_CHECKING:
    pass

SYNC_TIMER = "node/sync"
"""When it fires, records that no output waits for are synced."""

LOADING_US = 500
"""How long it takes to load an engine."""

MEMORY_BYTES = 8_192
"""Batch bodies kept in memory. Small, so that runs also read bodies back from the log."""


class SimulatedNode(MemberContext):
    """A member's machine. The disk survives a crash; everything else is rebuilt by each `start`."""

    gate: DurabilityGate
    replica: Replica
    executor: Executor

    def __init__(
        self,
        context: RunContext,
        members: SimulatedMembers,
        links: ClientLinks,
        signatures: Signatures,
        workload: Workload,
        find_engine: FindEngine,
        settings: ReplicaSettings,
        instance: int,
    ) -> None:
        super().__init__(context, settings.own, instance)
        self.members = members
        self.links = links
        self._signatures = signatures
        self.find_engine = find_engine
        self._workload = workload
        self.first = settings
        """The member's settings in the first epoch."""
        self.steps: int = 0
        """Inputs that its replica has handled, over all incarnations."""
        self._sender = MessageSender(self, signatures, members)
        self._clock_rate = context.choices.clock.among("rate", instance, context.profile.clock_rates)
        if self._clock_rate != TRUE_RATE:
            context.hits["clock_rates"] += 1
        self._promised = 0
        """The highest log index that any incarnation of this member reported as durable."""

    # -- lifecycle --------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the member from what its disk holds."""
        self.incarnation += 1
        self.alive: bool = True
        self.crash_plan.starting(self.disk)
        if self.crash_plan.armed:
            self.watch_disk()
        self.run_event(self._start, ())

    def _start(self) -> None:
        context, members, settings = self.context, self.members, self.first
        if self.honest:
            context.checkers.lost_memory(self.index)
        offset_ms = 10_000 * context.choices.clock.below("offset", self.instance, 1_000)
        self.clock: VirtualClock = VirtualClock(context.events, offset_ms, self._clock_rate)
        late = context.profile.late_timers
        self.timers: SimulatedTimers = SimulatedTimers(self, self.clock, len(members.nodes), late, self._fire)
        self.processor: SimulatedProcessor = SimulatedProcessor(self._signatures.verify)
        self._local: deque[Any] = deque()
        self._syncing, self._trim_below = False, 0
        # A real node recovers in the same order: log, snapshot, replica, then its first outputs.
        identity = identity_of(settings.genesis, settings.membership.name(self.index))
        self.log: Log = open_log(self.disk, LOG_DIRECTORY, identity, None, segment_bytes=context.profile.segment_bytes)
        if self.log.durable_index < self._promised:
            members.lost_records(self, f"n{self.index} lost records up to {self._promised}, which were durable")
        genesis, has_queries = settings.genesis, self._workload.make_query is not None
        self.machine: TaggedMachine = TaggedMachine(self._workload.new_machine(), must_answer=has_queries)
        observer = MemberObserver(context.checkers, self.index) if self.honest else None
        self.executor = Executor(self.machine, genesis, self.processor.verify, first=genesis, observer=observer)
        chunk_bytes = settings.tuning.snapshot_chunk_bytes
        self._state = open_state(self.executor, self.disk, self.clock, chunk_bytes, self.crash_plan.reached)
        self._payloads = BodyCache(self.log, MEMORY_BYTES)
        records = (LoggedRecord(item.index, item.kind, item.epoch, item.payload) for item in self.log.records())
        recovered = recover_replica(
            settings, self.executor, self._state, records, self.log.next_index, self.find_engine
        )
        self.replica = recovered.replica
        self._use_epoch(self.replica.settings)
        for digest, index in self.replica.bodies.indices():
            self._payloads.recovered(digest, index)
        if self.honest:
            context.checkers.bodies_found(self.index, [digest for digest, _ in self.replica.bodies.indices()])
            snapshot = self.replica.serving.snapshot
            context.checkers.state_found(self.index, snapshot[0].checkpoint.height if snapshot is not None else 0)
        stage = ApplyLoop(
            self.executor, self._payloads, self._state, self.clock, lambda outcome: None, self.crash_plan.reached
        )
        parts = (self.executor, self.machine, self.processor.verify, client_domain(genesis))
        self.frontend: SimulatedFrontend = SimulatedFrontend(self, self.links, self.replica.readable_position, *parts)
        self.application: SimulatedApplyLoop = SimulatedApplyLoop(self, self.links, stage, self.frontend)
        self._output_handlers = self._handlers()
        self.gate = DurabilityGate(self._append, self.log.durable_index)
        self._audit = DurabilityAudit(self.index, self.log.durable_index)
        self._batches = InvalidBatchAudit(self.processor.verify, self.replica.bodies, self.executor.is_signed)
        self.crash_plan.reached("node.after_recovery")
        self._outputs(self.replica.start(self.clock.now_ms(), recovered.uncommitted, self._incarnation_name()))
        self._end_turn()
        self.crash_plan.reached("node.before_listen")
        members.started(self)
        self.crash_plan.reached("node.after_listen")

    def _incarnation_name(self) -> bytes:
        """Draw the identifier of this incarnation. Twins have none: they must look like a single member."""
        if len(self.members.instances[self.index]) > 1:
            return b""
        return self.context.choices.random("run", self.instance, self.incarnation).randbytes(RUN_BYTES)

    def crash(self, mode: CrashMode) -> bool:
        """Stop, and keep only what the disk keeps. Return whether unsynced writes were lost."""
        self.alive = False
        self.incarnation += 1
        self.paused_until_us: int = 0
        self.crash_plan.crashed()
        self.disk.before = self.disk.after = None
        return self.disk.crash(mode, self.context.choices.random("crash", self.instance, self.incarnation))

    def end_faults(self) -> None:
        """Cancel planned faults and end those that last."""
        self.crash_plan.clear()
        self.disk.before = self.disk.after = None
        self.paused_until_us = 0
        self.disk.end_faults()
        self.disk.take_latency_us()

    def _run_when_free(self, function: Callable[..., None], *arguments: Any) -> None:
        """Handle what arrives now, or after the work that this member has already. It waits only once."""
        delay_us = self.processor.busy_until_us - self.context.events.now_us if self.alive else 0
        if delay_us > 0:
            self.later(delay_us, function, *arguments)
        else:
            self.run_when_resumed(function, *arguments)

    def run_event(self, function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        """Run one event of this member. An exception is either a planned crash or a violation."""
        try:
            function(*arguments)
            self.processor.end_event(self.context.events.now_us)
        except SimulatedCrash:
            self.members.crashed(self)
        except Violation:
            raise
        except StorageError as error:
            # An injected disk error stops the member like a crash, and an operator would restart it.
            if self.disk.failed or (isinstance(error, StorageFull) and not self.context.healed):
                self.members.crashed(self)
            elif self.disk_damaged and isinstance(error, StateDamaged):
                # As a real node does: it notes the damage and stops, and its next start repairs it.
                self.run_event(self._stop_for_repair, (error,))
            elif self.disk_damaged:
                self.members.stopped(self, str(error))
            else:
                raise Violation(f"n{self.index} stops: {error}") from error
        except Exception as error:
            if isinstance(error.__cause__, Violation):
                # The executor reports every exception as the state machine's; a checker's violation is ours.
                raise error.__cause__ from None
            if not self.disk_damaged:
                raise Violation(f"n{self.index} raised {error!r}") from error
            self.members.stopped(self, repr(error))

    def _stop_for_repair(self, error: StateDamaged) -> None:
        self._state.close(error)
        self.members.crashed(self)

    @property
    def is_idle(self) -> bool:
        """Return whether nothing will happen here until a message or request arrives."""
        return not (self.timers.running or self.application.busy or self.awaits_disk)

    @property
    def awaits_disk(self) -> bool:
        """Return whether outputs wait for the log to reach the disk."""
        return self._syncing or self.gate.depth > 0

    # -- inputs -----------------------------------------------------------------------------------

    def deliver(self, sender: int, message: Any) -> None:
        """Handle a message from the network."""
        self._run_when_free(self.receive, sender, message)

    def channel(self, peer: int, up: bool) -> None:
        """Record that the connection to a peer has opened or closed."""
        self.run_when_resumed(self._note_channel, peer, up)

    def _note_channel(self, peer: int, up: bool) -> None:
        if peer < len(self.replica.settings.membership.replicas):
            self.turn((LinkUp if up else LinkDown)(self.clock.now_ms(), peer))

    def submit(self, token: int, data: bytes) -> None:
        """Handle an encoded client request."""
        if self.alive:  # before its first start, a member has no frontend
            self._run_when_free(self.frontend.submit, token, data)

    def read(self, public_key: bytes, data: bytes) -> None:
        """Handle an encoded query from a client that reads from this member alone."""
        if self.alive:
            self._run_when_free(self.frontend.read, public_key, data)

    def receive(self, sender: int, message: Any) -> None:
        """Verify a message of a current member and pass it to the replica."""
        terms, epoch = self.epoch_context, self.epoch_context.settings.epoch
        if sender >= len(terms.settings.membership.replicas):
            return
        self.processor.receive(message)
        opened, problem = None, ""
        try:
            opened = terms.open(sender, message)
        except WireError as error:
            problem = str(error)
        if self.members.hash_bodies and opened is not None:
            opened = self._batches.receive(terms.settings, sender, opened)
        if type(message) is CorruptedFrame:
            # The frame's checksum does not match, so the transport closes the connection.
            self.members.frame_corrupted(self, sender)
            return
        self.context.trace("m", self.instance, sender, type(message if opened is None else opened.message).__name__)
        if opened is not None and terms.is_for_replica(opened):
            self.turn(Received(self.clock.now_ms(), sender, opened.message, opened.epoch, epoch))
        elif problem and sender not in self.context.checkers.suspects and len(self.members.instances[self.index]) == 1:
            # Twins share an index but may be in different epochs: a message for one can be invalid for the other.
            raise Violation(f"n{self.index} refuses what n{sender} sent: {problem}: {message}")

    def turn(self, *events: Any) -> None:
        """Pass inputs to the replica and perform its outputs."""
        had_outputs = [self._step(event) for event in events]
        if any(had_outputs):
            self._end_turn()
        elif self.honest:
            self.context.checkers.stepped(self)

    def _step(self, event: Any) -> bool:
        """Pass one input to the replica; return whether it had any outputs."""
        self.steps += 1
        outputs = self.replica.step(event)
        if outputs:
            self._outputs(outputs)
        return bool(outputs)

    def _end_turn(self) -> None:
        """Deliver the member's messages to itself, then sync the log if outputs wait for it."""
        while self._local:
            self._step(msgspec.structs.replace(self._local.popleft(), now=self.clock.now_ms()))
        self._sync_if_wanted()
        if self.honest:
            self.context.checkers.stepped(self)

    def _outputs(self, outputs: list[Any]) -> None:
        if self.rewrite is not None:
            outputs = self.rewrite(outputs)
        self._audit.offered(outputs, self.log.durable_index)
        self._perform_outputs(self.gate.submit(outputs))

    def _perform_outputs(self, outputs: list[Any]) -> None:
        """Perform outputs that the durability gate has released. None of them makes records durable."""
        plan, audit, handlers, durable = self.crash_plan, self._audit, self._output_handlers, self.log.durable_index
        for output in outputs:
            if plan.counts_outputs:
                plan.performing()
            if audit.owed:
                audit.performing(output, durable)
            handlers[type(output)](output)

    # -- the disk ---------------------------------------------------------------------------------

    def _append(self, output: Append) -> int:
        ref = output.ref
        payload = output.payload or self._payloads.held(ref)
        index = self.log.append(output.kind, output.epoch, payload, ref.digest if ref is not None else None)
        if ref is not None:
            self._payloads.add(ref, index, bytes(payload[0]), payload[1])
            if self.honest:
                self.context.checkers.body_appended(self.index, ref.digest, index)
        return index

    def _sync_if_wanted(self) -> None:
        if self._syncing:
            return
        if self.gate.needs_sync or self._trim_below:
            self._syncing = True
            stream = self.context.choices.disk
            least, spread = self.context.profile.sync_us
            delay_us = least + spread * stream.below("sync", self.instance, FINE) // FINE
            # Half of the syncs write at once and report later, so that crashes happen before and after the write.
            durable = self._flush() if stream.chance("early", self.instance, 0.5) else None
            self.later(delay_us + self.disk_time_us(), self._synced, durable, kind="disk")
        elif self.gate.has_unsynced and SYNC_TIMER not in self.timers:
            self.timers.set(SetTimer(SYNC_TIMER, IDLE_SYNC_MS))

    def _flush(self) -> int | None:
        """Sync the log, then trim it. Return the durable index, or None if the disk is full and nothing has changed."""
        self.crash_plan.reached("shard.before_sync")
        try:
            durable = self._promised = self.log.flush_and_sync()
            below, self._trim_below = self._trim_below, 0
            if below:
                self.crash_plan.reached("shard.before_trim")
                self.log.trim(below)
                self.trimmed_below: int = below
        except StorageFull:
            self.context.counters["disk full"] += 1
            return None
        if self.honest:
            self.context.checkers.durable(self.index, durable)
            self.context.checkers.recorded(self)
        self.crash_plan.reached("shard.after_sync")
        return durable

    def _synced(self, durable: int | None) -> None:
        durable = self._flush() if durable is None else durable
        wait_us = int(FULL_DISK_RETRY_S * 1_000_000) if durable is None else self.disk_time_us()
        if durable is None or wait_us:
            self.later(wait_us, self._synced, durable, kind="disk")
            return
        self._syncing = False
        self._perform_outputs(self.gate.durable(durable))
        self._end_turn()

    # -- outputs ----------------------------------------------------------------------------------

    def _handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            Send: self._send,
            Broadcast: self._broadcast,
            SetTimer: self.timers.set,
            CancelTimer: self.timers.cancel,
            Execute: self._execute,
            SendBody: self._send_body,
            DeleteBodies: lambda output: self._payloads.forget(output.digests),
            SaveSnapshot: self.application.put,
            InstallSnapshot: self.application.put,
            SendSnapshotChunk: self._send_chunk,
            StoreChunk: lambda output: self._loop_back(keep_chunk(self._state.snapshots, output, self.clock.now_ms())),
            Trim: self._trim,
            Refuse: lambda output: self.links.refuse(self.index, output.token, output.reason, output.retry_after_ms),
            Report: lambda output: self.members.reported(self, output),
            ReadIndexReady: lambda output: self._loop_back(self.frontend.ready(output)),
            LoadEngine: self._load_engine,
            AwaitTime: self._await_time,
            EnterEpoch: self._enter_epoch,
        }

    def _send(self, output: Send) -> None:
        self._batches.sending(self.index, output.message)
        message = self._sender.signed(output.message)
        if output.to == self.index:
            self._local.append(Received(0, self.index, message, self.epoch_context.settings.epoch))
        else:
            self._sender.send((output.to,), message)

    def _broadcast(self, output: Broadcast) -> None:
        message = self._sender.signed(output.message)
        self._sender.send(self.epoch_context.settings.audience(message), message)
        self._local.append(Received(0, self.index, message, self.epoch_context.settings.epoch))

    def _send_body(self, output: SendBody) -> None:
        if (body := self._payloads.get(output.ref.digest)) is not None:
            self._sender.send((output.to,), BatchBody(output.ref, *body))

    def _send_chunk(self, output: SendSnapshotChunk) -> None:
        held = self.replica.serving.snapshot_at(output.position)
        if (chunk := served_chunk(self._state, held, output)) is not None:
            self._sender.send((output.to,), chunk)

    def _loop_back(self, event: Any) -> None:
        """Queue an input that an output of this turn has led to, if any."""
        if event is not None:
            self._local.append(event)

    def _fire(self, timer: str) -> None:
        if timer == SYNC_TIMER:
            if not self._syncing:
                self._syncing = True
                self._synced(None)
            return
        self.context.trace("t", self.instance, 0, timer)
        self.turn(TimerFired(self.clock.now_ms(), timer))

    def _await_time(self, output: AwaitTime) -> None:
        def reached() -> None:
            self.turn(TimeReached(self.clock.now_ms(), output.time_ms))

        self.wall_clock.await_time(output.time_ms, self.later, reached)

    def _trim(self, output: Trim) -> None:
        self._trim_below = max(self._trim_below, output.below_index)

    def _execute(self, output: Execute) -> None:
        if self.honest:
            self.context.checkers.executing(self.index, output)
        self.context.trace("x", self.instance, output.position, output.refs[0].digest if output.refs else b"")
        self.application.put(output)

    # -- epochs -----------------------------------------------------------------------------------

    def _use_epoch(self, settings: ReplicaSettings) -> None:
        """Send and accept messages of the epoch with these settings."""
        self.epoch_context: EpochContext = EpochContext(
            settings,
            self.processor.verify,
            self.members.opened,
            frames=self.context.drawn.encoded,
            is_redundant=self.replica.is_redundant,
            hash_bodies=self.members.hash_bodies,
        )

    def _load_engine(self, output: LoadEngine) -> None:
        spec = self.find_engine(output.name)
        self.later(LOADING_US, lambda: self.turn(EngineLoaded(self.clock.now_ms(), output.name, spec)))

    def _enter_epoch(self, output: EnterEpoch) -> None:
        """Move to the next epoch, then deliver the messages that arrived too early."""
        early, old_size = self.epoch_context.early(), len(self.epoch_context.settings.membership.replicas)
        self._use_epoch(output.settings)
        # The new engine may use the same timer names.
        self.timers.forget_engine()
        self.members.entered(self, output.settings)
        # The replica of the old epoch had no index for these members, so it was not notified of their connections.
        for member in range(old_size, len(output.settings.membership.replicas)):
            if self.links.is_up(member):
                self.later(0, self.channel, member, True)
        for sender, message in early:
            self.later(0, self.receive, sender, message)
        if output.settings.spec.answers_reads and (question := self.frontend.ask_anew()) is not None:
            self.later(0, self.turn, question)
