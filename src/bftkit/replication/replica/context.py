"""The context that all components of a replica share: the epoch, the clock, outputs, log records and timers."""

from collections.abc import Sequence
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.outputs import SetTimer
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.change import keys_of
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.outputs import Append, ReplicaOutput
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    DivergedReport,
    HaltedReport,
    LeftReport,
    RollbackReport,
)
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.settings import ReplicaSettings


class ReplicaContext:
    """Holds a replica's current epoch and time, and collects the outputs of the current step."""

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
        """Create the context from recovered state.

        `first` is the configuration of the replica's first epoch.
        """
        self.settings: ReplicaSettings = settings
        """The replica's settings for the current epoch."""
        self.transitions: tuple[EpochTransition, ...] = transitions
        """Every epoch transition since the first epoch of the group."""
        self.now: int = 0
        """The monotonic clock in milliseconds."""
        self.halted: str = ""
        """Why this replica has stopped permanently, or an empty string while it is running."""
        self.next_index: int = next_index
        """Log index of the next record."""
        self.step_index: int = step_index
        """Log index of the oldest record that the engine needs."""
        self._first = first
        self._incarnations = incarnations
        self._outputs: list[ReplicaOutput] = []
        self._armed: dict[str, None] = {}
        """Names of the pending timers, excluding the engine's."""

    def begin_step(self, now: int) -> None:
        """Set the time of the next step."""
        self.now = now

    def enter_epoch(self, settings: ReplicaSettings) -> None:
        """Apply the settings of the next epoch."""
        self.settings = settings

    def trusts_members(self, epoch: int) -> bool:
        """Return whether the members of `epoch` trust each other to verify client signatures."""
        return self._config_in(epoch).fault_model is FaultModel.CRASH

    @property
    def joined_in(self) -> int:
        """Return the epoch in which this replica's log began."""
        return self._first.epoch

    def present_since(self, epoch: int) -> frozenset[str]:
        """Return the names of the replicas that every epoch from `epoch` onwards has listed with the same key."""
        configs = map(self._config_in, range(epoch, len(self.transitions) + 1))
        first, *later = (keys_of(config.members + config.learners) for config in configs)
        return frozenset(name for name, key in first.items() if all(keys.get(name) == key for keys in later))

    def _config_in(self, epoch: int) -> EpochConfig:
        return self._first if epoch == self._first.epoch else self.transitions[epoch - 1].config

    # -- outputs --------------------------------------------------------------------------------------------------

    def emit(self, *outputs: ReplicaOutput) -> None:
        """Add outputs to the result of the current step."""
        self._outputs.extend(outputs)

    def take_outputs(self) -> list[ReplicaOutput]:
        """Remove and return the outputs of the current step."""
        outputs, self._outputs = self._outputs, []
        return outputs

    def stop(self, report: LeftReport | HaltedReport | DivergedReport | RollbackReport) -> None:
        """Stop the replica permanently and emit the report that explains why."""
        self.halted = report.detail
        self.emit(report)

    # -- log ------------------------------------------------------------------------------------------------------

    def append(self, kind: RecordKind, value: Any, *, barrier: bool, replaces_earlier: bool = False) -> int:
        """Append a record to the log and return its index.

        With `barrier`, later outputs wait until the record is durable.
        Set `replaces_earlier` if the engine no longer needs any earlier record.
        """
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
        """Append a batch body to the log and return the record's index.

        An empty `payload` rewrites a body that is already stored. The record is a barrier, so the body is durable
        before any engine message that depends on it is sent.
        """
        return self._write(Append(RecordKind.BODY, payload, barrier=True, ref=ref, epoch=self.settings.epoch))

    def append_incarnations(self, *, barrier: bool = False) -> None:
        """Log this replica's incarnations and its peers' progress marks."""
        self.append(RecordKind.INCARNATIONS, self._incarnations.record(self.next_index), barrier=barrier)

    def renew_incarnations(self) -> None:
        """Log the incarnation record again, so that the old copy does not prevent log trimming."""
        if self._incarnations.index is not None:
            self.append_incarnations()

    @property
    def needed_from(self) -> int:
        """Return the log index of the oldest record that the engine or rollback detection needs."""
        marks = self._incarnations.index
        return self.step_index if marks is None else min(self.step_index, marks)

    def append_transitions(self, transitions: Sequence[EpochTransition]) -> None:
        """Log transitions to later epochs.

        Each record is a barrier, so a crash cannot undo a transition once a message of the new epoch has been sent.
        """
        for transition in transitions:
            self.append(RecordKind.EPOCH_TRANSITION, transition, barrier=True, replaces_earlier=True)
        self.transitions += tuple(transitions)

    def _write(self, record: Append) -> int:
        self._outputs.append(record)
        self.next_index += 1
        return self.next_index - 1

    # -- timers ---------------------------------------------------------------------------------------------------

    def arm(self, timer: str, delay_ms: int, jitter_ms: int = 0) -> None:
        """Set a replica timer unless it is already pending."""
        if timer not in self._armed:
            self._armed[timer] = None
            self.emit(SetTimer(timer, delay_ms, jitter_ms))

    def is_armed(self, timer: str) -> bool:
        """Return whether a timer is set."""
        return timer in self._armed

    def disarm(self, timer: str) -> None:
        """Mark a timer as no longer pending, so that the next `arm` sets it again."""
        self._armed.pop(timer, None)
