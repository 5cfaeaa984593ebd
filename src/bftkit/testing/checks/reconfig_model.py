"""A reference model of reconfiguration, which defines the valid sequences of steps for a member.

The model shares no code with the implementation under test: it has its own quorums, and neither digests nor
replicas. A trace lists what honest members did, in order. The model reads from the log where each epoch ends, follows
the trace, and rejects the first step that breaks a rule. `docs/explanation/how-a-group-changes.md` describes the SPIN
model.

prepares -> is ready -> ends -> executes up to the end -> hands over -> enters the next epoch
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple


class Group(NamedTuple):
    """The size and fault model of an epoch's membership.

    Quorum thresholds are derived from their definition by search, so that they are independent of the code under test.
    """

    members: int
    is_byzantine: bool

    @property
    def faults(self) -> int:
        """The largest number of faulty members for which the remaining members still form a quorum."""
        return max(count for count in range(self.members) if self._deciding(count) <= self.members - count)

    @property
    def quorum(self) -> int:
        """The number of members required for a decision."""
        return self._deciding(self.faults)

    def _deciding(self, faulty: int) -> int:
        """Return the smallest quorum size for the given number of faulty members.

        Any two quorums must share a member that is not Byzantine.
        """
        byzantine = faulty if self.is_byzantine else 0
        return next(count for count in range(self.members + byzantine + 1) if 2 * count - self.members > byzantine)


class Command(NamedTuple):
    """A reconfiguration command in the log."""

    height: int
    what: str
    """The kind of command: "prepare", "cancel" or "seal"."""
    epoch: int
    change: str
    """Abbreviated digest of the reconfiguration."""
    expires: int = 0
    """The height at which a PREPARE command expires."""
    at: int = 0
    """The height at which a SEAL command schedules the epoch to end."""
    prepared_at: int = 0
    """The height of the PREPARE command that a SEAL command refers to."""
    is_from_application: bool = False
    """Whether a PREPARE command is the application's, which an operators' command displaces."""


class EpochInLog(NamedTuple):
    """The reconfigurations that the log records for one epoch."""

    prepared: set[tuple[str, int]]
    """The reconfigurations that were started in the epoch, each with the height of its PREPARE command."""
    end: tuple[int, str] | None
    """The epoch's last height and the reconfiguration that ended the epoch, or None if it has not ended."""


def read_log(log: Iterable[Command]) -> list[EpochInLog]:
    """Derive the reconfigurations and the end of each epoch from a log.

    A PREPARE stays in progress until it expires. Only its first SEAL counts, and a CANCEL revokes both. A
    reconfiguration never begins if it was requested while another was in progress, or if it was already cancelled.
    """
    epochs = [EpochInLog(set(), None)]
    open_change: Command | None = None
    over: set[str] = set()
    for command in sorted(log):
        end = epochs[-1].end
        # The first command after the end of an epoch belongs to the next one, with no change in progress.
        if end is not None and command.height > end[0]:
            epochs.append(EpochInLog(set(), None))
            open_change, over = None, set()
        elif end is None and open_change is not None and command.height > open_change.expires:
            over.add(open_change.change)
            open_change = None
        # A command that was signed for another epoch has no effect.
        if command.epoch != len(epochs) - 1:
            continue
        if command.what == "prepare":
            is_valid = command.change not in over and command.height < command.expires
            if is_valid and open_change is not None and _displaces(command, open_change):
                over.add(open_change.change)
                open_change = None
                epochs[-1] = epochs[-1]._replace(end=None)
            if open_change is None and is_valid:
                open_change = command
                epochs[-1].prepared.add((command.change, command.height))
            elif open_change is not None and command.change != open_change.change:
                over.add(command.change)
        elif open_change is not None and command.change == open_change.change:
            if command.what == "cancel":
                over.add(open_change.change)
                open_change = None
                epochs[-1] = epochs[-1]._replace(end=None)
            elif epochs[-1].end is None and command.prepared_at == open_change.height:
                epochs[-1] = epochs[-1]._replace(end=(max(command.height, command.at), command.change))
        elif command.what == "cancel":
            over.add(command.change)
    return epochs


