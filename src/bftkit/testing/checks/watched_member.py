"""What the checks may read of a member. The simulator provides it; no check imports the simulator."""

from collections.abc import Collection
from typing import Any, Protocol

from bftkit.core.ids import ReplicaIndex
from bftkit.execution.executor import Executor
from bftkit.replica.durability_gate import DurabilityGate
from bftkit.replica.replica import Replica
from bftkit.replica.settings import ReplicaSettings
from bftkit.storage.wal.log import Log
from bftkit.testing.faults.disk import SimulatedDisk


class _Timers(Protocol):
    running: dict[str, Any]
    """The running timers, by the replica's names."""
    of_engine: set[str]
    """Those of the engine, by its own names."""


class _ApplyLoop(Protocol):
    @property
    def busy(self) -> bool:
        """Whether it has work."""

    @property
    def kept(self) -> Collection[int]:
        """The positions whose states are in memory."""


class _Frontend(Protocol):
    @property
    def readers(self) -> int:
        """The number of reads that wait."""


class _Messages(Protocol):
    settings: ReplicaSettings
    """Those of the epoch in which the member sends: the replica's, once that epoch is durable."""


class WatchedMember(Protocol):
    """One running member. The checks change nothing in it."""

    index: ReplicaIndex
    replica: Replica
    executor: Executor
    log: Log
    gate: DurabilityGate
    disk: SimulatedDisk
    disk_damaged: bool
    """Whether its disk may have lost or changed what was durable."""
    trimmed_below: int
    """The index below which it has trimmed its log."""

    @property
    def is_idle(self) -> bool:
        """Whether nothing will happen until a message or request arrives."""

    @property
    def awaits_disk(self) -> bool:
        """Whether a write or a sync is under way."""

    @property
    def timers(self) -> _Timers:
        """Its timers."""

    @property
    def application(self) -> _ApplyLoop:
        """What executes its decided batches."""

    @property
    def frontend(self) -> _Frontend:
        """What serves its clients."""

    @property
    def epoch_context(self) -> _Messages:
        """What sends and accepts its messages."""
