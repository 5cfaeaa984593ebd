"""What the checks may read of a member. The simulator provides it; no check imports the simulator."""

from collections.abc import Collection
from typing import Protocol

from bftkit.app.execution.executor import Executor
from bftkit.core.ids import ReplicaIndex
from bftkit.host.storage.wal.log import Log
from bftkit.replication.member.member import MemberMachine
from bftkit.replication.replica.replica import Replica
from bftkit.testing.faults.disk import SimulatedDisk


class _ApplyLoop(Protocol):
    unreported_snapshot: int | None
    """The height of a certified snapshot that it has installed, until it reports that to the replica."""

    @property
    def busy(self) -> bool:
        """Whether it has work."""

    @property
    def kept(self) -> Collection[int]:
        """The positions whose states are in memory."""


class WatchedMember(Protocol):
    """One running member. The checks change nothing in it."""

    index: ReplicaIndex
    replica: Replica
    executor: Executor
    log: Log
    member: MemberMachine
    disk: SimulatedDisk
    disk_damaged: bool
    """Whether its disk may have lost or changed what was durable."""
    trimmed_below: int
    """The index below which it has trimmed its log."""

    @property
    def application(self) -> _ApplyLoop:
        """What executes its decided batches."""
