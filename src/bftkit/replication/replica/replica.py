"""The replica: a consensus engine and its supporting components, combined into one state machine.

`Replica.step` takes one input and returns the outputs that the runtime performs, in order. This file builds the parts
of a replica, shows which of them handles each input, and moves them to the next epoch. Batches (`batching`), lagging
replicas and checkpoints (`sync`), reconfigurations (`epochs`), agreed time (`time`) and rolled back disks (`rollback`)
have packages of their own. Each part gets the parts that it uses as arguments, and none of them gets the replica.
"""

from collections.abc import Callable
from typing import Any

from msgspec import structs

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import ConsensusEngine, EngineStatus
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import (
    CaughtUp,
    ReadIndexRequest,
    Received,
    SuspectLeader,
    TimerFired,
    TransferLeadership,
)
from bftkit.core.outputs import (
    Broadcast,
    Commit,
    FetchBatches,
    ForwardBatches,
    ReadIndexReady,
    ReportEquivocation,
    StartCatchUp,
)
from bftkit.protocol.reconfig.commands import ChangeState, ChangeStateMachine
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.signing_guard import SigningGuard
from bftkit.replication.replica import inputs
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.batching.dissemination import BATCH_TIMER, FETCH_TIMER, Dissemination
from bftkit.replication.replica.batching.mempool import Mempool
from bftkit.replication.replica.batching.tracks import Tracks
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.decisions import Decisions
from bftkit.replication.replica.engine_io import ENGINE_TIMER, EngineHost
from bftkit.replication.replica.epochs.commit_gate import CommitGate
from bftkit.replication.replica.epochs.confirmations import LEASE_TIMER, Confirmations
from bftkit.replication.replica.epochs.epoch_end import EpochEnd
from bftkit.replication.replica.epochs.epoch_sync import EpochSync
from bftkit.replication.replica.epochs.epoch_timer import EPOCH_TIMER
from bftkit.replication.replica.epochs.governing import GOVERNING_TIMER, Governing
from bftkit.replication.replica.epochs.readiness import Readiness
from bftkit.replication.replica.epochs.transition import NextEpoch
from bftkit.replication.replica.explain import ExplainedParts, explain
from bftkit.replication.replica.messages import (
    CROSS_EPOCH_MESSAGES,
    ChangeVote,
    CheckpointVote,
    ClockReading,
    Commits,
    ConfirmEpoch,
    EpochConfirmation,
    EpochTransitions,
    FetchCommits,
    FetchSnapshot,
    FetchState,
    FetchVotedPosition,
    PeerStatus,
    ReadyVote,
    RootVote,
    SnapshotChunk,
    StableCheckpoint,
    TransitionVote,
    VotedPosition,
)
from bftkit.replication.replica.outputs import ReplicaOutput
from bftkit.replication.replica.reports import (
    EpochReport,
    HaltedReport,
)
from bftkit.replication.replica.rollback.detector import MARKS_TIMER, RollbackDetector
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.catch_up import CatchUp
from bftkit.replication.replica.sync.checkpointing import Checkpointing
from bftkit.replication.replica.sync.checkpoints import Checkpoints, PendingSnapshots
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.log_budget import LogBudget
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.sync.requested_roots import RequestedRoots
from bftkit.replication.replica.sync.root_signing import RootSigning
from bftkit.replication.replica.sync.serving import SyncServer
from bftkit.replication.replica.sync.state_transfer import StateTransfer
from bftkit.replication.replica.sync.timers import CHUNKS_TIMER, PROGRESS_TIMER, SYNC_TIMER, arm, arm_progress, arm_sync
from bftkit.replication.replica.sync.voted_positions import VotedPositions
from bftkit.replication.replica.time.alarm import ALARM_TIMER, Alarm
from bftkit.replication.replica.time.readings import READINGS_TIMER, ClockReadings, ReadClock, SignBytes


