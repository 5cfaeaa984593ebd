"""The instances and settings of an `EngineGroup`."""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.epoch import EngineLimits, EpochConfig, EpochStart
from bftkit.core.ids import ZERO_DIGEST, ReplicaIndex, canonical
from bftkit.core.inputs import CaughtUp
from bftkit.core.leader_schedule import LeaderSchedule
from bftkit.core.log import CommitEntry, extend_log_root
from bftkit.core.membership import Member, Membership
from bftkit.core.signing_guard import SigningGuard
from bftkit.testing.engines.supervisor import Supervisor

START = CheckpointCertificate(EMPTY_CHECKPOINT, None)
"""The stable checkpoint from which every engine starts."""

NEVER = -1
"""Value of `crash_after` when no crash is scheduled."""

Rewrite = Callable[[int, Any], Any]
"""A function that returns a Byzantine member's replacement for an outgoing message, or None to drop the message.

The replacement needs a valid signature, from `EngineGroup.sign`.
"""


class Instance:
    """An engine with its context and the durable state that its replica would keep."""

    def __init__(
        self, spec: EngineSpec, number: int, identity: ReplicaIndex, context: EngineContext, *, honest: bool
    ) -> None:
        self.spec: EngineSpec = spec
        self.number: int = number
        self.name: str = f"n{number}"
        """The instance's name in traces and violations."""
        self.identity: ReplicaIndex = identity
        self.context: EngineContext = context
        self.honest: bool = honest
        """Whether the instance follows the protocol and has no twin.

        Only honest instances must agree.
        """
        self.engine: Any = None
        self.alive: bool = True
        self.life: int = 0
        """Number of times that the instance has crashed."""
        self.crash_after: int = NEVER
        """Number of outputs to perform before the instance crashes."""
        self.timers: dict[str, int] = {}
        self.asked: dict[bytes, BatchRef] = {}
        """Batch bodies that the engine is waiting for."""
        self.supervisor: Supervisor = Supervisor(identity)
        self.is_sharing: bool = False
        """Whether the instance is scheduled to pass its work on again."""
        self.rewrite: Rewrite | None = None
        self.forget()

    def crash(self) -> None:
        """Stop the instance, and erase its volatile state."""
        self.alive = self.is_sharing = False
        self.life += 1
        self.crash_after = NEVER
        self.timers.clear()
        self.asked.clear()
        self.supervisor = Supervisor(self.identity)
        # A validator builds new blocks after a restart, so an engine must not rely on getting the same offers again.
        self.prefer(list(self.work.values())[::-1])

    def forget(self) -> None:
        """Erase the instance's durable state."""
        self.records: Sequence[Any] = ()
        self.stable: CheckpointCertificate = START
        self.bodies: dict[bytes, BatchRef] = {}
        self.work: dict[bytes, BatchRef] = {}
        """The stored batches that are not decided, in the order in which a leader is offered them."""
        self.log: list[CommitEntry] = []
        self.decided: dict[bytes, int] = {}
        """The log position of each decided batch, keyed by digest."""
        self.height: int = 0
        self.log_root: bytes = ZERO_DIGEST
        self.guard: SigningGuard = SigningGuard(self.spec.signing)

    @property
    def position(self) -> int:
        """Return the last position in the log."""
        return len(self.log)

    def decisions_after(self, position: int, now: int) -> CaughtUp:
        """Return the input that reports the log after `position`, which must not be the last one."""
        return caught_up(now, self.position, self.log[position:])

    def store(self, refs: Sequence[BatchRef]) -> None:
        """Store batch bodies. Those that are not decided become work."""
        for ref in refs:
            self.bodies[ref.digest] = ref
            if ref.digest not in self.decided:
                self.work[ref.digest] = ref

    def prefer(self, refs: Sequence[BatchRef]) -> None:
        """Put new batches before all other work, so that this member proposes other values than earlier leaders."""
        self.work = {ref.digest: ref for ref in refs} | self.work

    def append(self, entry: CommitEntry) -> None:
        """Append a decided position with its bodies to the log."""
        self.log.append(entry)
        for ref in entry.refs:
            self.height += 1
            self.log_root = extend_log_root(self.log_root, self.height, ref.digest)
            self.bodies[ref.digest] = ref
            self.decided[ref.digest] = entry.position
            self.work.pop(ref.digest, None)
            self.supervisor.offered.pop(ref.digest, None)

    def holds(self, refs: Sequence[BatchRef]) -> bool:
        """Return whether the instance stores all the given batch bodies."""
        bodies = self.bodies
        return all(bodies.get(ref.digest) == ref for ref in refs)


class GroupSettings(msgspec.Struct, frozen=True):
    """Immutable settings for an `EngineGroup`."""

    options: Any = None
    """An instance of the engine's `options_type`, or None for the defaults."""
    interval: int = 4
    """Checkpoint interval, in positions."""
    leaders: LeaderSchedule | None = None
    """The leader of each view, or None for a rotation by power."""
    powers: tuple[int, ...] | None = None
    """The voting power of each member, or None if every power is 1."""
    exchange_ms: int | None = 400
    """Interval at which instances catch up from reachable peers.

    None disables periodic catch-up.
    """
    begin_ms: int = 0
    """Time on the virtual clock when the group starts."""
    invariants: bool = False
    """Whether to check the engine's own invariants, as described in `bftkit.testing.engines.invariants`."""
    thorough: bool = False
    """Whether to round-trip every message and record through the codec.

    If true, the group also calls `references` and `routing_key` on every message.
    """
    traced: bool = False
    """Whether to write `EngineGroup.trace`."""


def caught_up(now: int, position: int, entries: Sequence[CommitEntry]) -> CaughtUp:
    """Return the input that reports one or more log entries, up to `position`, to an engine."""
    return CaughtUp(now, position, tuple(ref for entry in entries for ref in entry.refs), entries[-1].proof)


def membership_of(spec: EngineSpec, members: int, powers: Sequence[int] | None = None) -> Membership:
    """Return a membership of the given size, with members named n000, n001, ...

    Raises:
        ValueError: The powers are invalid, or there is not one for each member.
    """
    if powers is not None and len(powers) != members:
        raise ValueError(f"expected a power for each of {members} members, got {len(powers)}")
    names = [f"n{index:03}" for index in range(members)]
    replicas = (
        Member(name, sha256(name.encode()).digest(), power=power)
        for name, power in zip(names, powers or (1,) * members, strict=True)
    )
    return Membership(tuple(replicas), spec.fault_model)


def genesis_of(spec: EngineSpec, membership: Membership, options: Any, interval: int) -> EpochStart:
    """Return the genesis of an epoch with these members and options."""
    limits = EngineLimits(checkpoint_interval=interval)
    members, encoded = membership.members, canonical(options)
    config = EpochConfig("group", 0, spec.name, spec.version, spec.fault_model, encoded, members, limits)
    return EpochStart(config, EMPTY_CHECKPOINT)
