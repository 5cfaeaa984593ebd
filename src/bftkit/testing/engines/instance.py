"""The simulator's second kind of node: a bare engine with a disk. Also the settings of a group of such nodes.

The disk holds the records that a validator writes for its engine: `Step`, `Decision` and `Stable`. As in a validator, a
step's records precede its decisions, and only a decision at a checkpoint is synced. So a crash can lose the latest
commits, and keep the records of the step that made them.
"""

from collections.abc import Callable, Sequence
from functools import cache
from random import Random
from typing import Any

import msgspec

from bftkit.chain.formats.records import Decision, LiveRecords, Stable, Step
from bftkit.core.checkpoint import INITIAL_CHECKPOINT, Checkpoint
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.ids import ZERO_DIGEST, MemberIndex, canonical, digest_of
from bftkit.core.inputs import CaughtUp
from bftkit.core.leader_schedule import LeaderSchedule
from bftkit.core.log import BlockRef, Commit
from bftkit.core.signing_guard import SigningGuard, StepRecord
from bftkit.core.statement import Statement
from bftkit.testing.engines.supervisor import REPEAT_MS, Supervisor
from bftkit.testing.faults.disk import SimulatedDisk
from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.rotation import rotation_by_power
from bftkit.testing.violation import Violation

_LOG = "log"
_LENGTH_BYTES = 4
_decoder_of: Callable[[Any], msgspec.msgpack.Decoder[Any]] = cache(msgspec.msgpack.Decoder)
_DECODER = _decoder_of(Step | Decision | Stable)

NEVER = -1
"""Value of `crash_after` when no crash is scheduled."""

Rewrite = Callable[[int, Any], Any]
"""A function that returns a Byzantine member's replacement for an outgoing message, or None to drop the message.

The replacement needs a valid signature, from `EngineGroup.sign`.
"""


class Request(msgspec.Struct, frozen=True, eq=False):
    """An open `ValidateBlock`, with the view to which it belongs."""

    position: int
    block: BlockRef
    view: int


