"""What a replica reports to its runtime: one report for each change of state, never one for each message."""

import msgspec

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import Statement
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.rollback.incarnation import ProgressMark


class Report(msgspec.Struct, frozen=True, gc=False):
    """Base class of the reports. Programs decide by the type and its fields."""

    detail: str
    """What happened, for people."""

    @property
    def label(self) -> str:
        """Return a short name of this kind of report, for counters and traces."""
        return str(self.__struct_config__.tag)


# -- progress -------------------------------------------------------------------------------------


class ViewReport(Report, frozen=True, tag="view"):
    """The engine has entered another view, or has learned its leader."""

    view: int
    leader: ReplicaIndex | None


class StableReport(Report, frozen=True, tag="stable"):
    """A checkpoint has become stable."""

    certificate: CheckpointCertificate


class BehindReport(Report, frozen=True, tag="behind"):
    """The replica lags so far that it fetches a snapshot."""


class CaughtUpReport(Report, frozen=True, tag="caught up"):
    """The replica has fetched the commits that it lacked, or installed a snapshot."""

    certificate: CheckpointCertificate | None = None
    """The checkpoint of that snapshot."""


class ChangeReport(Report, frozen=True, tag="change"):
    """A reconfiguration has reached another phase."""


class UnreadyReport(Report, frozen=True, tag="unready"):
    """The replica could not run the next epoch."""


class EpochReport(Report, frozen=True, tag="epoch"):
    """The replica has entered another epoch."""

    transition: EpochTransition


# -- limits ---------------------------------------------------------------------------------------


class OversizedReport(Report, frozen=True, tag="oversized"):
    """An own message was dropped because no frame can hold it."""


class DiskScarceReport(Report, frozen=True, tag="disk scarce"):
    """The disk has too little space for a log of the configured size."""

    free_bytes: int
    missing_bytes: int


class DiskFullReport(Report, frozen=True, tag="disk full"):
    """The log cannot be written until the disk has space again."""


class DiskHasSpaceReport(Report, frozen=True, tag="disk has space"):
    """The log can be written again."""


# -- faults ---------------------------------------------------------------------------------------


class RejectedReport(Report, frozen=True, tag="rejected"):
    """A member sent something that a correct one would not send."""

    sender: ReplicaIndex | None = None
    """None if it is not known which member is at fault."""


class AccusedReport(Report, frozen=True, tag="accused"):
    """A member signed two statements for one slot."""

    evidence: Evidence


class UnsignedReport(Report, frozen=True, tag="unsigned"):
    """The signing guard refused a statement of this replica."""

    statement: Statement


class StatesDifferReport(Report, frozen=True, tag="states differ"):
    """No state can get a quorum at a height; the replica takes no commands from now on."""

    height: int


# -- after these the replica has stopped for good -------------------------------------------------


class LeftReport(Report, frozen=True, tag="left"):
    """The replica is no member of the next epoch."""


class HaltedReport(Report, frozen=True, tag="halted"):
    """The replica cannot follow what a quorum certified: its log contradicts it, or it cannot run the next epoch."""


class DivergedState(msgspec.Struct, frozen=True):
    """The state of this replica and the certified state at the same position."""

    own: Checkpoint
    certified: Checkpoint


class DivergedReport(Report, frozen=True, tag="diverged"):
    """The state of the replica differs from the one that a quorum certified."""

    states: DivergedState


class ForgotReport(Report, frozen=True, tag="forgot"):
    """The log lacks records that the replica had when it signed a message."""

    mark: ProgressMark
    """The replica's own signed mark that proves it."""
