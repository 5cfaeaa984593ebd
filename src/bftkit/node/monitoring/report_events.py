"""Translate replica reports into node events."""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.membership import Membership
from bftkit.host.clock import Clock
from bftkit.node import events
from bftkit.replication.member.health import PeerSilentReport, QuorumLostReport
from bftkit.replication.member.leadership import LeaderReport
from bftkit.replication.member.signing import SignerRefusedReport, SignerReport
from bftkit.replication.replica import reports
from bftkit.replication.signer.messages import SignerState

QUIET_MS = 60_000
"""Period during which duplicate reports are suppressed.

Suppression is needed because a Byzantine member can send any number of invalid messages.
"""

REASONS_PER_ADDRESS = 8
"""Maximum number of distinct refusal reasons reported per address within `QUIET_MS`."""

MAX_SUBJECTS = 1_000
"""Maximum number of members and addresses tracked for duplicate suppression."""


class ReportEvents:
    """Maps a replica's reports to node events and suppresses duplicates."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reported_ms: dict[tuple[str, str | None], int] = {}
        """The time at which an event was last published, keyed by event kind and member name or address."""

    def event(self, report: reports.Report, membership: Membership, position: int) -> events.NodeEvent | None:  # noqa: PLR0911  # a table
        """Return the node event for a replica report, or None if nothing should be published.

        `position` is the last log position decided on this node.
        """
        match report:
            case LeaderReport():
                return events.LeaderChanged(report.leader, report.view)
            case reports.EpochReport(transition=transition):
                return events.EngineChanged(
                    transition.config.epoch, transition.config.engine, transition.start.height + 1
                )
            case reports.ChangeReport() | reports.UnreadyReport():
                return events.ChangeProgress(report.detail)
            case reports.StableReport(certificate=certificate):
                return events.StateCertified(certificate.position, certificate.checkpoint.height)
            case reports.StatesDifferReport():
                return events.StatesDiffer(report.height, report.detail)
            case reports.BehindReport():
                return events.FellBehind(report.detail)
            # Under load, a member may catch up and fall behind again many times.
            case reports.CaughtUpReport() if report.certificate is not None or self._is_due(("caught up", None)):
                return events.ReachedOthers(position)
            case reports.DiskScarceReport():
                return events.DiskScarce(report.free_bytes, report.missing_bytes)
            case reports.DiskFullReport():
                return events.DiskFull()
            case reports.DiskHasSpaceReport():
                return events.DiskHasSpace()
            case PeerSilentReport():
                return events.PeerSilent(report.peer)
            case QuorumLostReport():
                return events.QuorumLost(report.detail)
            case SignerReport():
                return events.SignerBack() if report.state is SignerState.READY else events.SignerLost(report.detail)
            case reports.UnsignedReport() | SignerRefusedReport():
                return events.SignatureWithheld(report.detail)
            case reports.RejectedReport():
                return self.misbehaviour(_name(membership, report.sender), report.detail)
            case reports.AccusedReport(evidence=evidence):
                return self.misbehaviour(_name(membership, evidence.signer), "it signed two contradicting statements")
        return None

    def refusal(self, address: str, reason: str) -> events.PeerRefused | None:
        """Return the event for a refused connection.

        The result is None if the refusal is a duplicate or the address is rate-limited.
        """
        now, repeated = self._clock.now_ms(), (f"refused: {reason}", address)
        if repeated in self._reported_ms and now < self._reported_ms[repeated] + QUIET_MS:
            return None
        # Members and clients on one machine share an address, and the first of them must not hide the others.
        if any(self._is_due((f"refusal {number}", address)) for number in range(REASONS_PER_ADDRESS)):
            self._reported_ms[repeated] = now
            return events.PeerRefused(address, reason)
        return None

    def misbehaviour(self, member: str | None, reason: str) -> events.PeerMisbehaved | None:
        """Return the event for a faulty member or observer, or None if the same peer was reported recently."""
        return events.PeerMisbehaved(member, reason) if self._is_due(("misbehaved", member)) else None

    def _is_due(self, subject: tuple[str, str | None]) -> bool:
        now, last = self._clock.now_ms(), self._reported_ms.get(subject)
        if last is not None and now < last + QUIET_MS:
            return False
        if len(self._reported_ms) >= MAX_SUBJECTS:
            self._reported_ms.clear()
        self._reported_ms[subject] = now
        return True


def _name(membership: Membership, member: ReplicaIndex | None) -> str | None:
    """Return a member's name, or None if the index is absent or out of range for the current epoch."""
    return membership.name(member) if member is not None and member < len(membership.replicas) else None