def _displaces(command: Command, pending: Command) -> bool:
    return pending.is_from_application and not command.is_from_application and command.change != pending.change


class ModelStep(NamedTuple):
    """A single action by a member, as seen by the reference model."""

    member: int
    what: str
    """The kind of step.

    One of "prepares", "drops", "is ready", "ends", "executes", "hands over", "votes", "enters" and "restarts".
    """
    epoch: int
    """The epoch in which the step occurs, or the new epoch for an "enters" step."""
    height: int = 0
    """The last height that the step covers.

    For "prepares" and "is ready" steps, this is the height of the PREPARE command instead.
    """
    change: str = ""
    """Abbreviated digest of the reconfiguration, or an empty string if the step does not refer to a reconfiguration."""
    genesis: str = ""
    """Abbreviated digest of the next epoch's genesis, set in "hands over" and "enters" steps."""
    signers: tuple[int, ...] = ()
    """The members that signed the new genesis, set only in "enters" steps."""
    group: Group | None = None
    """The new epoch's membership, set only in "enters" steps."""


class _Epoch:
    """The model's state for one epoch."""

    def __init__(self, in_log: EpochInLog, group: Group, genesis: str) -> None:
        self.in_log = in_log
        self.group = group
        self.genesis = genesis
        self.ready: dict[str, set[int]] = {}
        """The members that declared themselves ready for each reconfiguration."""
        self.handed_over: dict[int, str] = {}
        """The next genesis that each member signed in its handoff.

        Entries survive restarts.
        """


