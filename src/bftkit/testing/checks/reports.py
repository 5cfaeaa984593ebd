"""Which reports of honest members are allowed."""

from collections.abc import Mapping

from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.reports import (
    AccusedReport,
    DivergedReport,
    ForgotReport,
    HaltedReport,
    RejectedReport,
    Report,
    StatesDifferReport,
    UnsignedReport,
)


def bad_report(report: Report, suspects: Mapping[ReplicaIndex, str]) -> str | None:
    """Return why an honest member must not send this report, or None.

    An honest member must never report itself or another honest member as faulty.
    """
    match report:
        case UnsignedReport() | HaltedReport() | DivergedReport() | StatesDifferReport() | ForgotReport():
            return f"reports {report.label!r}: {report.detail}"
        case AccusedReport(evidence=evidence) if evidence.signer not in suspects:
            return f"accuses n{evidence.signer}, who is honest: {report.detail}"
        case RejectedReport(sender=sender) if sender not in suspects and not (sender is None and suspects):
            return f"rejects a message from n{sender}: {report.detail}"
    return None
