"""Abandon an epoch whose engine commits nothing, and continue with the fallback engine of its configuration.

The operators name the fallback when they sign a reconfiguration. It replaces an engine that makes no progress at all,
for example because of a defect or of unsuitable options. Once a quorum has signed that the epoch ends where it began,
the group enters the fallback epoch through the usual transition (`transition.py`).

Safety rests on signatures alone. A member signs only if it has cast no vote that could have helped to commit anything,
and signs nothing else in the epoch afterwards. Every quorum that could have committed shares a member with the
quorum that signed, so nothing was committed.

Liveness needs care. If the engine starts to work while members sign, some have signed, others have voted, and neither
side has a quorum. So the members act in three steps, timed by `StallDetector`:

1. Members without progress broadcast `NoProgress`, until a quorum has done so together for the agreed time.
2. Each pauses its engine, so that it casts no vote, and broadcasts that voting is paused.
3. A member that sees a quorum of paused members signs the end of the epoch (`fall_back`). Otherwise it resumes, once
   enough members have confirmed that they have not signed.

These steps rely on honest confirmations, so only a crash-tolerant epoch can have a fallback (decision 0024).
"""

from dataclasses import dataclass

from bftkit.core.epoch import Genesis
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, Send
from bftkit.core.votes import VoteTally
from bftkit.protocol.reconfig.epoch_chain import EpochTransition, fallback_request, fallen_back_genesis, thresholds
from bftkit.replication.replica.batching.tracks import Tracks
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.epoch_timer import arm_epoch_timer
from bftkit.replication.replica.epochs.stall_detector import StallDetector
from bftkit.replication.replica.messages import NoProgress, StallPhase, TransitionVote
from bftkit.replication.replica.reports import (
    ChangeReport,
)
from bftkit.replication.replica.sync.commit_log import CommitLog


@dataclass(eq=False)
class EpochFallback:
    """Monitors an epoch that has no commits yet, and votes to abandon it once a quorum reports a stall."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _tracks: Tracks
    _stall: StallDetector

    def __post_init__(self) -> None:
        self.has_signed: bool = False
        """Whether this replica has voted to abandon the epoch."""

    def enter_epoch(self) -> None:
        """Reset the state for a new epoch."""
        self.has_signed = False

    def genesis(self) -> Genesis | None:
        """Return the genesis of the fallback epoch, or None if there is no fallback or this epoch has commits."""
        settings, transitions = self._context.settings, self._context.transitions
        # Only a reconfiguration can name a fallback, so the first epoch of a group has none.
        if settings.genesis.config.fallback is None or self._commits.position > settings.start or not transitions:
            return None
        return fallen_back_genesis(settings.genesis)

    def transition(self, genesis: Genesis, votes: VoteTally) -> EpochTransition | None:
        """Return the transition to the fallback epoch, or None until enough members have signed it."""
        needed = thresholds(self._context.settings.genesis.config, genesis.config).predecessors
        certificate = votes.certificate(genesis.digest(), needed)
        if certificate is None:
            return None
        request = fallback_request(self._context.settings.genesis.config, certificate)
        return EpochTransition(request, genesis.start, genesis.parent, certificate, fell_back=True)

    def on_timer(self) -> None:
        """Report a stalled epoch to the peers, and advance the fallback procedure if its next step is due."""
        config, genesis = self._context.settings.genesis.config, self.genesis()
        if config.fallback is None or genesis is None:
            self._stall.reset()  # the epoch has commits
            return
        if self.has_signed:
            self._host.broadcast_signed(TransitionVote(genesis.digest()))
            # This replica will not vote again in this epoch, so it counts as permanently paused.
            self._context.emit(Broadcast(NoProgress(StallPhase.PAUSED)))
            return
        stall, now = self._stall, self._context.now
        # An epoch without commits is only stuck if a batch waits. Otherwise it is idle.
        if not (self._tracks.pending or stall.voting_paused) or not self._may_sign():
            stall.reset()
            return
        enough, to_resume = thresholds(config, genesis.config).predecessors, len(config.members) - config.quorum.faults
        if stall.update(now, enough, to_resume, config.fallback.after_ms):
            self._sign(genesis)
        else:
            self._context.emit(Broadcast(stall.report))

    def _may_sign(self) -> bool:
        """Return whether this member may abandon the epoch, which requires that it has cast no deciding vote."""
        return not self._host.guard.epoch_closed and not self._host.engine.status().has_voted

    def on_no_progress(self, sender: ReplicaIndex, message: NoProgress) -> None:
        """Record a member's stall report, and answer it if this replica can confirm it."""
        if self._host.is_pending or not self._context.settings.has_vote:
            return
        if answer := self._stall.on_no_progress(sender, self._context.now, message, has_signed=self.has_signed):
            self._context.emit(Send(sender, answer))

    def join(self, votes: VoteTally) -> None:
        """Vote to abandon the epoch immediately if more than f members have done so.

        They will not vote in this epoch again, so waiting for the engine is pointless. Joining fewer could take the
        quorum from members that have resumed.
        """
        genesis, faults = self.genesis(), self._context.settings.membership.quorum.faults
        if genesis is None or self.has_signed:
            return
        if len(votes.signatures(genesis.digest())) > faults and self._may_sign():
            self._sign(genesis)

    def _sign(self, genesis: Genesis) -> None:
        """Vote to abandon the current epoch without any commits.

        The replica signs nothing else in this epoch afterwards.
        """
        self.has_signed = True
        self._stall.reset()
        epoch, engine = self._context.settings.epoch, genesis.config.engine
        reason = f"epoch {epoch} has committed nothing: this replica votes to continue with {engine}"
        self._context.emit(ChangeReport(reason))
        # Close the epoch before signing. The guard then refuses every vote of the engine, so this member cannot help to
        # commit a batch in an epoch that it has signed as empty.
        self._host.close_epoch()
        self._host.broadcast_signed(TransitionVote(genesis.digest()))
        arm_epoch_timer(self._context)

    def recover(self) -> None:
        """Pause voting after a restart, because the previous run may have promised a pause."""
        if self.genesis() is not None and self._context.settings.has_vote and self._may_sign():
            self._stall.begin(StallPhase.RESUMING, self._context.now)

    def resume(self) -> None:
        """Start monitoring the epoch for progress, or resume a fallback that was signed before a restart."""
        genesis = self.genesis()
        if genesis is None:
            return
        if self._host.guard.epoch_closed:
            self.has_signed = True
            self._host.broadcast_signed(TransitionVote(genesis.digest()))
        arm_epoch_timer(self._context)