class Instance:
    """An engine with its context, its disk, and the state that its host keeps for it."""

    def __init__(
        self,
        spec: EngineSpec,
        number: int,
        identity: MemberIndex,
        context: EngineContext,
        random: Random,
        *,
        honest: bool,
    ) -> None:
        self.spec: EngineSpec = spec
        self.number: int = number
        self.name: str = f"n{number}"
        """The instance's name in traces and violations."""
        self.identity: MemberIndex = identity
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
        self.requests: dict[int, Request] = {}
        """The engine's open requests for validation, by position."""
        self.validated: set[BlockRef] = set()
        """The blocks that were ever offered to this instance's engine, or validated for it."""
        self.supervisor: Supervisor = Supervisor(identity)
        self.is_sharing: bool = False
        """Whether the instance is scheduled to pass its work on again."""
        self.rewrite: Rewrite | None = None
        self._random = random
        self.forget()

    def forget(self) -> None:
        """Replace the instance's disk with an empty one."""
        self.disk: SimulatedDisk = SimulatedDisk(self._random)
        self._file = self.disk.open_append(_LOG)
        self.disk.sync_directory("")
        self._written_steps = 0
        self.blocks: set[BlockRef] = set()
        """The blocks that the instance stores. A validator keeps these apart from its engine's records."""
        self.work: dict[BlockRef, None] = {}
        """The stored blocks that are not decided, in the order in which a leader is offered them."""
        self.log: list[Commit] = []
        """All decided positions, including those below the stable checkpoint. A crash may shorten the log."""
        self._restore(LiveRecords())

    def _restore(self, saved: LiveRecords) -> None:
        self.stable: Checkpoint = saved.stable.checkpoint if saved.stable else INITIAL_CHECKPOINT
        self.guard: SigningGuard = SigningGuard(self.spec.signing)
        for step in saved.steps.values():
            self.guard.restore(step.record)
        self.guard.stable(self.stable.position)
        decode = _decoder_of(self.spec.records).decode
        self.records: list[Any] = [decode(each) for step in saved.steps.values() for each in step.record.records]
        """The records from which a restart would build the engine if all writes were durable."""
        self._new_records: list[Any] = []
        self._new_slots: list[Statement] = []
        self.decided: dict[BlockRef, int] = {}
        """The first log position of each decided block."""
        self.block_hash: bytes = ZERO_DIGEST
        """A hash over the blocks in `decided`."""
        self._reached: list[Checkpoint] = []
        """The checkpoints among the decisions that are not written yet."""
        before, self.log = self.log, []
        for commit in (*before[: max(0, self.stable.position - 1)], *(each.entry for each in saved.decisions.values())):
            self.append(commit)
        self._reached.clear()
        self.logged: int = len(self.log)
        """The last position that was written to the disk."""
        self.store([commit.block for commit in before[self.logged :] if commit.block is not None])

    # --- The disk ---

    def persist(self, record: Any) -> None:
        """Add one of the engine's records to the next `sync`."""
        self.records.append(record)
        self._new_records.append(record)

    def admit(self, statement: Statement) -> str | None:
        """Add a statement's slot to the next `sync`, or return why the signing guard refuses the statement."""
        is_new, problem = self.guard.is_new(statement), self.guard.admit(statement)
        if is_new and problem is None:
            self._new_slots.append(statement)
        return problem

    def sync(self) -> None:
        """Make the new records and signed slots durable, together with all earlier writes."""
        if self._new_records or self._new_slots:
            self._write_new()
            self._file.sync()

    def log_decisions(self) -> list[Checkpoint]:
        """Write the new decisions, and return the checkpoints among them, which are durable."""
        for commit in self.log[self.logged :]:
            self._write(Decision(0, commit))
        self.logged = len(self.log)
        reached, self._reached = self._reached, []
        if reached:
            self._file.sync()
        return reached

    def stabilize(self, checkpoint: Checkpoint) -> None:
        """Make a stable checkpoint durable, and stop signing at or below it."""
        self.stable = checkpoint
        self.guard.stable(checkpoint.position)
        self._write(Stable(0, checkpoint))
        self._file.sync()

    def compact(self, record: Any) -> None:
        """Replace the engine's records with one. Until the next sync, a crash may bring the old records back."""
        self.records = [record]
        self._write_step(self.guard.compact(record))

    def _write_new(self) -> None:
        self._write_step(self.guard.record_step(self._new_records, self._new_slots))
        self._new_records, self._new_slots = [], []

    def _write_step(self, record: StepRecord) -> None:
        self._written_steps += 1
        self._write(Step(0, self._written_steps, record, self.spec.version))

    def _write(self, record: Step | Decision | Stable) -> None:
        data = canonical(record)
        self._file.write((len(data).to_bytes(_LENGTH_BYTES), data))

    def crash(self, mode: CrashMode) -> None:
        """Stop the instance. All that remains of its engine is what can be read back from the disk.

        Raises:
            Violation: A record cannot be decoded.
        """
        self.alive = self.is_sharing = False
        self.life += 1
        self.crash_after = NEVER
        self.timers.clear()
        self.requests.clear()
        self.supervisor = Supervisor(self.identity)
        if self._new_records:  # their sync had not ended, so they may survive or not
            self._write_new()
        self.disk.crash(mode)
        self._file = self.disk.open_append(_LOG)
        self._file.sync()  # as a validator does before it relies on what it has read
        try:
            self._restore(self._read())
        except msgspec.ValidationError as error:
            raise Violation(f"encoding error: {self.name} cannot decode its records after a crash: {error}") from error
        # A validator builds new blocks after a restart, so an engine must not rely on getting the same offers again.
        self.prefer(list(self.work)[::-1])

    def _read(self) -> LiveRecords:
        saved, data, end = LiveRecords(), self.disk.read(_LOG, 0, self.disk.size(_LOG)), 0
        while end < len(data):
            start = end + _LENGTH_BYTES
            end = start + int.from_bytes(data[end:start])
            saved.apply(_DECODER.decode(data[start:end]))
        return saved

    # --- The log and the blocks ---

    @property
    def position(self) -> int:
        """Return the last position in the log."""
        return len(self.log)

    def describe(self) -> str:
        """Say in one line where the instance stands, and what its engine is waiting for."""
        if not self.alive:
            return f"{self.name} is down"
        status, leader = self.engine.status(), self.engine.leader
        led = "no leader" if leader is None else f"leader n{leader}"
        text = f"{self.name} view {self.engine.view}, {led}, committed {self.position}"
        if status.waiting_for:
            text += f", waits for {status.waiting_for} from {', '.join(f'n{one}' for one in status.waiting_on) or '-'}"
        return text

    def caught_up(self, now: int, position: int) -> CaughtUp:
        """Return the input that reports the log up to a position."""
        return CaughtUp(now, position, self.log[position - 1].proof)

    def store(self, blocks: Sequence[BlockRef]) -> None:
        """Store blocks. Those that are not decided become work."""
        self.blocks.update(blocks)
        self.work.update((block, None) for block in blocks if block not in self.decided)

    def prefer(self, blocks: Sequence[BlockRef]) -> None:
        """Put new blocks before all other work, so that this member proposes other values than earlier leaders."""
        self.work = dict.fromkeys(blocks) | self.work

    def append(self, commit: Commit) -> None:
        """Append a decided position to the log. A block that the log has already is void."""
        self.log.append(commit)
        self.requests.pop(commit.position, None)
        if (block := commit.block) is not None and block not in self.decided:
            self.block_hash = digest_of("block", (self.block_hash, block))
            self.blocks.add(block)
            self.decided[block] = commit.position
            self.work.pop(block, None)
            self.supervisor.on_ordered(block)
        if commit.position % self.context.checkpoint_interval == 0:
            self._reached.append(Checkpoint(commit.position, len(self.decided), self.block_hash))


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
    exchange_ms: int | None = REPEAT_MS
    """Interval at which instances catch up from reachable peers.

    None disables periodic catch-up.
    """
    begin_ms: int = 0
    """Time on the virtual clock when the group starts."""
    invariants: bool = False
    """Whether to check the engine's own invariants, as described in `bftkit.testing.engines.invariants`."""
    thorough: bool = False
    """Whether to round-trip every message and record through the codec."""
    traced: bool = False
    """Whether to write `EngineGroup.trace` and `EngineGroup.journal`."""


def context_of(
    spec: EngineSpec, members: int, own: MemberIndex = 0, settings: GroupSettings | None = None
) -> EngineContext:
    """Return the context of one member of a group.

    Raises:
        ValueError: The powers are invalid, or there is not one for each member.
    """
    settings = settings or GroupSettings()
    if settings.powers is not None and len(settings.powers) != members:
        raise ValueError(f"expected a power for each of {members} members, got {len(settings.powers)}")
    quorum = spec.quorum(settings.powers or members)
    options = spec.options_type() if settings.options is None else settings.options
    leaders = settings.leaders or rotation_by_power(quorum.powers)
    return EngineContext(own, quorum, options, leaders, settings.interval, digest_of("group", (spec.name, members)))
