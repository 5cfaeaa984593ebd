"""Events that a replica reports to its runtime.

Reports are emitted per state change, never per message.
"""

import msgspec

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import Statement
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.rollback.incarnation import ProgressMark


class Report(msgspec.Struct, frozen=True, gc=False):
    """Base class for reports.

    Code must use the type and its fields, and never parse `detail`.
    """

    detail: str
    """A human-readable description of the event."""

    @property
    def label(self) -> str:
        """Return a short name for this report type, for use in counters and traces."""
        return str(self.__struct_config__.tag)


# -- progress -------------------------------------------------------------------------------------


class ViewReport(Report, frozen=True, tag="view"):
    """The engine has entered a new view, or has identified the current view's leader."""

    view: int
    leader: ReplicaIndex | None


class StableReport(Report, frozen=True, tag="stable"):
    """A checkpoint has become stable."""

    certificate: CheckpointCertificate


class BehindReport(Report, frozen=True, tag="behind"):
    """The replica is so far behind that it is fetching a snapshot."""


class CaughtUpReport(Report, frozen=True, tag="caught up"):
    """The replica has fetched the commits that it lacked, or installed a snapshot."""

    certificate: CheckpointCertificate | None = None
    """The installed snapshot's checkpoint certificate, or None if the replica only fetched commits."""


class ChangeReport(Report, frozen=True, tag="change"):
    """A reconfiguration has reached a new phase."""


class UnreadyReport(Report, frozen=True, tag="unready"):
    """The replica would be unable to run the requested epoch."""


class EpochReport(Report, frozen=True, tag="epoch"):
    """The replica has entered a new epoch."""

    transition: EpochTransition


# -- limits ---------------------------------------------------------------------------------------


class OversizedReport(Report, frozen=True, tag="oversized"):
    """An outgoing message was dropped because it exceeds the maximum frame size."""


class DiskScarceReport(Report, frozen=True, tag="disk scarce"):
    """The disk has too little space for a log of the configured size."""

    free_bytes: int
    missing_bytes: int


class DiskFullReport(Report, frozen=True, tag="disk full"):
    """The log cannot be written until the disk has space again."""


class DiskHasSpaceReport(Report, frozen=True, tag="disk has space"):
    """Disk space is available again, so log writes have resumed."""


# -- faults ---------------------------------------------------------------------------------------


class RejectedReport(Report, frozen=True, tag="rejected"):
    """A member sent a message that violates the protocol."""

    sender: ReplicaIndex | None = None
    """The offending member, or None if unknown."""


class AccusedReport(Report, frozen=True, tag="accused"):
    """A member equivocated by signing conflicting statements for the same slot."""

    evidence: Evidence


class UnsignedReport(Report, frozen=True, tag="unsigned"):
    """The double-signing guard refused one of this replica's statements."""

    statement: Statement


class StatesDifferReport(Report, frozen=True, tag="states differ"):
    """The members' states have diverged so much that no checkpoint can reach a quorum.

    The replica stops accepting commands as a result.
    """

    height: int


# -- fatal reports: the replica has stopped permanently -------------------------------------------


class LeftReport(Report, frozen=True, tag="left"):
    """The replica is not a member of the next epoch."""


class HaltedReport(Report, frozen=True, tag="halted"):
    """The replica halted because its log contradicts a quorum certificate, or because it cannot run the next epoch."""


class DivergedState(msgspec.Struct, frozen=True):
    """The state of this replica and the certified state at the same position."""

    own: Checkpoint
    certified: Checkpoint


class DivergedReport(Report, frozen=True, tag="diverged"):
    """The replica's state differs from the state that a quorum certified."""

    states: DivergedState


class RollbackReport(Report, frozen=True, tag="forgot"):
    """A disk rollback was detected, because the log is missing records that were previously durable."""

    mark: ProgressMark
    """The replica's own signed progress mark, which proves the rollback."""
