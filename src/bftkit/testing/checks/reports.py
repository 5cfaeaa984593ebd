"""Which reports of honest members are allowed."""

from collections.abc import Mapping

from bftkit.core.ids import ReplicaIndex
from bftkit.replica.outputs import Report


def bad_report(report: Report, suspects: Mapping[ReplicaIndex, str]) -> str | None:
    """Return why an honest member must not send this report, or None.

    It must report neither a fault of its own nor one of another honest member.
    """
    if report.event in ("unsigned", "diverged", "states differ", "forgot"):
        return f"reports {report.event!r}: {report.detail}"
    if report.event == "accused" and report.data.signer not in suspects:
        return f"accuses n{report.data.signer}, who is honest: {report.detail}"
    if report.event == "rejected":
        unknown = report.data is None and bool(suspects)
        if report.data not in suspects and not unknown:
            return f"rejects what n{report.data} sent: {report.detail}"
    return None
