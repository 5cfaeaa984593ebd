"""Replace a member's disk with an older copy (a backup, a virtual machine's snapshot), or with an empty disk.

Such a member has forgotten votes and counts as faulty. If enough peers hold a progress mark for a newer log position,
it must detect the rollback before it votes again (decision 0034). Otherwise it may vote again and the group must
survive that, so the run only rolls back members that may be faulty anyway. A member with an empty disk must never vote
again, whichever peers it connects to (decision 0057).
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Broadcast, Send
from bftkit.errors import StorageError
from bftkit.node.runtime import LOG_DIRECTORY
from bftkit.node.safety.first_start import identity_of, open_log
from bftkit.replication.replica.messages import AnyReplicaMessage, ClockReading
from bftkit.replication.replica.records import IncarnationsRecord, RecordKind
from bftkit.replication.replica.rollback.incarnation import ProgressMark
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.damage_map import Spare
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.plan import Fault
from bftkit.testing.sim.members import SimulatedMembers
from bftkit.testing.sim.network import Network
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.run_context import RunContext

LONGEST_DOWN_US = 400_000
"""Maximum downtime of a member while its disk is replaced."""

WITH_UNAWARE_US = 1_000_000
"""How long a wiped member can reach only peers that never saw its old log.

The period is long enough for an election.
"""

_UNSIGNED = frozenset(
    kind for kind in (*AnyReplicaMessage.__args__, BatchBody) if "signature" not in kind.__struct_fields__
) | {ClockReading}
"""Messages that a replica may send before it knows whether its disk was rolled back."""

_incarnations = msgspec.msgpack.Decoder(IncarnationsRecord)


class DiskRollbacks:
    """Rolls disks back to earlier copies, or wipes them."""

    def __init__(
        self,
        context: RunContext,
        members: SimulatedMembers[SimulatedNode],
        network: Network,
        victims: Sequence[int],
        tolerated: int,
    ) -> None:
        self._context = context
        self._network = network
        self._wiped: list[int] = []
        self._members = members
        self._victims = victims
        """Members that may lose their log."""
        self._tolerated = tolerated
        """How many Byzantine members the engine tolerates."""
        self.excused: tuple[int, ...] = ()
        """Members of a crash-tolerant group that are allowed to stop because their disk was rolled back or wiped."""

    def plan(self) -> None:
        """Schedule the disk wipes, backups and rollbacks of a run."""
        for number in range(self._context.profile.wipes):
            if self._context.choices.backup.chance("wipe", number, 1.0):
                self._plan_wipe(number)
        for number in range(self._context.profile.set_backs):
            if not self._context.choices.backup.chance("set back", number, 1.0):
                continue
            random = self._context.choices.random("set back", number)
            candidates = self._candidates()
            if candidates:
                node = self._members.nodes[random.choice(candidates)]
                # Copy early, because most of a run's work happens near its start.
                copied_us, after_us = (
                    random.randrange(1, self._context.profile.duration_ms * share) for share in (100, 500)
                )
                down_us = random.randrange(1, LONGEST_DOWN_US)
                fault = Fault(copied_us + after_us, "set_backs", (node.index,), 1, down_us, CrashMode.KILL, number)
                self._context.events.after(copied_us, self._context.unless_healed, self._copy, node, fault)

    def _plan_wipe(self, number: int) -> None:
        """Schedule a disk wipe under worst-case network conditions.

        Some peers never see the member's original log, and only those peers can reach the member right after the wipe.
        """
        context, candidates = self._context, self._candidates()
        if not candidates:
            return
        random = context.choices.random("wipe", number)
        node = self._members.nodes[random.choice(candidates)]
        others = [other.index for other in self._members.nodes if other is not node]
        unaware = random.sample(others, random.randrange(len(others) // 2 + 1))
        at_us = random.randrange(1, context.profile.duration_ms * 500)
        fault = Fault(at_us, "wipes", (node.index,), 1, random.randrange(1, LONGEST_DOWN_US), CrashMode.KILL, number)
        self._separate(node.index, unaware, at_us)
        context.events.after(at_us, context.unless_healed, self._wipe, node, fault, unaware)

    def _separate(self, member: int, peers: Sequence[int], lasts_us: int) -> None:
        for peer in peers:
            for link in ((member, peer), (peer, member)):
                self._network.cut(*link)
                self._context.events.after(lasts_us, self._network.heal, *link)

    def _wipe(self, node: SimulatedNode, fault: Fault, unaware: Sequence[int]) -> None:
        """Wipe the disk of a member that may already have voted."""
        context = self._context
        if node.stopped or node.left or node.log_unreliable or not self._is_witnessed(node) or not self._excuse(node):
            return
        if node.alive:
            self._members.crashed(node, fault)
        context.hits["wipes"] += 1
        self._wiped.append(node.index)
        # Peers delete the marks of a member that leaves, and the simulator may add it again under the same key.
        check = None if context.drawn.swaps else partial(_expect_no_votes, node.index)
        node.replace_disk(SimulatedDisk(context.choices.random("empty disk", fault.number)), check)
        context.checkers.suspects.setdefault(node.index, "its disk was emptied")
        known = [other.index for other in self._members.nodes if other is not node and other.index not in unaware]
        self._separate(node.index, known, fault.lasts_us + WITH_UNAWARE_US)

    def _is_witnessed(self, node: SimulatedNode) -> bool:
        """Return whether a member has durably recorded that its log was witnessed by enough peers to allow voting."""
        log = self._read_log(node, self._durable(node.disk))
        return log is not None and log[0] is not None and log[0].is_witnessed

    def _excuse(self, node: SimulatedNode) -> bool:
        """Return whether the group can continue without a member.

        A crash-tolerant group may lose one member this way, which is recorded in `excused`.
        """
        if self._tolerated:
            return True
        # A member that has never voted may need this one as a witness.
        quorum = node.first.membership.quorum
        is_needed = quorum.witnesses() > quorum.members - 2 and not all(map(self._is_witnessed, self._members.nodes))
        if is_needed or self.excused not in ((), (node.index,)):
            return False
        self.excused = (node.index,)
        return True

    def _candidates(self) -> list[int]:
        """Return the members for which the group can tolerate or detect a disk rollback."""
        if self._context.drawn.spare is Spare.NOTHING or self._context.drawn.twins:
            return []
        if self._tolerated:
            return [member for member in self._victims if self._members.nodes[member].honest]
        lasts = not self._context.drawn.swaps and self._members.nodes[0].first.membership.quorum.faults > 0
        return list(range(len(self._members.instances))) if lasts else []

    def _copy(self, node: SimulatedNode, fault: Fault) -> None:
        """Copy the durable content of a member's disk, and schedule the rollback."""
        image = self._durable(node.disk)
        if image.exists(LOG_DIRECTORY):
            context = self._context
            delay_us = fault.at_us - context.events.now_us
            context.events.after(delay_us, context.unless_healed, self._roll_back, node, image, fault)

    def _durable(self, disk: SimulatedDisk) -> SimulatedDisk:
        copy = disk.copy(self._context.choices.random("copy", self._context.events.now_us))
        # A backup contains only what was synced.
        copy.crash(CrashMode.NOTHING)
        return copy

    def _roll_back(self, node: SimulatedNode, image: SimulatedDisk, fault: Fault) -> None:
        """Replace a member's disk with an older copy."""
        before, after = self._read_log(node, image), self._read_log(node, self._durable(node.disk))
        if node.stopped or node.left or before is None or after is None or before[1] == after[1]:
            return  # nothing was logged since the copy
        must_be_detected = self._must_be_detected(node, before[1])
        if node.index in self._wiped or not (self._tolerated or must_be_detected) or not self._excuse(node):
            return
        if node.alive:
            self._members.crashed(node, fault)
        self._context.hits["set_backs"] += 1
        self._context.counters["set back, to be recognised"] += must_be_detected
        node.replace_disk(image, partial(_expect_no_votes, node.index) if must_be_detected else None)
        self._context.checkers.suspects.setdefault(node.index, "its disk was set back")

    def _must_be_detected(self, node: SimulatedNode, next_index: int) -> bool:
        """Return whether a member is guaranteed to detect a rollback of its log to `next_index`.

        Detection is guaranteed if every quorum contains a peer that holds a newer progress mark for the member.
        """
        if self._context.drawn.swaps:
            return False  # a reconfiguration may change the quorum sizes
        others = [
            other
            for other in self._members.nodes
            if other.index != node.index and other.honest and not other.disk_damaged
        ]
        marks = [self._mark_of(node, other) for other in others]
        witnesses = sum(mark is not None and mark.index >= next_index for mark in marks)
        quorum = node.first.membership.quorum
        # Before it votes, the member hears from a quorum, itself included. Any such quorum then contains a witness.
        return witnesses + quorum.quorum > quorum.members

    def _mark_of(self, node: SimulatedNode, other: SimulatedNode) -> ProgressMark | None:
        """Return the progress mark of `node` that `other` has stored durably, or None."""
        log = self._read_log(other, self._durable(other.disk))
        return None if log is None or log[0] is None else dict(log[0].peer_marks).get(node.first.name)

    def _read_log(self, node: SimulatedNode, disk: SimulatedDisk) -> tuple[IncarnationsRecord | None, int] | None:
        """Return a log's latest incarnations record and its next index, or None if the log is unreadable."""
        identity = identity_of(node.first.genesis, node.first.name)
        copy = disk.copy(self._context.choices.random("read", self._context.events.now_us))
        try:
            log = open_log(copy, LOG_DIRECTORY, identity, None, segment_bytes=self._context.drawn.segment_bytes)
            records = [
                _incarnations.decode(record.payload)
                for record in log.records()
                if record.kind == RecordKind.INCARNATIONS
            ]
        except StorageError:
            return None
        return (records[-1] if records else None), log.next_index


def _expect_no_votes(member: ReplicaIndex, outputs: list[Any]) -> list[Any]:
    """Check that a member does not vote after a detectable disk rollback.

    Raises:
        Violation: `outputs` contains a message that the member must not send.
    """
    for output in outputs:
        if type(output) in (Send, Broadcast) and type(output.message) not in _UNSIGNED:
            raise Violation(
                f"undetected disk rollback: n{member} sends {output.message}, "
                "though its peers can prove that its log lacks votes"
            )
    return outputs
