"""End the current epoch and start the next epoch on one replica.

The phases, in order, each with the methods that carry it out:

1. PREPARE (`EpochEnd.follow`, `Readiness.begin_change`): the log commits the operators' request. Each replica loads the
   next engine (`on_engine_loaded`) and checks that it can be built.
2. READY (`Readiness`): replicas that can continue sign a ready vote. Once enough have, one member orders the end of the
   epoch.
3. SEAL (`EpochEnd.follow`): the first valid end command in the log fixes the last height. The engine stops; batches
   that it committed after that height are queued again.
4. CERTIFY (`NextEpoch.on_end_executed`): after executing the last height, members sign the genesis of the next epoch:
   its configuration, first position, height and roots.
5. ACTIVATE (`NextEpoch.try_enter`): with a quorum of signatures, the replica logs the transition durably and starts the
   next engine with all pending batches.

Positions and heights continue across epochs, so a replica that missed a transition fetches the old epoch's commits and
goes through the same phases. If peers have trimmed those commits, or if its log is invalid, it skips to a later epoch
and installs a snapshot there (`skip_epochs`).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.epoch import Genesis
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, ReportEquivocation, Send
from bftkit.core.votes import VoteTally
from bftkit.protocol.reconfig.change import retained_members
from bftkit.protocol.reconfig.epoch_chain import (
    EpochTransition,
    count_rekeyed_signers,
    same_members,
    thresholds,
    through_last_upgrade,
    transition_statement,
)
from bftkit.protocol.reconfig.trust import first_fork, last_true_height
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.commit_gate import CommitGate
from bftkit.replication.replica.epochs.epoch_end import EpochEnd
from bftkit.replication.replica.epochs.epoch_timer import EPOCH_TIMER, arm_epoch_timer
from bftkit.replication.replica.epochs.readiness import Readiness
from bftkit.replication.replica.epochs.skip_epochs import (
    index_after,
    later_transitions,
    path_after_replacement,
    path_to_certified_state,
)
from bftkit.replication.replica.inputs import ChainProvided, EngineLoaded
from bftkit.replication.replica.messages import EpochTransitions, TransitionVote, first_links
from bftkit.replication.replica.outputs import EnterEpoch, LoadEngine
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    DivergedReport,
    DivergedState,
    HaltedReport,
    LeftReport,
    RejectedReport,
)
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.sync.checkpoints import Checkpoints, report_divergence
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.timers import arm_sync


@dataclass(eq=False)
class NextEpoch:
    """Collects the votes and certified transitions for the next epoch (phases CERTIFY and ACTIVATE)."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _checkpoints: Checkpoints
    _epoch_end: EpochEnd
    _gate: CommitGate
    _readiness: Readiness
    _start_epoch: Callable[[ReplicaSettings, EpochTransition], None]
    """Callback that moves all replica components to the next epoch."""

    def __post_init__(self) -> None:
        self._supplied: tuple[EpochTransition, ...] = ()
        """The operator-supplied epoch chain, which may be longer than the chain received from peers."""
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard the transition votes and certificates from the previous epoch."""
        self._context.disarm(EPOCH_TIMER)
        self.genesis: Genesis | None = None
        """The next epoch's genesis, or None until the current epoch has been fully executed."""
        self.votes: VoteTally = VoteTally(self._context.settings.membership.quorum)
        """Members' votes for the next epoch's genesis."""
        self._learner_votes: dict[ReplicaIndex, TransitionVote] = {}
        """Learners' votes for the next epoch's genesis.

        A vote counts if the learner becomes a member.
        """
        self._required_engine = ""
        """Name of the engine that a certified next epoch requires.

        The replica halts if this engine cannot be loaded.
        """
        self.proven: tuple[EpochTransition, ...] = ()
        """Certified transitions after this epoch, received from peers."""
        self._announced_by = 0
        """Bit mask of the peers that have sent certified transitions to later epochs."""
        self._is_removed = False

    @property
    def known(self) -> tuple[EpochTransition, ...]:
        """Return the certified transitions after this epoch, from peers or from the operator."""
        return max(self.proven, later_transitions(self._context.settings, self._supplied), key=len)

    def on_timer(self) -> None:
        """Resend the votes for the current reconfiguration phase, in case they were lost."""
        self._context.disarm(EPOCH_TIMER)
        if self._is_removed:
            self._leave_group(self.proven, again=True)
        if self.genesis is not None:
            self._vote(self.genesis)
        elif self._epoch_end.position is None:
            self._readiness.on_timer()
        if self._epoch_end.position is not None or self._is_removed or self._readiness.is_preparing:
            arm_epoch_timer(self._context)

    def pending_step(self) -> tuple[str, tuple[ReplicaIndex, ...]]:
        """Return what the reconfiguration is waiting for and from which members, or `("", ())`."""
        if self.genesis is not None:
            return f"signatures for epoch {self.genesis.config.epoch}", self.votes.missing(self.genesis.digest())
        return self._readiness.pending_step()

    def on_engine_loaded(self, event: EngineLoaded) -> None:
        """Resume the reconfiguration phase that was waiting for an engine to load."""
        if event.spec is not None:
            self._readiness.engines[event.name] = event.spec
        elif event.name == self._required_engine:
            self._context.stop(HaltedReport(f"the next epoch needs {event.name}: {event.problem}"))
        if self.known or self.genesis is not None:
            self.try_enter()
        else:
            self._readiness.on_engine_loaded(event)

    # -- CERTIFY: members sign what the next epoch starts from ----------------------------------------------------

    def on_end_executed(self, start: Checkpoint) -> None:
        """Build and sign the next epoch's genesis from the current epoch's final checkpoint."""
        request = self._epoch_end.request
        if request is None:
            raise ValueError(f"cannot build the next genesis: epoch {self._context.settings.epoch} has not ended")
        self.genesis = Genesis(request.change.config, start, self._context.settings.genesis.digest())
        self._vote(self.genesis)
        self.try_enter()

    def _vote(self, genesis: Genesis) -> None:
        """Sign the next epoch's genesis, unless this replica has already signed a different one."""
        vote = TransitionVote(genesis.digest())
        if not self._host.guard.contradicts(vote.statement()):
            self._host.broadcast_signed(vote)
        else:  # an earlier run ended the epoch in another state
            report_divergence(self._context, self._checkpoints, genesis.start.height)

    def on_transition_vote(self, sender: ReplicaIndex, message: TransitionVote) -> None:
        """Count a vote for the next epoch's genesis, and enter that epoch if there are now enough votes."""
        if not self._context.settings.membership.has_vote(sender):
            self._learner_votes[sender] = message
            self.try_enter()
            return
        evidence = self.votes.add(sender, message.statement(), message.signature)
        if evidence is not None:
            self._host.report_misbehaviour(ReportEquivocation(evidence))
        self.try_enter()

    def _transition_from_votes(self) -> EpochTransition | None:
        """Build a certified epoch transition from the collected votes, or return None if more votes are needed."""
        config, votes = self._context.settings.genesis.config, self.votes
        genesis, request = self.genesis, self._epoch_end.request
        if genesis is None or request is None:
            return None
        digest, needed = genesis.digest(), thresholds(config, genesis.config)
        members, voted = self._context.settings.membership, votes.signatures(digest)
        if not votes.can_reach(needed.predecessors):
            report_divergence(self._context, self._checkpoints, genesis.start.height)
        if len(voted) < needed.predecessors:
            return None
        if same_members(config, genesis.config):
            chosen = dict(sorted(voted.items())[: needed.predecessors])
            certificate = QuorumCertificate.of(transition_statement(digest), chosen, len(members))
            return EpochTransition(request, genesis.start, genesis.parent, certificate)
        # If the membership changes, enough of the next epoch's members must have signed as well: they hold the state.
        # Retained members count on both sides, so the first certificate must contain every vote that was received, not
        # only a quorum.
        next_members = genesis.config.membership()
        retained = retained_members(config, genesis.config)
        certificate = QuorumCertificate.of(transition_statement(digest), voted, len(members))
        learners = {signer: vote.signature for signer, vote in self._learner_votes.items() if vote.genesis == digest}
        signatures = {
            index: signature
            for signer, signature in (voted | learners).items()
            if members.name(signer) in retained and (index := next_members.voter(members.name(signer))) is not None
        }
        if len(signatures) + count_rekeyed_signers(config, genesis.config, voted) < needed.successors:
            return None
        successors = QuorumCertificate.of(transition_statement(digest), signatures, len(next_members))
        return EpochTransition(request, genesis.start, genesis.parent, certificate, successors)

    # -- ACTIVATE: enter the next epoch ---------------------------------------------------------------------------

    def try_enter(self) -> None:
        """Enter the next epoch once the current epoch is fully executed and the transition is certified."""
        context, own = self._context, self.genesis
        if context.halted:
            return
        if self.known:
            self._gate.on_transitions(self.known)
            self._distrust_blocks(self.known)
        if (
            (not self._commits.position or context.settings.missing_program())
            and through_last_upgrade(self.known)
            and (path := path_to_certified_state(context.settings, self.known))
        ):
            self.skip_to(path)
            return
        if self._gate.is_contradicted:
            self.discard_invalid_log()
            return
        link = self.known[0] if self.known else self._transition_from_votes()
        # A certified transition may arrive before this replica has executed the epoch to its end.
        if link is None or own is None:
            return
        epoch = context.settings.epoch
        if link.genesis() != own:
            reason = f"the state at the end of epoch {epoch} differs from the one that a quorum certified"
            context.stop(DivergedReport(reason, DivergedState(own.start, link.start)))
            return
        if index_after(context.settings, link) is None:
            self._leave_or_rejoin(self.known or (link,))
            return
        settings = self._settings_after(link)
        if settings is not None:
            context.append_transitions((link,))
            self._enter(settings, link)

    def _settings_after(self, link: EpochTransition) -> ReplicaSettings | None:
        """Return this replica's settings in the epoch after a transition.

        Return None while the runtime is loading the engine. If the engine rejects the configuration, halt the replica
        and return None.
        """
        spec = self._readiness.engines.get(link.config.engine)
        if spec is None:
            self._required_engine = link.config.engine
            self._context.emit(LoadEngine(link.config.engine))
            return None
        try:
            return self._context.settings.after(link.genesis(), spec)
        except ValueError as error:
            self._context.stop(HaltedReport(f"this replica cannot run epoch {link.config.epoch}: {error}"))
            return None

    def _enter(self, settings: ReplicaSettings, link: EpochTransition) -> None:
        """Start an epoch with a new engine, carrying over the commit log, the sessions and the queued requests."""
        proven, before = later_transitions(settings, self.proven), self._context.settings
        for peer in before.others:
            if settings.membership.index(before.membership.name(peer)) is None:
                # A removed replica learns of its removal now: after `EnterEpoch` the runtime disconnects it.
                self._context.emit(Send(peer, EpochTransitions((link,))))
        self._context.emit(EnterEpoch(settings, link))
        self._start_epoch(settings, link)
        self.proven = proven
        if self.known:
            self.try_enter()

    # -- Follow transitions that peers have certified without this replica ----------------------------------------

    def rejects_fork(self, sender: ReplicaIndex, later: Sequence[EpochTransition]) -> bool:
        """Return whether `later` forks from the known epoch chain, and report the sender if so.

        A fork can have valid signatures, because the keys of an old epoch may have been compromised.
        """
        if (epoch := first_fork(later, self.known)) is not None:
            self._context.emit(RejectedReport(f"the transition to epoch {epoch} forks from the known chain", sender))
        return epoch is not None

    def learn(self, sender: ReplicaIndex, later: tuple[EpochTransition, ...]) -> bool:
        """Record certified transitions to later epochs.

        Returns:
            Whether the transitions are new and lead to an epoch that includes this replica.
        """
        if later:
            self._announced_by |= 1 << sender
        is_news = len(later) > len(self.proven)
        if is_news:
            self.proven = later
        if self.proven and all(index_after(self._context.settings, link) is None for link in self.proven):
            self._leave_group(self.proven)
            return False
        self._is_removed = False  # a later transition makes this replica a member again
        return is_news

    def on_chain_given(self, event: ChainProvided) -> None:
        """Follow an operator-supplied epoch chain, skipping ahead if too few known peers remain to catch up from."""
        self._supplied = event.links
        links = path_after_replacement(self._context.settings, event.links)
        if not links:
            self.try_enter()
        elif self._epoch_end.position is not None and self._commits.ends_at(links[-1].start):
            # This replica's log leads to the retained snapshot, which the other members may need to fetch from it.
            self.proven = max(self.proven, links, key=len)
            self.try_enter()
        else:
            self.skip_to(links)

    def skip_to(self, links: Sequence[EpochTransition]) -> None:
        """Enter a later epoch without having its initial state.

        The replica votes there immediately, but executes nothing until it has installed a snapshot. If the engine is
        not loaded yet, nothing happens: peers will repeat the offer that led here.
        """
        later = later_transitions(self._context.settings, links)
        settings = self._settings_after(later[-1])
        if settings is not None:
            self._distrust_blocks(max(later, self.known, key=len))
            self._context.append(RecordKind.DISCARDED, self._commits.certified_height, barrier=False)
            self._context.append_transitions(later)
            self._epoch_end.skip_to(settings.genesis.start)
            self._enter(settings, later[-1])
            arm_sync(self._context)

    def _distrust_blocks(self, later: Sequence[EpochTransition]) -> None:
        """Treat blocks that compromised keys may have signed as uncertified until the log reaches the handoff."""
        self._commits.distrust_after(last_true_height(self._context.settings.genesis, self._checkpoints.stable, later))

    def discard_invalid_log(self) -> None:
        """Skip to a certified state, because the log contradicts the handoff.

        This happens only if a member was Byzantine in a crash-tolerant epoch while this replica held a lease. That
        exceeds the epoch's fault bound, so none of the epoch's checkpoints proves a block.
        """
        context, links = self._context, path_to_certified_state(self._context.settings, self.known)
        if not links or self._required_engine == links[-1].config.engine not in self._readiness.engines:
            return
        if self._settings_after(links[-1]) is not None:
            context.emit(RejectedReport("the log contradicts the handoff, so a certified state replaces it"))
            self._commits.distrust_after(context.settings.genesis.start.height)
            self.skip_to(links)

    def _leave_or_rejoin(self, known: Sequence[EpochTransition]) -> None:
        """Skip to the first later epoch in which this replica is a member again, or leave the group."""
        for number, link in enumerate(known, 1):
            if index_after(self._context.settings, link) is not None:
                self.skip_to(known[:number])
                return
        self._leave_group(known)

    def _leave_group(self, links: Sequence[EpochTransition], *, again: bool = False) -> None:
        """Stop this replica once a correct member of the next epoch has confirmed its removal.

        Until then, other members may still need this replica's transition vote or certificate. No timeout may replace
        the confirmation: if only a faulty member has the certificate, the group could never enter the next epoch.
        """
        context = self._context
        if not self._is_removed:
            self._is_removed, self.proven = True, tuple(links)
            again = True
        peers, successors = context.settings.membership, self.proven[0].config.membership()
        confirmed = (peers.name(peer) for peer in context.settings.others if self._announced_by >> peer & 1)
        if sum(successors.voter(name) is not None for name in confirmed) > successors.quorum.faults:
            if not context.halted:
                context.stop(LeftReport(f"this replica is not a member of epoch {context.settings.epoch + 1}"))
            return
        if again:
            context.emit(Broadcast(EpochTransitions(first_links(self.proven))))
        arm_epoch_timer(context)
