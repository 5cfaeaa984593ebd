"""The lifecycle of simulated members: starting, crashing, stopping permanently, leaving and rejoining."""

from collections.abc import Callable, Iterable
from typing import Any, Generic, TypeVar

from bftkit.core.ids import ReplicaIndex
from bftkit.errors import StorageError
from bftkit.replication.replica.reports import LeftReport, Report, RollbackReport
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.byzantine.tampering import Behaviour
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.damage_map import Spare, is_irreplaceable
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.plan import Fault
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.codec import SharedVerdicts
from bftkit.testing.sim.member_context import SimulatedMemberContext
from bftkit.testing.sim.network import Network
from bftkit.testing.sim.run_context import RunContext

NodeT = TypeVar("NodeT", bound=SimulatedMemberContext)

RESTART_US = 50_000
"""Downtime of a member after an unplanned crash."""

_MODE_HITS = {
    CrashMode.KILL: "processes killed",
    CrashMode.NOTHING: "writes lost",
    CrashMode.PREFIX: "writes cut off",
    CrashMode.TORN: "writes torn",
    CrashMode.REORDERED: "writes reordered",
}


class SimulatedMembers(Generic[NodeT]):
    """Starts and stops the instances of all members, and connects them to the network and to the clients."""

    def __init__(
        self,
        context: RunContext,
        network: Network,
        links: ClientLinks,
        nodes: list[NodeT],
        instances: list[tuple[int, ...]],
        send: Callable[[int, int, Any], None],
        sending: Callable[[NodeT, Any, Any], None],
    ) -> None:
        self._context = context
        self._network = network
        self._links = links
        self._send = send
        """Sends a message from one instance to another."""
        self._sending = sending
        """Observes the sender, a message and its carried form, once for all receivers."""
        self.nodes = nodes
        self.instances = instances
        self.verdicts: SharedVerdicts = SharedVerdicts()

    def distrust(self, member: ReplicaIndex, why: str, behaviour: Behaviour | None = None) -> None:
        """Mark a member as faulty, which exempts it from all checks.

        This method does not check whether the engine tolerates another faulty member. If `behaviour` is given, it
        changes the member's messages.
        """
        for instance in self.instances[member]:
            self.nodes[instance].turn_faulty(behaviour)
        self._context.checkers.suspects[member] = why
        self.verdicts.hashes_bodies = True

    def post(self, sender: NodeT, receivers: Iterable[ReplicaIndex], message: Any, carried: Any) -> None:
        """Send a message to every instance of the receivers.

        `carried` is the form that the network transports.
        """
        self._sending(sender, message, carried)
        for receiver in receivers:
            for watcher in self._context.watchers.messages:
                watcher(sender.index, receiver, message)
            for instance in self.instances[receiver]:
                self._send(sender.instance, instance, carried)

    def frame_corrupted(self, node: NodeT, sender: ReplicaIndex) -> None:
        """Break the connection over which a corrupted frame arrived."""
        self._context.counters["spoilt frames"] += 1
        for instance in self.instances[sender]:
            self._network.reset(node.instance, instance)

    # -- starts and stops -------------------------------------------------------------------------

    def started(self, node: NodeT) -> None:
        """Record that a member has started, and connect it to its peers and clients."""
        self._context.trace("s", node.instance, node.incarnation, node.log.next_index)
        self._network.start(node.instance)
        self._links.connection_changed(node.index)

    def crashed(self, node: NodeT, fault: Fault | None = None) -> None:
        """Crash a member now, and schedule its restart."""
        context, fault = self._context, fault or node.crash_plan.fault
        mode = fault.mode if fault is not None else CrashMode.NOTHING
        context.trace("c", node.instance, node.incarnation, mode.value)
        context.counters["crashes"] += 1
        if node.crash(mode) or mode is CrashMode.KILL:
            context.hits[_MODE_HITS[mode]] += 1
        self._disconnect(node)
        down_us = fault.lasts_us if fault is not None else RESTART_US
        context.events.after(down_us, self._restart, node, node.incarnation)

    def handed_over(self, node: NodeT, down_us: int) -> None:
        """Shut down a member that has completed a graceful handover, and schedule its restart."""
        self._context.trace("c", node.instance, node.incarnation, "stop")
        self._context.hits["planned_stops"] += 1
        self.switch_off(node)
        self._context.events.after(down_us, self._restart, node, node.incarnation)

    def _restart(self, node: NodeT, incarnation: int) -> None:
        if node.incarnation == incarnation:
            self.switch_on(node)

    def stopped(self, node: NodeT, reason: str) -> None:
        """Permanently stop a member whose damaged disk caused the error in `reason`."""
        node.stop_permanently(reason)
        self._context.trace("e", node.instance, node.incarnation, "stopped")
        self._context.counters["stopped permanently"] += 1
        self.switch_off(node)

    def switch_off(self, node: NodeT) -> None:
        """Stop a member without scheduling a restart."""
        node.crash(CrashMode.KILL)
        self._disconnect(node)

    def switch_on(self, node: NodeT) -> None:
        """Start a member that is down, unless it has stopped permanently or left the group."""
        if not node.alive and not node.stopped and not node.left:
            node.start()

    def _disconnect(self, node: NodeT) -> None:
        self._network.crash(node.instance)
        self._links.connection_changed(node.index)

    # -- disks ------------------------------------------------------------------------------------

    def lost_records(self, node: NodeT, what: str) -> None:
        """Handle a member that restarted without some of its durable records.

        Raises:
            Violation: The member's log was neither damaged nor rolled back.
            StorageError: The run may damage every disk. More than f members could then forget their votes, so the
                member must not continue; an operator would have to replace it.
        """
        if not node.log_unreliable:
            raise Violation(what)
        if self._context.drawn.spare is Spare.NOTHING:
            raise StorageError(f"{what}: replace this member with a new one")

    def mark_damaged(self, node: NodeT, path: str) -> None:
        """Record that a member's file may be damaged, and relax the checks for that member accordingly."""
        checkers, loses_log = self._context.checkers, is_irreplaceable(path)
        node.mark_disk_damaged(loses_log=loses_log)
        if loses_log:
            checkers.suspects.setdefault(node.index, "its disk was damaged")
        else:
            checkers.rolled_back.setdefault(node.index, "a snapshot was damaged")

    # -- reports and epochs -----------------------------------------------------------------------

    def reported(self, node: NodeT, report: Report) -> None:
        """Record an event that a member's replica reports."""
        context = self._context
        context.counters[report.label] += 1
        context.trace("r", node.instance, 0, report.label)
        if isinstance(report, LeftReport):
            context.events.after(0, self.remove, node)
        elif isinstance(report, RollbackReport):
            context.events.after(0, self.stopped, node, report.detail)
        if node.honest and not node.disk_damaged:
            context.checkers.reported(node.index, report)

    def remove(self, node: NodeT) -> None:
        """Shut down a member that has been removed from the group."""
        node.set_left(left=True)
        self.switch_off(node)

    def entered(self, node: NodeT, settings: ReplicaSettings) -> None:
        """Record that a member has entered a new epoch, and start any members that the epoch re-adds."""
        self._context.trace("h", node.instance, settings.epoch, settings.spec.name)
        if not node.honest:
            return
        self._context.checkers.entered(node.index, settings)
        self._links.enter_epoch(settings)
        for other in self.nodes:
            if other.left and settings.membership.index(other.first.name) is not None:
                other.set_left(left=False)
                self._context.events.after(1, self.switch_on, other)