class Replica:
    """One replica of a group.

    The same instance is used across epochs.

    `bftkit.replication.replica.recovery.recover` builds it from the log. Call `start` once, then `step` for each input.

    These invariants connect its parts after each step. Each begins with its check in `bftkit.testing.checks`.

    * `ReplicaInvariants.progress`: `commits.position` and the executed height never decrease between two restarts or
      installed snapshots, except that the end of an epoch discards the positions after it.
    * `ReplicaInvariants.execution`: `commits.executed <= commits.executing <= commits.position`.
    * `ReplicaInvariants.stability`: `guard.low_watermark <= checkpoints.stable.position <= commits.position`. The
      stable checkpoint moves only forwards, to an executed position or to the start of an epoch. So it is ahead of
      `commits.executed` only while the replica replays its log or waits for a state.
    * `ReplicaInvariants.retention`: `serving.snapshot` is not after the stable checkpoint, and not before
      `commits.base` unless `commits.lacks_state`. So the snapshot and the log together give the state.
    * `ReplicaInvariants.epoch`: `transitions` has one handoff for each earlier epoch. The current epoch starts at the
      last one, which is stable.
    * `Checkers.executing`: positions go to the application in order, with the same batches on every replica.
    * `EpochWatch.executes`: each height is executed in the epoch that it belongs to.
    * `Checkers.signs`: the key never signs conflicting statements, also across restarts.
    * `DurabilityAudit.performing`: an output is performed only when the log records before it are durable.
    * `EpochWatch.forgotten`: a timer, a sync or a job of the application will resume any pending work.
    * `Bounds.problem`: no part grows with time, in memory or on the disk.
    """

    def __init__(
        self,
        context: ReplicaContext,
        incarnations: IncarnationTracker,
        engine: ConsensusEngine[Any],
        guard: SigningGuard,
        commits: CommitLog,
        bodies: BodyIndex,
        checkpoints: Checkpoints,
        changes: ChangeStateMachine,
    ) -> None:
        settings = context.settings
        self.context = context
        self.incarnations = incarnations
        self.guard = guard
        self.commits = commits
        self.bodies = bodies
        self.checkpoints = checkpoints
        self.changes = changes
        """Pending reconfigurations as of the last log position passed to the application."""
        self.mempool: Mempool = Mempool(settings)
        self.tracks: Tracks = Tracks(context, commits)
        self.pending_snapshots: PendingSnapshots = PendingSnapshots()
        self.requested_roots: RequestedRoots = RequestedRoots(commits)
        self._places: list[ReplicaIndex | None] = []
        """Maps each replica's index in the previous epoch to its current index, or to None if its key was removed."""
        # Each part uses only parts that are built before it.
        host = EngineHost(context, engine, guard, incarnations, commits, self._request_handlers())
        self.host: EngineHost = host
        self.log_budget: LogBudget = (budget := LogBudget(context, commits))
        self.peers: Peers = Peers(context, host, commits, checkpoints, incarnations)
        self.voted_positions: VotedPositions = VotedPositions(context, host, commits)
        self.serving: SyncServer = SyncServer(context, commits, self.peers)
        self.readings: ClockReadings = ClockReadings(context)
        self.dissemination: Dissemination = Dissemination(
            context, host, commits, bodies, self.tracks, self.mempool, self.serving, budget, self.readings
        )
        self.alarm: Alarm = Alarm(context, commits, self.peers, self.readings, self.dissemination)
        self.readiness: Readiness = Readiness(
            context, host, changes, bodies, self.dissemination, self.readings, commits, self.peers
        )
        self.governing: Governing = Governing(context, host, commits, changes, bodies, self.dissemination)
        self.epoch_end: EpochEnd = EpochEnd(context, host, commits, bodies, changes, self.readiness, self.serving)
        pending, roots, batches = self.pending_snapshots, self.requested_roots, self.dissemination
        self.root_signing: RootSigning = RootSigning(context, host, roots, self.tracks, batches)
        self.decisions: Decisions = Decisions(
            context, commits, bodies, self.mempool, batches, self.epoch_end, pending, budget, checkpoints, roots
        )
        self.confirmations: Confirmations = Confirmations(context, incarnations, self.serving)
        gate = CommitGate(context, host, commits, self.confirmations, self.epoch_end, self.decisions)
        self.gate: CommitGate = gate
        self.checkpointing: Checkpointing = Checkpointing(
            context, host, commits, checkpoints, pending, self.peers, self.serving, batches, gate, budget
        )
        self.state_transfer: StateTransfer = StateTransfer(
            context, self.peers, commits, bodies, gate, self.confirmations
        )
        self.catch_up: CatchUp = CatchUp(context, commits, self.peers, self.state_transfer, gate)
        self.next_epoch: NextEpoch = NextEpoch(
            context, host, commits, checkpoints, self.epoch_end, gate, self.readiness, self._start_epoch
        )
        self.epoch_sync: EpochSync = EpochSync(
            context, self.peers, self.commits, self.state_transfer, self.epoch_end, self.next_epoch
        )
        self.detector: RollbackDetector = RollbackDetector(
            context, host, incarnations, checkpoints, self.peers, self.next_epoch
        )
        self._handlers = self._input_handlers()
        self._messages = self._message_handlers()
        self._timers = self._timer_handlers()

    # -- accessors ------------------------------------------------------------------------------------------------

    @property
    def settings(self) -> ReplicaSettings:
        """Return the settings of this replica in the current epoch."""
        return self.context.settings

    @property
    def engine(self) -> ConsensusEngine[Any]:
        """Return the engine of the current epoch."""
        return self.host.engine

    @property
    def transitions(self) -> tuple[EpochTransition, ...]:
        """Return every epoch transition since the first epoch of the group."""
        return self.context.transitions

    @property
    def halted(self) -> str:
        """Return why this replica has stopped permanently, or an empty string while it is running."""
        return self.context.halted

    def status(self) -> EngineStatus:
        """Return the engine's status, extended with what the replica itself is waiting for."""
        status = self.engine.status()
        if self.incarnations.awaits_marks:
            return self.detector.waiting_for_marks(status)
        if not status.waiting_for or self.epoch_end.position is not None:
            what, whom = self.next_epoch.pending_step()
            return structs.replace(status, waiting_for=what, waiting_on=whom)
        if status.waiting_on:
            return status
        # The engine waits for a stable checkpoint: name the members whose votes are missing, or this replica itself.
        pending = self.checkpoints.waiting_on()
        missing = pending[1] if pending is not None else (self.settings.own,) if self.commits.waiting else ()
        return structs.replace(status, waiting_on=missing)

    def explain(self, status: EngineStatus | None = None) -> list[str]:
        """Return human-readable lines that describe what this replica is waiting for, and from which members."""
        parts = ExplainedParts(
            self.incarnations,
            self.bodies,
            self.checkpoints,
            self.commits,
            self.peers,
            self.state_transfer,
            self.mempool,
            self.tracks,
            self.readings.silent if self.dissemination.held_since is not None else (),
            self.gate.problem,
        )
        return explain(self.context, status or self.status(), parts)

    def readable_position(self, entered: int) -> int:
        """Return the position up to which reads may be served from the local state, or -1 if reads must wait.

        Once the epoch has ended, the old engine's read index may be stale, because other replicas may have started the
        next epoch long ago. Reads wait until the runtime, whose epoch is `entered`, is also in the next epoch and
        requests a new read index. They also wait while the replica has no state.
        """
        is_over = not self.epoch_end.takes_commits or self.settings.epoch != entered
        return -1 if is_over or self.commits.lacks_state else self.commits.executed

    def is_redundant(self, settings: ReplicaSettings, sender: ReplicaIndex, message: Any) -> bool:
        """Return whether a message can no longer have any effect (see `EngineSpec.is_redundant`)."""
        # The replica enters an epoch before the runtime does. Until then its engine is not that of `settings`.
        is_current = settings.epoch == self.context.settings.epoch
        # A learner runs no engine of that spec, and has no use for any of its messages.
        return is_current and (not settings.has_vote or settings.spec.is_redundant(self.host.engine, sender, message))

    # -- start and step -------------------------------------------------------------------------------------------

    def start(
        self, now: int, sign: SignBytes, run: bytes = b"", read_clock: ReadClock = lambda: 0, secret: bytes = b""
    ) -> list[ReplicaOutput]:
        """Replay the commits after the snapshot and start the engine.

        Args:
            now: The monotonic clock, in milliseconds.
            sign: Signs this member's batches, clock readings and epoch confirmations.
            run: `RUN_BYTES` random bytes that identify this incarnation. If empty, rollback detection is off.
            read_clock: The wall clock. Without it, this member's readings never advance the agreed time.
            secret: Random bytes that make the epoch lease's nonces unpredictable. They are never sent.

        Returns:
            The outputs, which the caller must perform in order.
        """
        settings = self.settings
        self.context.begin_step(now)
        self.incarnations.begin(run, self.context.next_index, settings)
        self.readings.start(sign, read_clock)
        self.confirmations.start(sign, read_clock, secret)
        self.peers.note_sighting(settings.name, settings.epoch)
        self.dissemination.start(sign)
        self.alarm.enter_epoch()
        self.governing.enter_epoch()
        self.decisions.execute_ready()
        if self.guard.epoch_closed:
            # The previous run signed the end of this epoch, so nothing else may be signed in it.
            self.host.close_epoch()
        else:
            self.host.start()
        newest, after = self.commits.newest, max(settings.start, self.commits.executed)
        if newest is not None and newest.position >= max(self.checkpoints.stable.position, after + 1):
            # Do this even if the newest commit is at the checkpoint: the process may have crashed before the engine
            # recorded that position.
            here = tuple(ref for entry in self.commits if entry.position > after for ref in entry.refs)
            self.host.queue(CaughtUp(now, newest.position, here, newest.proof))
        self.epoch_end.resume()
        if self.commits.lacks_state:
            arm_sync(self.context)
        self.detector.resume()
        return self._finish()

    def step(self, event: inputs.ReplicaInput) -> list[ReplicaOutput]:
        """Process one input and return the outputs, which the caller must perform in order.

        `_input_handlers` shows what happens to each input. Its handler appends outputs and queues inputs for the
        engine; `_finish` then runs the engine until nothing is left to do.
        """
        context = self.context
        if context.halted:
            return []
        if event.now < context.now:
            # Inputs may wait in several queues of the runtime. The replica's clock never goes back.
            event = structs.replace(event, now=context.now)
        context.begin_step(event.now)
        self._handlers[type(event)](event)
        return self._finish()

    def _input_handlers(self) -> dict[type[Any], Callable[[Any], None]]:
        return {
            # peers, timers and the disk
            Received: self._on_received,
            TimerFired: self._on_timer,
            inputs.LinkUp: self._on_link_up,
            inputs.LinkDown: self._on_link_down,
            inputs.DiskMeasured: self.log_budget.on_measured,
            # clients and operators
            inputs.Submitted: lambda event: self.dissemination.on_submitted(event, self.checkpoints.divergence),
            ReadIndexRequest: self._on_read,
            inputs.ConfirmationsWanted: self.confirmations.on_wanted,
            TransferLeadership: self.host.queue,
            SuspectLeader: self.host.queue,
            inputs.SetAway: self.peers.set_away,
            inputs.OrderControlCommand: lambda event: self.readiness.on_control_command(event, self.commits.height),
            inputs.RootWanted: lambda event: self.root_signing.on_wanted(self.checkpoints.stable.position),
            inputs.TimeWanted: self.alarm.on_time_wanted,
            inputs.SnapshotWanted: lambda event: self.commits.want_snapshot(event.height),
            inputs.TrimWanted: self.log_budget.on_trim_wanted,
            inputs.SnapshotFetched: lambda event: self.commits.note_fetched(),
            inputs.ChainProvided: self.next_epoch.on_chain_given,
            inputs.GoverningPaused: self.governing.on_paused,
            # results of earlier outputs
            inputs.Executed: self._on_executed,
            inputs.SnapshotSaved: self.checkpointing.on_snapshot_saved,
            inputs.SnapshotInstalled: self._on_snapshot_installed,
            inputs.NodesStored: self.state_transfer.on_nodes_stored,
            inputs.ChunksLost: self.state_transfer.on_chunks_lost,
            inputs.UpgradeTried: self.readiness.on_upgrade_tried,
            inputs.EngineLoaded: self.next_epoch.on_engine_loaded,
        }

    def _message_handlers(self) -> dict[type[Any], Callable[[ReplicaIndex, Any], None]]:
        """Return the handlers for engine-independent messages, by message type."""
        return {
            PeerStatus: self.detector.on_peer_status,
            FetchCommits: self.serving.on_fetch_commits,
            FetchVotedPosition: self.voted_positions.on_fetch,
            VotedPosition: self.voted_positions.on_position,
            FetchState: self.checkpointing.on_fetch_state,
            Commits: self.catch_up.on_commits,
            FetchSnapshot: self.serving.on_fetch_snapshot,
            SnapshotChunk: self.state_transfer.on_snapshot_chunk,
            CheckpointVote: self.checkpointing.on_vote,
            StableCheckpoint: lambda sender, message: self.checkpointing.on_certificate(message.certificate),
            RootVote: self.root_signing.on_vote,
            ReadyVote: self.readiness.on_ready_vote,
            ChangeVote: self.governing.on_vote,
            ClockReading: self._on_clock_reading,
            TransitionVote: self.next_epoch.on_transition_vote,
            ConfirmEpoch: self.confirmations.on_request,
            EpochConfirmation: self.confirmations.on_confirmation,
            **self.dissemination.handlers(),
            **self.epoch_sync.handlers(),
        }

    def _timer_handlers(self) -> dict[str, Callable[[], None]]:
        return {
            BATCH_TIMER: self.dissemination.close_batches,
            FETCH_TIMER: self.dissemination.on_fetch_timeout,
            EPOCH_TIMER: self.next_epoch.on_timer,
            PROGRESS_TIMER: self.peers.on_timer,
            MARKS_TIMER: self.detector.on_timer,
            SYNC_TIMER: self.catch_up.on_timer,
            CHUNKS_TIMER: self.serving.send_chunks,
            GOVERNING_TIMER: self.governing.on_timer,
            LEASE_TIMER: lambda: None,
            ALARM_TIMER: self.alarm.check,
            READINGS_TIMER: self.readings.on_timer,
        }

    def _on_received(self, event: Received) -> None:
        own, epoch, message = self.context.settings.epoch, event.epoch, event.message
        if event.counted_in != own and event.counted_in is not None:
            # The runtime received it before it entered this epoch, when the sender had another index.
            sender = self._places[event.sender] if event.counted_in == own - 1 else None
            if sender is None:
                return
            event = structs.replace(event, sender=sender)
        if epoch is not None:
            self.peers.note_epoch(event.sender, epoch)
            if epoch != own:
                self.epoch_sync.on_other_epoch(event.sender, epoch)
                if not isinstance(message, CROSS_EPOCH_MESSAGES):
                    return
        if message is None:
            return  # it could not be decoded in the epoch in which it arrived
        handler = self._messages.get(type(message))
        if handler is not None:
            handler(event.sender, message)
        elif self.context.next_index < self.gate.record_limit or self.gate.extend_record_limit(event.sender):
            self.host.receive(event)

    def _on_timer(self, event: TimerFired) -> None:
        if event.timer.startswith(ENGINE_TIMER):
            self.host.queue(TimerFired(event.now, event.timer[len(ENGINE_TIMER) :]))
        else:
            self.context.disarm(event.timer)
            self._timers[event.timer]()

    def _on_read(self, event: ReadIndexRequest) -> None:
        if event.now >= self.confirmations.renew_at:
            self.confirmations.renew()
        self.voted_positions.on_request(event)

    def _on_clock_reading(self, sender: ReplicaIndex, message: ClockReading) -> None:
        self.readings.on_reading(sender, message)
        self.alarm.on_reading()
        self.readiness.on_reading()

    def _on_link_up(self, event: inputs.LinkUp) -> None:
        self.peers.on_peer_up(event.peer)
        self.readings.on_link_up(event.peer)

    def _on_link_down(self, event: inputs.LinkDown) -> None:
        self.peers.on_peer_down(event.peer)
        self.state_transfer.on_source_gone(event.peer)

    def _finish(self) -> list[ReplicaOutput]:
        """Propose batches and run the engine until it is idle, then return the step's outputs."""
        while not self.context.halted:
            if self.gate.is_holding:
                self.gate.release()
                if self.gate.is_contradicted:
                    self.next_epoch.discard_invalid_log()
            if self.checkpointing.wanted > self.commits.position:
                self.checkpointing.approach_wanted()
            if self.root_signing.is_due:  # before client batches, which would take every free slot under load
                self.root_signing.order()
            if self.dissemination.has_news:
                if self.context.now >= self.confirmations.renew_at and self.tracks.closed:
                    self.confirmations.renew()  # the confirmations travel while the new batch is being ordered
                self.dissemination.inform_engine()
                self.decisions.execute_ready()
            if self.mempool.unbatched.count:
                # Any decision or execution may have made room for another batch from this replica.
                self.dissemination.close_batches()
            if not (self.dissemination.has_news or (self.host.inputs and self.host.deliver())):
                break
        if self.voted_positions.open:
            self.voted_positions.end_step()
        self.checkpointing.end_step()
        return self.context.take_outputs()

    # -- requests of the engine -----------------------------------------------------------------------------------

    def _request_handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            Commit: self._on_commit,
            ReadIndexReady: self._on_read_index,
            FetchBatches: self._on_fetch_batches,
            ForwardBatches: self._on_forward_batches,
            StartCatchUp: self._on_start_catch_up,
            ReportEquivocation: self._on_equivocation,
        }

    def _on_equivocation(self, output: ReportEquivocation) -> None:
        self.host.report_misbehaviour(output)
        self.governing.on_evidence(output.evidence)

    def _on_fetch_batches(self, output: FetchBatches) -> None:
        self.dissemination.want(output)

    def _on_forward_batches(self, output: ForwardBatches) -> None:
        self.dissemination.offer(output)

    def _on_commit(self, output: Commit) -> None:
        self.gate.on_commit(output)

    def _on_read_index(self, output: ReadIndexReady) -> None:
        self.gate.on_read_index(output)

    def _on_start_catch_up(self, output: StartCatchUp) -> None:
        if output.checkpoint is not None:
            self.checkpointing.on_certificate(output.checkpoint)
        self.peers.fetch_up_to(output.position, output.sources)

    # -- results of the application -------------------------------------------------------------------------------

    def _on_executed(self, event: inputs.Executed) -> None:
        if event.position <= self.commits.executed or event.position > self.commits.executing:
            return
        self.commits.note_executed(event.position)
        self.dissemination.on_executed()
        self.mempool.adapt_to_execution(event.quick_commands)
        self.pending_snapshots.executed(event.position)
        self.alarm.on_state(event.time_ms, event.next_due_ms)
        self.governing.on_state(event.agenda)
        if event.state_root is not None and (checkpoint := self.commits.checkpoint_after(event)) is not None:
            if event.position == self.epoch_end.position:
                self.next_epoch.on_end_executed(checkpoint)
            else:
                self.checkpointing.vote(checkpoint)
        self.root_signing.on_executed(event)
        self.checkpointing.on_executed()
        # After skipping epochs, later positions wait until the replica has executed up to the start of the epoch.
        self.decisions.execute_ready()

    def _on_snapshot_installed(self, event: inputs.SnapshotInstalled) -> None:
        """Continue from an installed snapshot, and resume any reconfiguration that is pending in its state."""
        certificate, commits = event.certificate, self.commits
        is_of_ended_epoch = event.head in self.state_transfer.earlier_installs
        source = self.state_transfer.on_snapshot_installed(event)
        self.catch_up.forget_request()
        if event.is_outdated:
            self.epoch_end.resume()
            return
        if certificate.position < self.settings.start:
            # The replica skipped to a later epoch during the installation, or its own snapshot of this one was damaged.
            # The state helps to execute up to there.
            commits.skip_execution_to(certificate.position)
            if commits.passes_through(certificate.checkpoint):
                self.checkpointing.note_snapshot(certificate, event.head)
            self.decisions.execute_ready()
        else:
            # A state past the end of its epoch is invalid, even though a crash-tolerant epoch may have certified it.
            is_ahead = commits.roots_at(certificate.position) is None and not is_of_ended_epoch
            if is_ahead or commits.passes_through(certificate.checkpoint):
                self._continue_from(event, source)
            else:
                self.context.stop(
                    HaltedReport(
                        f"the log up to position {certificate.position} differs from the one that a quorum certified"
                    )
                )
        if not self.context.halted:
            self.alarm.on_state(event.time_ms, event.next_due_ms)
            self.governing.on_state(event.agenda)
        self.epoch_end.resume()

    def _continue_from(self, event: inputs.SnapshotInstalled, source: ReplicaIndex | None) -> None:
        if event.certificate.position >= self.commits.executing:  # else this replica may have executed a newer change
            config, changes = self.settings.genesis.config, event.changes
            # The initial state of an epoch may be that of an earlier one, if epochs without commits lie between.
            is_current = changes is not None and changes.epoch == config.epoch
            self.changes.restart(changes if changes is not None and is_current else ChangeState.at_start(config))
        self.checkpointing.continue_from(event)
        self.decisions.execute_ready()
        arm_progress(self.context)
        if source is not None:
            # Peers have committed more in the meantime. Under load, waiting for their next status would never catch up.
            self.catch_up.request_from(source)
        arm(self.context, SYNC_TIMER, 0)

    # -- epochs ---------------------------------------------------------------------------------------------------

    def _start_epoch(self, settings: ReplicaSettings, transition: EpochTransition) -> None:
        """Move every component to the next epoch and start the new engine."""
        before, members = self.settings.membership, settings.membership
        present = self.context.present_since(self.settings.epoch)
        self._places = [members.index(each.name) if each.name in present else None for each in before.replicas]
        if (before.members, before.replicas) != (members.members, members.replicas):
            self.peers.renumber([members.index(each.name) for each in before.replicas], len(members.replicas))
            self.catch_up.restart_turns()
        self.incarnations.keep_marks_of(present)
        self.context.enter_epoch(settings)
        self.checkpoints.enter_epoch(settings, CheckpointCertificate(settings.genesis.start, None))
        self.changes.restart(ChangeState.at_start(settings.genesis.config))
        self.mempool.enter(settings)
        for part in (
            self.commits,
            self.peers,
            self.serving,
            self.voted_positions,
            self.readings,
            self.dissemination,
            self.requested_roots,
            self.root_signing,
            self.alarm,
            self.readiness,
            self.epoch_end,
            self.confirmations,
            self.gate,
            self.state_transfer,
            self.next_epoch,
            self.epoch_sync,
            self.host,  # after the parts that its engine uses: it starts the engine
            self.governing,  # after the host, whose guard says whether the epoch is open
        ):
            part.enter_epoch()
        self.peers.notify_engine()
        if self.commits.lacks_state:
            self.pending_snapshots.clear()
        # The state at the start of the epoch was kept if others have to fetch it.
        self.checkpointing.save_stable_state()
        start = f"{settings.epoch}, {settings.spec.name}, from height {transition.start.height + 1}"
        self.context.emit(EpochReport(start, transition))
        # This certificate lets peers that missed some votes enter the epoch immediately.
        self.context.emit(Broadcast(EpochTransitions((transition,))))
        self.catch_up.resume_in_next_epoch()
