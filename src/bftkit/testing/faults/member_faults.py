"""Planned faults of members and their disks: crashes, pauses, clock jumps, failing and damaged disks."""

from collections.abc import Callable
from functools import partial

import msgspec

from bftkit.testing.faults.damage_map import FaultAtlas, is_irreplaceable
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.plan import LONGEST_STALL_US, Fault, failpoint_of
from bftkit.testing.sim.members import SimulatedMembers
from bftkit.testing.sim.node import SimulatedNode
from bftkit.testing.sim.run_context import RunContext

MAX_OUTPUTS = 12
"""Exclusive upper bound on the number of outputs before a planned crash."""

MAX_OPERATIONS = 9
"""Exclusive upper bound on the number of disk operations before a planned crash."""

LOOP_US = 300_000
"""Time between two crashes of a member in a crash loop."""

FREE_BYTES = 600
"""Upper bound on the free space of a full disk."""

LONGEST_LEAP_MS = 10_000
"""Maximum size of a forward clock jump."""

STALLED = (("sync",), ("write",), ("read",), ("sync", "write", "read"))
"""The combinations of operations that a disk stall can affect."""

FAILING = ("read", "write", "rename", "remove", "sync_directory", "open_append")
"""Disk operations that an I/O error can affect.

Sync errors are a separate fault.
"""

DAMAGE_READ_US = 30_000
"""Maximum delay between a misdirected write and the crash that makes the member read the damaged file."""


