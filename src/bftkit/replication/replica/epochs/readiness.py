"""Prepare the next epoch: ready votes, and the command that ends the current epoch (phases PREPARE and READY).

When the log has committed an operators' request, each replica builds the next engine once and signs a ready vote. Once
enough replicas have voted, the first of them orders the end of the epoch; the others do so if it does not.

If the request names a time of day, the batch with the end must have that time or a later one: the clocks of f + 1
members have then reached it.
"""

from dataclasses import dataclass

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.ids import ReplicaIndex
from bftkit.protocol.reconfig.change import handoff_signers
from bftkit.protocol.reconfig.commands import (
    AnyControl,
    ApproveChange,
    CancelChange,
    ChangeStateMachine,
    CommitChange,
    OpenChange,
    ProposeChange,
    ready_statement,
    unready_problem,
)
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.epoch_timer import arm_epoch_timer
from bftkit.replication.replica.inputs import EngineLoaded, OrderControlCommand, UpgradeTried
from bftkit.replication.replica.messages import ReadyVote
from bftkit.replication.replica.outputs import LoadEngine, TryUpgrade
from bftkit.replication.replica.reports import (
    ChangeReport,
    UnreadyReport,
)
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.time.readings import ClockReadings

CATCH_UP_ROUND_MS = 1_000
"""A learner has caught up once it has executed, within this time, as much as the members had at its beginning."""


