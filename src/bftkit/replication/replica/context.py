"""What every part of a replica needs in a step: the epoch, the time, and where outputs, records and timers go."""

from collections.abc import Sequence
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.outputs import SetTimer
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.outputs import Append, ReplicaOutput
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    DivergedReport,
    ForgotReport,
    HaltedReport,
    LeftReport,
)
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.settings import ReplicaSettings


class ReplicaContext:
    """The epoch of one replica, the time, and the outputs of the current step."""

    __slots__ = (
        "_armed",
        "_first",
        "_incarnations",
        "_outputs",
        "halted",
        "next_index",
        "now",
        "settings",
        "step_index",
        "transitions",
    )

    def __init__(
        self,
        settings: ReplicaSettings,
        transitions: tuple[EpochTransition, ...],
        incarnations: IncarnationTracker,
        next_index: int,
        step_index: int,
        first: EpochConfig,
    ) -> None:
        """`first` is the configuration of this replica's first epoch."""
        self.settings: ReplicaSettings = settings
        """This replica in the current epoch."""
        self.transitions: tuple[EpochTransition, ...] = transitions
        """Every epoch transition since the first epoch of the group."""
        self.now: int = 0
        """The monotonic clock in milliseconds."""
        self.halted: str = ""
        """Why this replica has stopped for good; empty while it runs."""
        self.next_index: int = next_index
        """Log index of the next record."""
        self.step_index: int = step_index
        """Log index of the oldest record that the engine needs."""
        self._first = first
        self._incarnations = incarnations
        self._outputs: list[ReplicaOutput] = []
        self._armed: dict[str, None] = {}
        """Timers of the replica itself that are set."""

    def begin_step(self, now: int) -> None:
        """Set the time of the next step."""
        self.now = now

    def enter_epoch(self, settings: ReplicaSettings) -> None:
        """Apply the settings of the next epoch."""
        self.settings = settings

    def trusts_members(self, epoch: int) -> bool:
        """Return whether the members of an epoch trust each other to have verified what clients sign."""
        config = self._first if epoch == self._first.epoch else self.transitions[epoch - 1].config
        return config.fault_model is FaultModel.CRASH

    # -- outputs --------------------------------------------------------------------------------------------------

    def emit(self, *outputs: ReplicaOutput) -> None:
        """Append outputs to those of the current step."""
        self._outputs.extend(outputs)

    def take_outputs(self) -> list[ReplicaOutput]:
        """End the step: remove and return its outputs."""
        outputs, self._outputs = self._outputs, []
        return outputs

    def stop(self, report: LeftReport | HaltedReport | DivergedReport | ForgotReport) -> None:
        """Stop for good, and report why."""
        self.halted = report.detail
        self.emit(report)

    # -- log ------------------------------------------------------------------------------------------------------

    def append(self, kind: RecordKind, value: Any, *, barrier: bool, replaces_earlier: bool = False) -> int:
        """Append a record to the log; return its index. With `replaces_earlier`, the engine needs none before it."""
        if barrier:
            # The first barrier of a run also makes the run itself durable: after a restart, its number must not be used
            # again.
            if self._incarnations.has_news:
                self.append_incarnations()
            self._incarnations.note_barrier(self.next_index)
        index = self._write(Append(kind, (canonical(value),), barrier, epoch=self.settings.epoch))
        if replaces_earlier:
            self.step_index = index
        return index

    def append_body(self, ref: BatchRef, payload: tuple[bytes | memoryview, ...] = ()) -> int:
        """Append a batch body to the log, or once more if it is stored already; return the index of the record.

        The record is a barrier, so that no message of the engine that uses the body overtakes it.
        """
        return self._write(Append(RecordKind.BODY, payload, barrier=True, ref=ref, epoch=self.settings.epoch))

    def append_incarnations(self, *, barrier: bool = False) -> None:
        """Log the runs of this replica and the marks of its peers."""
        self.append(RecordKind.INCARNATIONS, self._incarnations.record(self.next_index), barrier=barrier)

    def renew_incarnations(self) -> None:
        """Log the newest record of runs and marks once more, so that the log can be trimmed up to here."""
        if self._incarnations.index is not None:
            self.append_incarnations()

    @property
    def needed_from(self) -> int:
        """Return the log index of the oldest record that the engine or the detection of rollbacks needs."""
        marks = self._incarnations.index
        return self.step_index if marks is None else min(self.step_index, marks)

    def append_transitions(self, transitions: Sequence[EpochTransition]) -> None:
        """Log transitions to later epochs: durable before any message of those, so that a crash cannot undo them."""
        for transition in transitions:
            self.append(RecordKind.EPOCH_TRANSITION, transition, barrier=True, replaces_earlier=True)
        self.transitions += tuple(transitions)

    def _write(self, record: Append) -> int:
        self._outputs.append(record)
        self.next_index += 1
        return self.next_index - 1

    # -- timers ---------------------------------------------------------------------------------------------------

    def arm(self, timer: str, delay_ms: int, jitter_ms: int = 0) -> None:
        """Set a timer of the replica, unless it is set already."""
        if timer not in self._armed:
            self._armed[timer] = None
            self.emit(SetTimer(timer, delay_ms, jitter_ms))

    def is_armed(self, timer: str) -> bool:
        """Return whether a timer is set."""
        return timer in self._armed

    def disarm(self, timer: str) -> None:
        """Count a timer as not set: it has fired, or the next `arm` should set it anew."""
        self._armed.pop(timer, None)
