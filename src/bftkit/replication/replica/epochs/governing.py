"""Submit application-requested reconfigurations and evidence of misbehaviour to the log (decision 0076).

A member signs a reconfiguration only if its own executed state requests it. A quorum of these signatures replaces the
operators' authorization; the reconfiguration then proceeds as usual.
"""

from dataclasses import dataclass

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.change import Change, ChangeRequest, request_statement
from bftkit.protocol.reconfig.commands import ChangeStateMachine, ProposeChange, ReportEvidence, evidence_problem
from bftkit.protocol.reconfig.governance import Agenda
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.inputs import GoverningPaused
from bftkit.replication.replica.messages import ChangeVote
from bftkit.replication.replica.sync.commit_log import CommitLog

GOVERNING_TIMER = "replica/governing"
"""Timer that retries a requested reconfiguration or an evidence report until it is executed."""


@dataclass(eq=False)
class Governing:
    """Collects votes for an application-requested reconfiguration, and reports evidence of misbehaviour."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _changes: ChangeStateMachine
    _bodies: BodyIndex
    _dissemination: Dissemination

    def __post_init__(self) -> None:
        self.agenda: Agenda | None = None
        """Pending governance work in the executed state.

        The value is None if the application neither governs the group nor accepts evidence.
        """
        self._paused_until = 0
        self._forget()

    def _forget(self) -> None:
        self._votes: dict[ReplicaIndex, ChangeVote] = {}
        """Each member's latest reconfiguration vote."""
        self._proposal = b""
        """Digest of the batch in which this member proposed the reconfiguration.

        Other members' batches do not count, because those members might withhold them from the leader.
        """
        self._evidence: dict[ReplicaIndex, tuple[Evidence, bytes]] = {}
        """The first evidence against each member, with the digest of the local batch that reports it."""

    def enter_epoch(self) -> None:
        """Discard old votes and evidence, and schedule any pending work, at startup or in a new epoch."""
        self._forget()
        self._schedule_work()

    def on_state(self, agenda: Agenda | None) -> None:
        """Update the agenda after the application has executed a position or installed a snapshot."""
        if agenda != self.agenda:
            self.agenda = agenda
            self._schedule_work()

    def on_paused(self, event: GoverningPaused) -> None:
        """Stop signing the application's requests for a while, in this and later epochs.

        Each new epoch invalidates the signatures that operators are collecting. If too few members remain for a quorum,
        the application cannot start one.
        """
        self._paused_until = self._context.now + event.duration_ms

    def on_evidence(self, evidence: Evidence) -> None:
        """Queue the engine's evidence for the log, if the application accepts evidence."""
        if self.agenda is None or not self.agenda.takes_evidence or evidence.signer in self._evidence:
            return
        if evidence_problem(evidence, self._context.settings.spec.signing) is None:
            self._evidence[evidence.signer] = evidence, b""
            self._schedule_work()

    def on_vote(self, sender: ReplicaIndex, message: ChangeVote) -> None:
        """Count a vote, and propose the reconfiguration if the vote completes a quorum."""
        self._votes[sender] = message
        if (change := self._unordered_change()) is not None:
            self._propose(change, immediately=False)

    def on_timer(self) -> None:
        """Resend the vote for the requested reconfiguration, and submit any command that is not in the log yet."""
        if (change := self._unordered_change()) is not None:
            if self._context.now >= self._paused_until:
                self._host.broadcast_signed(ChangeVote(change.digest()))
            self._propose(change, immediately=True)
        settings = self._context.settings
        for signer in self._unreported():
            evidence, batch = self._evidence[signer]
            if not self._bodies.is_undecided(batch):
                report = ReportEvidence(settings.epoch, settings.membership.public_key(signer), evidence)
                self._evidence[signer] = evidence, self._dissemination.order(report)
        if self._has_work():
            delay_ms = settings.tuning.progress_ms
            self._context.arm(GOVERNING_TIMER, delay_ms, delay_ms // 4)

    def _schedule_work(self) -> None:
        if self._has_work():
            self._context.disarm(GOVERNING_TIMER)
            self._context.arm(GOVERNING_TIMER, 0)

    def _has_work(self) -> bool:
        return self._change() is not None or bool(self._unreported())

    def _may_order(self) -> bool:
        return self._context.settings.has_vote and not self._host.guard.epoch_closed

    def _change(self) -> Change | None:
        """Return the application's requested reconfiguration if it applies to the current epoch, or None."""
        change = None if self.agenda is None else self.agenda.change
        is_current = change is not None and change.config.epoch == self._context.settings.epoch + 1
        return change if is_current and self._may_order() else None

    def _unordered_change(self) -> Change | None:
        change, log = self._change(), self._changes
        return None if change is None or log.open is not None or log.is_closed(change.digest()) else change

    def _unreported(self) -> list[ReplicaIndex]:
        """Return the members against which this replica has evidence that is not yet in the executed state."""
        settings, agenda = self._context.settings, self.agenda
        if agenda is None or not self._may_order():
            return []
        accused = agenda.accused if agenda.epoch == settings.epoch else ()
        return [signer for signer in self._evidence if settings.membership.name(signer) not in accused]

    def _propose(self, change: Change, *, immediately: bool) -> None:
        """Propose a reconfiguration once a quorum has signed it.

        The lowest signer does so immediately; the others wait for their timers.
        """
        settings, digest = self._context.settings, change.digest()
        signatures = {member: vote.signature for member, vote in self._votes.items() if vote.change == digest}
        if len(signatures) < settings.membership.quorum.quorum or self._bodies.is_undecided(self._proposal):
            return
        if immediately or min(signatures) == settings.own:
            authorization = QuorumCertificate.of(request_statement(digest), signatures, len(settings.membership))
            self._proposal = self._dissemination.order(
                ProposeChange(settings.epoch, ChangeRequest(change, authorization))
            )