@dataclass(eq=False)
class Readiness:
    """Tracks the prerequisites for a pending reconfiguration: loaded engines, ready votes and the start time."""

    _context: ReplicaContext
    _host: EngineHost
    _changes: ChangeStateMachine
    _bodies: BodyIndex
    _dissemination: Dissemination
    _readings: ClockReadings
    _commits: CommitLog
    _peers: Peers

    def __post_init__(self) -> None:
        self.engines: dict[str, EngineSpec] = {self._context.settings.spec.name: self._context.settings.spec}
        """Engines that the runtime has loaded, by name."""
        self._trials = 0
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard the previous epoch's votes and reconfiguration state."""
        membership = self._context.settings.membership
        self.problem: str = ""
        """Why this replica cannot run the requested epoch, or an empty string if no problem is known."""
        self._buildable_change = b""
        """Digest of the last reconfiguration whose engine was built successfully.

        This avoids rebuilding the engine for every repeated ready vote.
        """
        self._trial: TryUpgrade | UpgradeTried | None = None
        """The trial of the pending upgrade, or its result."""
        self._round: tuple[int, int] | None = None
        """The position that a learner is catching up with, and the time at which it began to."""
        self._ready_votes: list[ReadyVote | None] = [None] * len(membership.replicas)
        """Each replica's latest ready vote."""
        self._submitted: dict[object, bytes] = {}
        """Digests of the batches in which this replica submitted operators' commands, by the command's subject."""
        self._end_command = b""
        """Digest of the batch in which this replica proposed the end of the epoch."""

    def on_control_command(self, event: OrderControlCommand, height: int) -> None:
        """Submit an operator's command for ordering, unless it is a repetition or this replica is a learner.

        Any client can replay signed commands, and must not be able to fill the slots for control batches with them.
        """
        command, bodies = event.command, self._bodies
        if not self._context.settings.has_vote or self._changes.is_redundant(height, command):
            return
        # Other members' batches do not count, because a batch after a gap in its track is never ordered.
        self._submitted = {subject: batch for subject, batch in self._submitted.items() if bodies.is_undecided(batch)}
        if (subject := _subject(command)) not in self._submitted:
            self._submitted[subject] = self._dissemination.order(command)

    def begin_change(self) -> None:
        """Prepare for a newly committed reconfiguration request, or report its cancellation or expiry."""
        change = self._changes.open
        self.problem, self._trial, self._round = "", None, None
        if change is None:
            self._context.emit(ChangeReport("the reconfiguration was cancelled or has expired"))
            return
        config = change.change.config
        # The end of the epoch is ordered for a later height, so no more votes are needed.
        if change.ends_at:
            epoch = self._context.settings.epoch
            self._context.emit(ChangeReport(f"epoch {epoch} ends at height {change.ends_at}"))
            return
        self._context.emit(ChangeReport(f"preparing epoch {config.epoch} with {config.engine}"))
        if config.engine in self.engines:
            self._vote_ready(change)
        else:
            self._context.emit(LoadEngine(config.engine))
        arm_epoch_timer(self._context)

    def on_timer(self) -> None:
        """Resend the ready vote, and propose the end of the epoch if no other member has done so."""
        if self._changes.open is not None:
            self._vote_ready(self._changes.open)
            self._order_end_if_ready(immediately=True)

    def on_engine_loaded(self, event: EngineLoaded) -> None:
        """Cast a ready vote once the engine for the pending reconfiguration has been loaded.

        If the engine failed to load, report the problem instead.
        """
        change = self._changes.open
        if change is not None and event.name == change.change.config.engine:
            if event.spec is None:
                self._report_unready(event.problem)
            else:
                self._vote_ready(change)

    def _vote_ready(self, change: OpenChange) -> None:
        """Check that the next epoch's engine can be built, then vote ready.

        Learners due for promotion vote too, once they have caught up.
        """
        config = change.change.config
        # A replica that will have no vote in the next epoch need not be able to run its engine.
        is_next_member = config.membership().voter(self._context.settings.name) is not None
        if change.ends_at or self._host.guard.epoch_closed or not is_next_member or config.engine not in self.engines:
            return
        digest = change.change.digest()
        # The vote is repeated on a timer, so build the engine only for the first one.
        if self._buildable_change != digest:
            if problem := self._context.settings.upgrade_problem(change.change):
                self._report_unready(problem)
                return
            try:
                check_engine_builds(self._context.settings, config, self.engines[config.engine])
            except ValueError as error:
                self._report_unready(str(error))
                return
            self._buildable_change = digest
        if change.change.schema and not self._has_passed_trial(config.application_version):
            return
        self.problem = ""
        if self._context.settings.has_vote or self._has_caught_up():
            self._host.broadcast_signed(ReadyVote(change.prepared_at, digest))

    def _has_caught_up(self) -> bool:
        """Return whether this learner has just finished a short round of catching up (Raft thesis §4.2.1).

        If a member is down, the handoff needs the learner's signature on the final state, so its backlog would become a
        pause for all clients.
        """
        settings, executed, now = self._context.settings, self._commits.executed, self._context.now
        if self._round is not None:
            goal, began = self._round
            if executed < goal:
                return False
            if now - began <= CATCH_UP_ROUND_MS:
                return True
        # At least one correct member has reached this position, so liars cannot move the goal out of reach.
        quorum, peers, members = settings.membership.quorum, self._peers, settings.other_members
        claims = (peers.status[member] for member in members)
        decided = quorum.reached_by_correct([0 if each is None else each.position for each in claims])
        # A load can keep every application behind. Liars can raise this to the largest correct backlog.
        backlog = -quorum.reached_by_quorum([-peers.backlogs[member] for member in members])
        self._round = max(self._commits.position, decided) - backlog, now
        return executed >= self._round[0]

    def _has_passed_trial(self, version: int) -> bool:
        """Return whether the new version has taken over a copy of the state, and start that trial if necessary."""
        if self._trial is None and not self._commits.lacks_state:
            self._trials += 1
            self._trial = TryUpgrade(self._trials, version)
            self._context.emit(self._trial)
        return isinstance(self._trial, UpgradeTried) and not self._trial.problem

    def on_upgrade_tried(self, event: UpgradeTried) -> None:
        """Cast a ready vote if the trial of the pending upgrade has succeeded, and otherwise report why it failed."""
        change = self._changes.open
        # A restart starts another trial at the end of the log, so that no result for a replayed state counts.
        if change is not None and self._trial is not None and event.attempt == self._trial.attempt:
            self._trial = event
            if event.problem:
                self._report_unready(event.problem)
            self._vote_ready(change)

    def _report_unready(self, problem: str) -> None:
        """Report why this replica cannot run the next epoch, unless the same problem was already reported."""
        if self.problem != problem:
            self.problem = problem
            self._context.emit(UnreadyReport(problem))

    def on_ready_vote(self, sender: ReplicaIndex, message: ReadyVote) -> None:
        """Count a ready vote, and propose the end of the epoch if there are now enough votes."""
        self._ready_votes[sender] = message
        self._order_end_if_ready(immediately=False)

    def on_reading(self) -> None:
        """Propose the end of the epoch if a new clock reading shows that the start time has been reached."""
        if self._changes.open is not None and self._changes.open.change.not_before_ms:
            self._order_end_if_ready(immediately=False)

    @property
    def is_preparing(self) -> bool:
        """Return whether a reconfiguration is pending and the end of the epoch has not been committed yet."""
        return self._changes.open is not None and not self._changes.open.ends_at

    def pending_step(self) -> tuple[str, tuple[ReplicaIndex, ...]]:
        """Return what the pending reconfiguration is waiting for and from which members, or `("", ())`."""
        change, members = self._changes.open, self._context.settings.membership
        if change is None or change.ends_at:
            return "", ()
        ready, config = self.ready_signatures(), change.change.config
        successors = enumerate(config.membership().members)
        missing = [members.index(member.name) for index, member in successors if index not in ready]
        if not missing and change.change.not_before_ms:
            return f"the start time of epoch {config.epoch}", self._readings.behind(change.change.not_before_ms)
        return f"members to be ready for epoch {config.epoch}", tuple(index for index in missing if index is not None)

    def ready_signatures(self) -> dict[ReplicaIndex, bytes]:
        """Return the ready signatures for the pending reconfiguration, by the voter's index in the next epoch."""
        change = self._changes.open
        if change is None:
            return {}
        digest, membership = change.change.digest(), change.change.config.membership()
        current = self._context.settings.membership
        signers = handoff_signers(self._context.settings.genesis.config, change.change.config)
        signatures: dict[ReplicaIndex, bytes] = {}
        for member, vote in enumerate(self._ready_votes):
            if vote is None or (vote.prepared_at, vote.change) != (change.prepared_at, digest):
                continue
            index = membership.voter(current.name(member))
            if index is not None and current.name(member) in signers:
                signatures[index] = vote.signature
        return signatures

    def enough_ready(self, change: OpenChange) -> bool:
        """Return whether enough replicas have cast a ready vote for `change`."""
        return unready_problem(self._context.settings.genesis.config, change.change, self.ready_signatures()) is None

    def _order_end_if_ready(self, *, immediately: bool) -> None:
        """Propose the end of the epoch once enough replicas are ready and the start time has been reached.

        Only the first ready member does so when the votes arrive; the others follow on their timer (`immediately`).
        Otherwise every member would add the same command to the log.
        """
        change, settings = self._changes.open, self._context.settings
        if change is None or change.ends_at or self._bodies.is_undecided(self._end_command) or not settings.has_vote:
            return
        ready = self.ready_signatures()
        if unready_problem(settings.genesis.config, change.change, ready) is not None:
            return
        if change.change.not_before_ms and not self._readings.reach(change.change.not_before_ms):
            return
        membership, current = change.change.config.membership(), settings.membership
        # A ready learner may come first, but cannot order anything in this epoch.
        first = next((index for index in sorted(ready) if current.voter(membership.name(index)) is not None), None)
        if immediately or membership.index(settings.name) == first:
            statement = ready_statement(change.prepared_at, change.change.digest())
            certificate = QuorumCertificate.of(statement, ready, len(membership))
            end = CommitChange(settings.epoch, change.change, certificate)
            self._end_command = self._dissemination.order(end)


def _subject(command: AnyControl) -> object:
    """Identify an operator's command regardless of its signatures, of which each signer can make many variants."""
    if isinstance(command, ProposeChange):
        return command.request.change.statement()
    if isinstance(command, ApproveChange):
        return command.operator  # one batch at a time, so that an operator cannot fill the slots of the others
    return command.change if isinstance(command, CancelChange) else command


def check_engine_builds(settings: ReplicaSettings, config: EpochConfig, spec: EngineSpec) -> None:
    """Build the next epoch's engine as a dry run.

    The result is discarded because the real engine needs the epoch's actual start. Building it again takes only 0.05 ms
    with 4 members and 0.2 ms with 100. Importing an engine takes longer, but happens only once.

    Raises:
        ValueError: The engine cannot run with this configuration.
    """
    genesis = Genesis(config, settings.genesis.start, settings.genesis.digest())
    settings.after(genesis, spec).build_engine(CheckpointCertificate(genesis.start, None), ())
