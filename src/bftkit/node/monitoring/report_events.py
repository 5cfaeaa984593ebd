"""Turn what the replica reports into events of its node."""

from bftkit.clock import Clock
from bftkit.core.ids import ReplicaIndex
from bftkit.core.membership import Membership
from bftkit.node.events import (
    ChangeProgress,
    DiskFull,
    DiskHasSpace,
    DiskScarce,
    EngineChanged,
    FellBehind,
    LeaderChanged,
    NodeEvent,
    PeerMisbehaved,
    PeerRefused,
    ReachedOthers,
    SignatureWithheld,
    StateCertified,
    StatesDiffer,
)
from bftkit.replica.outputs import Report

QUIET_MS = 60_000
"""For how long no further misbehaviour of a member becomes an event: it could send any number of bad messages."""

REASONS_PER_ADDRESS = 8
"""Refusals of one address that become events within `QUIET_MS`, each with another reason."""

MOST_SUBJECTS = 1_000
"""Members and addresses whose last report is known."""


class ReportEvents:
    """Returns the event for each report of one replica."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._reported_ms: dict[tuple[str, str | None], int] = {}
        """When the misbehaviour of a member, or the refusal of an address, last became an event."""

    def event(self, report: Report, membership: Membership, position: int) -> NodeEvent | None:
        """Return the event for a report, or None; `position` is the last one that is decided here."""
        detail, data = report.detail, report.data
        match report.event:
            case "view":
                return LeaderChanged(_name(membership, data.leader), data.view)
            case "epoch":
                return EngineChanged(data.config.epoch, data.config.engine, data.start.height + 1)
            case "change" | "unready":
                return ChangeProgress(detail)
            case "stable":
                return StateCertified(data.position, data.checkpoint.height)
            case "states differ":
                return StatesDiffer(data, detail)
            case "behind":
                return FellBehind(detail)
            case "caught up":
                return ReachedOthers(position)
            case "disk scarce":
                return DiskScarce(*data)
            case "disk full":
                return DiskFull()
            case "disk has space":
                return DiskHasSpace()
            case "unsigned":
                return SignatureWithheld(detail)
            case "rejected":
                return self._misbehaviour(_name(membership, data), detail)
            case "accused":
                return self._misbehaviour(_name(membership, data.signer), "it signed two contradicting statements")
        return None

    def refusal(self, address: str, reason: str) -> PeerRefused | None:
        """Return the event for a refused connection; None if it repeats one, or its address has caused too many."""
        now, repeated = self._clock.now_ms(), (f"refused: {reason}", address)
        if repeated in self._reported_ms and now < self._reported_ms[repeated] + QUIET_MS:
            return None
        # Members and clients on one machine share an address, and the first of them must not hide the others.
        if any(self._is_due((f"refusal {number}", address)) for number in range(REASONS_PER_ADDRESS)):
            self._reported_ms[repeated] = now
            return PeerRefused(address, reason)
        return None

    def _misbehaviour(self, member: str | None, reason: str) -> PeerMisbehaved | None:
        return PeerMisbehaved(member, reason) if self._is_due(("misbehaved", member)) else None

    def _is_due(self, subject: tuple[str, str | None]) -> bool:
        now, last = self._clock.now_ms(), self._reported_ms.get(subject)
        if last is not None and now < last + QUIET_MS:
            return False
        if len(self._reported_ms) >= MOST_SUBJECTS:
            self._reported_ms.clear()
        self._reported_ms[subject] = now
        return True


def _name(membership: Membership, member: ReplicaIndex | None) -> str | None:
    """Return a member's name; None if the report names none, or one of an epoch that has ended since."""
    return membership.name(member) if member is not None and member < len(membership.replicas) else None