class _Member:
    """The state of one member since its last start."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.open = ""
        """The reconfiguration that the member knows to be in progress."""
        self.ended = False
        self.executed = 0


class StepRefused(ValueError):
    """Raised when a step violates a rule of the model."""


class ChangeModel:
    """Validates members' reconfiguration steps across a sequence of epochs.

    Members in `doubtful` are not traced, because they may sign anything.
    """

    def __init__(self, log: Sequence[Command], group: Group, doubtful: Iterable[int] = ()) -> None:
        self.log: list[EpochInLog] = read_log(log)
        self.epochs: list[_Epoch] = [_Epoch(self.log[0], group, "")]
        self.members: dict[int, _Member] = {}
        self.doubtful: frozenset[int] = frozenset(doubtful)
        self._rules = {
            "prepares": self._prepares,
            "drops": self._drops,
            "is ready": self._is_ready,
            "ends": self._ends,
            "executes": self._executes,
            "hands over": self._hands_over,
            "votes": self._votes,
            "enters": self._enters,
            "restarts": self._restarts,
        }

    def take(self, step: ModelStep) -> None:
        """Apply a step to the model.

        Raises:
            StepRefused: The step violates a rule.
        """
        member = self.members.setdefault(step.member, _Member(0))
        if step.what not in ("enters", "restarts"):
            _expect(step.epoch == member.epoch, f"it is in epoch {member.epoch}")
        self._rules[step.what](step, member)

    # -- PREPARE and READY ------------------------------------------------------------------------

    def _prepares(self, step: ModelStep, member: _Member) -> None:
        _expect(not member.ended, "the epoch has ended")
        _expect(not member.open, f"{member.open} is in progress")
        self._expect_prepared(step)
        member.open = step.change

    def _drops(self, step: ModelStep, member: _Member) -> None:
        _expect(member.open == step.change and not member.ended, "that change is not in progress")
        member.open = ""

    def _is_ready(self, step: ModelStep, member: _Member) -> None:
        self._expect_prepared(step)
        self.epochs[step.epoch].ready.setdefault(step.change, set()).add(step.member)

    def _expect_prepared(self, step: ModelStep) -> None:
        prepared = self.epochs[step.epoch].in_log.prepared
        _expect((step.change, step.height) in prepared, f"the log has {sorted(prepared)}")

    # -- SEAL, and the heights up to it -----------------------------------------------------------

    def _ends(self, step: ModelStep, member: _Member) -> None:
        end = self.epochs[step.epoch].in_log.end
        _expect(end == (step.height, step.change), f"the log ends the epoch at {end}")
        member.ended = True

    def _executes(self, step: ModelStep, member: _Member) -> None:
        end = self.epochs[step.epoch].in_log.end
        _expect(step.height > member.executed, f"it was at height {member.executed}")
        _expect(end is None or step.height <= end[0], f"the log ends the epoch at {end}")
        member.executed = step.height

    # -- HANDOFF ----------------------------------------------------------------------------------

    def _hands_over(self, step: ModelStep, member: _Member) -> None:
        epoch = self.epochs[step.epoch]
        _expect(member.ended, "it has not reached the end of the epoch")
        _expect((member.executed,) == (epoch.in_log.end or ())[:1], f"it has executed up to {member.executed}")
        before = epoch.handed_over.setdefault(step.member, step.genesis)
        _expect(before == step.genesis, f"it has signed {before}")

    def _votes(self, step: ModelStep, member: _Member) -> None:
        _expect(step.member not in self.epochs[step.epoch].handed_over, "it has handed that epoch over")

    # -- the next epoch ---------------------------------------------------------------------------

    def _enters(self, step: ModelStep, member: _Member) -> None:
        _expect(member.epoch < step.epoch, f"it was in epoch {member.epoch}")
        _expect(0 < step.epoch <= len(self.epochs) and step.group is not None, "no member was in the previous epoch")
        if step.group is None:
            return
        before = self.epochs[step.epoch - 1]
        end = before.in_log.end
        _expect(end == (step.height, step.change), f"the log ends the previous epoch at {end}")
        self._expect_certified(step, before, step.group)
        if step.epoch == len(self.epochs):
            in_log = self.log[step.epoch] if step.epoch < len(self.log) else EpochInLog(set(), None)
            self.epochs.append(_Epoch(in_log, step.group, step.genesis))
        genesis = self.epochs[step.epoch].genesis
        _expect(genesis == step.genesis, f"another member started it from {genesis}")
        executed = member.executed
        self.members[step.member] = member = _Member(step.epoch)
        member.executed = executed

    def _expect_certified(self, step: ModelStep, before: _Epoch, group: Group) -> None:
        """Check that quorums of the old and the new members have signed, and that the new members were ready."""
        signers = set(step.signers)
        false = [one for one in signers - self.doubtful if before.handed_over.get(one) != step.genesis]
        _expect(not false, f"members {sorted(false)} never signed that genesis")
        old = {one for one in signers if one < before.group.members}
        _expect(len(old) >= before.group.quorum, f"{len(old)} members of the previous epoch have signed")
        enough = group.members - group.faults
        new = {one for one in signers if one < group.members}
        _expect(len(new) >= enough, f"only {len(new)} members of the new epoch have signed")
        ready = {one for one in before.ready.get(step.change, set()) | self.doubtful if one < group.members}
        _expect(len(ready) >= enough, f"only {len(ready)} members of the new epoch were ready")

    def _restarts(self, step: ModelStep, member: _Member) -> None:
        _expect(step.epoch == member.epoch, f"it had reached epoch {member.epoch}")
        self.members[step.member] = _Member(step.epoch)


def _expect(holds: bool, otherwise: str) -> None:
    if not holds:
        raise StepRefused(otherwise)


def refusal(
    trace: Iterable[ModelStep], log: Sequence[Command], group: Group, doubtful: Iterable[int] = ()
) -> str | None:
    """Describe the first step that violates a rule, or return None if the model accepts the trace."""
    model = ChangeModel(log, group, doubtful)
    for number, step in enumerate(trace):
        try:
            model.take(step)
        except StepRefused as reason:
            return f"step {number}: n{step.member} {step.what} in epoch {step.epoch} ({step}), but {reason}"
    return None
