"""State shared by the parts of a simulated member: identity, fault status, clocks, disk and event scheduling."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from bftkit.core.ids import ReplicaIndex
from bftkit.host.storage.wal.log import Log
from bftkit.node.failpoints.storage import StorageFailpoints
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.byzantine.tampering import Behaviour
from bftkit.testing.faults.crash_points import CrashPlan
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.plan import LONGEST_STALL_US, Fault
from bftkit.testing.sim.clock import VirtualClock
from bftkit.testing.sim.processor import SimulatedProcessor
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.wall_clock import WallClock

Rewrite = Callable[[list[Any]], list[Any]]
"""A function that rewrites a replica's outputs."""


class SimulatedMemberContext(ABC):
    """Base class for `SimulatedNode` that holds an instance's identity, fault status, clocks and disk."""

    clock: VirtualClock
    """The monotonic clock of this incarnation."""

    processor: SimulatedProcessor
    first: ReplicaSettings
    log: Log

    def __init__(self, context: RunContext, member: ReplicaIndex, instance: int) -> None:
        self.context = context
        self.index = member
        """Index of the member whose key this instance holds."""
        self.instance = instance
        """The instance's index in the network, which distinguishes a twin from its sibling."""
        self.honest: bool = True
        """Whether the checkers require this instance to follow the protocol."""
        self.disk_damaged: bool = False
        """Whether the disk was damaged, in which case the member may stop permanently."""
        self.log_unreliable: bool = False
        """Whether the log was damaged or rolled back, so that the member may have forgotten its votes."""
        self.left: bool = False
        """Whether this member has been removed from the group."""
        self.stopped: str = ""
        """The reason why the member stopped permanently, or an empty string if the member can restart."""
        self.rewrite: Rewrite | None = None
        """A hook that lets a faulty member change its replica's outputs before they are performed."""
        self.behaviour: Behaviour | None = None
        """A hook that lets a Byzantine member change each message before it is signed and sent."""
        self.has_unlimited_cpu: bool = False
        """Whether the member's work takes no virtual time, as is the case for attackers."""
        self.alive = False
        self.incarnation = 0
        self.crash_plan: CrashPlan = CrashPlan(context.hits)
        self.wall_clock: WallClock = WallClock(context.events, context.choices.random("wall clock", instance))
        self.disk: SimulatedDisk = SimulatedDisk(context.choices.random("disk", instance))
        self.trimmed_below: int = 0
        """Index below which the log was last trimmed."""
        self.paused_until_us: int = 0

    def turn_faulty(self, behaviour: Behaviour | None = None, rewrite: Rewrite | None = None) -> None:
        """Mark this instance as faulty, which exempts it from all checks.

        Args:
            behaviour: Changes the instance's outgoing messages.
            rewrite: Changes the replica's outputs.
        """
        self.honest, self.behaviour, self.rewrite = False, behaviour, rewrite
        self.wall_clock = WallClock(self.context.events, None)

    def stop_permanently(self, reason: str) -> None:
        """Mark this member as permanently stopped."""
        self.stopped = reason

    def set_left(self, *, left: bool) -> None:
        """Record whether this member has been removed from the group."""
        self.left = left

    # -- disk -------------------------------------------------------------------------------------

    def mark_disk_damaged(self, *, loses_log: bool) -> None:
        """Mark the disk as damaged.

        If `loses_log` is true, the member may also have forgotten its votes.
        """
        self.disk_damaged = True
        self.log_unreliable = self.log_unreliable or loses_log

    def replace_disk(self, disk: SimulatedDisk, rewrite: Rewrite | None) -> None:
        """Replace the disk with an older copy or an empty disk for the next start."""
        self.disk, self.trimmed_below = disk, 0
        self.rewrite = rewrite or self.rewrite
        self.mark_disk_damaged(loses_log=True)

    def arm(self, failpoint: str, hits: int = 1, fault: Fault | None = None) -> None:
        """Plan a crash for when this member has reached a failpoint `hits` times."""
        self.crash_plan.arm(failpoint, hits, fault)
        self.watch_disk()

    def watch_disk(self) -> None:
        """Install hooks so that disk operations trigger the storage failpoints."""
        places = StorageFailpoints(self.crash_plan.reached)
        self.disk.before, self.disk.after = places.before, places.after

    def disk_time_us(self) -> int:
        """Return the additional disk latency accumulated since the last call, in microseconds."""
        if not self.disk.latency_us:
            return 0
        self.context.hits["stalled_disks"] += 1
        return min(self.disk.take_latency_us(), LONGEST_STALL_US)

    # -- events -----------------------------------------------------------------------------------

    @abstractmethod
    def start(self) -> None:
        """Start the member and recover its state from disk."""

    @abstractmethod
    def crash(self, mode: CrashMode) -> bool:
        """Crash the member, and return whether unsynced writes were at risk."""

    @abstractmethod
    def turn(self, *events: Any) -> None:
        """Have the member process I/O results or replica inputs, and perform the resulting effects."""

    @abstractmethod
    def run_event(self, function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        """Run an event handler on this member immediately."""

    def pause(self, lasts_us: int) -> None:
        """Suspend event handling for `lasts_us` microseconds."""
        self.paused_until_us = max(self.paused_until_us, self.context.events.now_us + lasts_us)

    def later(self, delay_us: int, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function after a delay, unless this member crashes first."""
        self.context.events.after(delay_us, self._enter, self.incarnation, function, arguments)

    def _enter(self, incarnation: int, function: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if incarnation == self.incarnation:
            self.run_when_resumed(function, *arguments)

    def run_when_resumed(self, function: Callable[..., None], *arguments: Any) -> None:
        """Run an event handler as soon as this member is not paused.

        If the member is down, the event is dropped.
        """
        if not self.alive:
            return
        if self.paused_until_us > self.context.events.now_us:
            self.later(self.paused_until_us - self.context.events.now_us, function, *arguments)
        else:
            self.paused_until_us = 0
            self.run_event(function, arguments)