class MemberFaults:
    """Injects faults into members and their disks."""

    def __init__(self, context: RunContext, members: SimulatedMembers[SimulatedNode], atlas: FaultAtlas) -> None:
        self._context = context
        self._members = members
        self._atlas = atlas

    def handlers(self) -> dict[str, Callable[[Fault], None]]:
        """Return the function that injects each kind of fault into the fault's first member."""
        handlers: dict[str, Callable[[SimulatedNode, Fault], None]] = {
            "crashes": self._crash,
            "crashes_at_output": self._crash_at_output,
            "crashes_in_disk": self._crash_in_disk,
            "crashes_in_recovery": self._crash_in_recovery,
            "crash_loops": self._crash_again,
            "power_cuts": self._cut_power,
            "failpoints": self._crash_at_failpoint,
            "sync_errors": self._fail_sync,
            "full_disks": self._fill_disk,
            "stalled_disks": self._stall_disk,
            "short_writes": self._shorten_write,
            "io_errors": self._fail_io,
            "rot": self._rot,
            "pauses": self._pause,
            "clock_leaps": self._advance_clock,
        }
        return dict.fromkeys(handlers, lambda fault: handlers[fault.kind](self._members.nodes[fault.members[0]], fault))

    # -- members --------------------------------------------------------------------------------------

    def _crash(self, node: SimulatedNode, fault: Fault) -> None:
        if node.alive:
            self._context.hits["crashes"] += 1
            self._members.crashed(node, fault)

    def _cut_power(self, _: SimulatedNode, fault: Fault) -> None:
        alive = [node for node in self._members.nodes if node.alive]
        if alive:
            self._context.hits["power_cuts"] += 1
        for node in alive:
            self._members.crashed(node, fault)

    def _crash_at_output(self, node: SimulatedNode, fault: Fault) -> None:
        if node.alive:
            node.crash_plan.after_outputs(fault.number % MAX_OUTPUTS, fault)

    def _crash_in_disk(self, node: SimulatedNode, fault: Fault) -> None:
        if node.alive:
            then = partial(node.crash_plan.happens, "crashes_in_disk", fault)
            node.disk.crash_after(fault.number % MAX_OPERATIONS, then)

    def _crash_in_recovery(self, node: SimulatedNode, fault: Fault) -> None:
        # Derive all details from `fault.number`, so that replaying the fault reproduces them.
        operations = [1 + fault.number // 7**turn % 40 for turn in range(1 + fault.number % 4)]
        node.crash_plan.during_recovery(operations, fault)
        if node.alive:
            self._members.crashed(node, fault)

    def _crash_again(self, node: SimulatedNode, fault: Fault) -> None:
        end_us = self._context.events.now_us + fault.lasts_us + LOOP_US
        brief = msgspec.structs.replace(fault, lasts_us=20_000)

        def crash() -> None:
            if self._context.events.now_us > end_us:
                return
            if node.alive:
                self._context.hits["crash_loops"] += 1
                self._members.crashed(node, brief)
            self._context.events.after(LOOP_US, self._context.unless_healed, crash)

        crash()

    def _crash_at_failpoint(self, _: SimulatedNode, fault: Fault) -> None:
        """Arm a failpoint on one member, or on all members if the failpoint is rarely reached.

        Half of these faults also crash the affected members immediately.
        """
        name, hits, on_all = failpoint_of(fault)
        for member in fault.members if on_all else fault.members[:1]:
            node = self._members.nodes[member]
            if node.alive and fault.number & 1 << 18:
                self._members.crashed(node, fault)
            node.arm(name, hits, fault)

    def _pause(self, node: SimulatedNode, fault: Fault) -> None:
        if not node.alive:
            return
        self._context.hits["pauses"] += 1
        node.pause(fault.lasts_us)

    def _advance_clock(self, node: SimulatedNode, fault: Fault) -> None:
        if node.clock_may_jump:
            self._context.hits["clock_leaps"] += 1
            node.advance_clock(1 + fault.number % LONGEST_LEAP_MS)

    # -- disks ----------------------------------------------------------------------------------------

    def _fail_sync(self, node: SimulatedNode, fault: Fault) -> None:
        if node.alive:
            node.disk.fail("sync", then=partial(node.crash_plan.happens, "sync_errors", fault))

    def _fail_io(self, node: SimulatedNode, fault: Fault) -> None:
        """Make a later disk operation fail.

        Half of these faults crash the member first, so that recovery fails.
        """
        if node.alive and fault.number & 1 << 10:
            self._members.crashed(node, fault)
        operation = FAILING[fault.number % len(FAILING)]
        node.disk.fail(operation, then=partial(node.crash_plan.happens, "io_errors", fault))

    def _shorten_write(self, node: SimulatedNode, fault: Fault) -> None:
        random = self._context.choices.random("short", fault.number)
        node.disk.short_write(random=random, then=partial(node.crash_plan.happens, "short_writes", fault))

    def _fill_disk(self, node: SimulatedNode, fault: Fault) -> None:
        node.disk.fill(fault.number % FREE_BYTES, then=partial(self._context.hits.update, ["full_disks"]))
        self._context.events.after(fault.lasts_us, node.disk.make_room)

    def _stall_disk(self, node: SimulatedNode, fault: Fault) -> None:
        disk = node.disk
        for operation in STALLED[fault.number % len(STALLED)]:
            disk.slow(operation, 1 + fault.number // 4 % LONGEST_STALL_US)
            self._context.events.after(fault.lasts_us, disk.slow, operation, 0)

    def _rot(self, _: SimulatedNode, fault: Fault) -> None:
        """Damage a file that the `FaultAtlas` allows to be damaged.

        The member is then crashed, so that it reads the damaged file during recovery.
        """
        random = self._context.choices.random("rot", fault.number)
        nodes = self._members.nodes[: len(self._members.instances)]
        files = [[] if node.stopped else _filled(node.disk) for node in nodes]
        chosen = self._atlas.choose(files, random)
        if chosen is None:
            return
        node, path = nodes[chosen[0]], chosen[1]
        self._members.mark_damaged(node, path)
        if path in node.disk.databases:
            node.disk.databases[path].rot(random)
            self._context.counters["damaged databases"] += 1
            if node.alive:
                self._members.crashed(node, fault)
            return
        # A misdirected write may hit any file, so it is allowed only if the member may lose its log.
        kind = random.choice(
            ("bit_flips", "misdirected_reads", "misdirected_writes")[: 3 if is_irreplaceable(path) else 2]
        )
        count, operations = partial(self._context.hits.update, [kind]), 1 + fault.number % 3

        def count_and_crash() -> None:
            count()
            node.later(
                1 + fault.number % DAMAGE_READ_US, self._context.unless_healed, self._members.crashed, node, fault
            )

        if kind == "misdirected_writes":
            node.disk.misdirect_write(path, operations, random=random, then=count_and_crash)
            return
        if kind == "bit_flips":
            node.disk.flip_bit(path, random=random, then=count)
        else:
            node.disk.misdirect_read(path, operations, random=random, then=count)
        if node.alive:
            self._members.crashed(node, fault)


def _filled(disk: SimulatedDisk) -> list[str]:
    """Return the files and databases that are not empty."""
    files = [path for path, content in disk.contents().items() if content]
    return files + [path for path, database in disk.databases.items() if database.blobs]
