"""What an application may ask of its group in a block, and what it learns there (decision 0076)."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol

import msgspec
from msgspec.structs import replace

from bftkit.app.execution.blocks import note_block_use
from bftkit.core.bounds import bounds_problem
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import canonical
from bftkit.core.membership import Member, sorted_by_name
from bftkit.errors import Rejected
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import AnyControl, ChangeState, ChangeStateMachine, ProposeChange, ReportEvidence
from bftkit.protocol.reconfig.governance import (
    MAX_REQUESTS,
    ChangeOutcome,
    EngineChoice,
    Governance,
    RequestedChange,
    config_with,
    next_step,
)

LASTS = 100_000
"""Heights after which a step of a request lapses, unless the request names another number."""

LONGEST_LASTS = 10**12
"""The highest such number."""

NOT_GOVERNED = (
    "the application may not govern this group: that takes application_governs = true in the section [cluster] of the "
    "genesis file"
)


class Evidence(msgspec.Struct, frozen=True):
    """A member has signed two contradicting votes. Both signatures are verified, and stand in the log."""

    member: str
    """Its name."""
    public_key: bytes
    epoch: int
    kind: str
    """The engine's name for the vote, such as "prepare"."""
    view: int
    position: int


class GroupView(msgspec.Struct, frozen=True):
    """The group at the start of a block."""

    config: EpochConfig | None
    """The configuration that orders the next block; None if the application does not govern."""
    requests: tuple[RequestedChange, ...] = ()
    """Those that wait."""
    outcomes: tuple[ChangeOutcome, ...] = ()
    """Those that end with this block."""
    evidence: Evidence | None = None


class GroupCalls:
    """The requests of the commands and hooks of one block."""

    def __init__(self, view: GroupView, height: int) -> None:
        self.view = view
        self.height = height
        self.made: list[tuple[int, RequestedChange]] = []
        """Each request, with the index of the command or hook that made it."""

    @property
    def requests(self) -> tuple[RequestedChange, ...]:
        """Return the requests in their order."""
        return tuple(request for _, request in self.made)

    def add(self, index: int, config: EpochConfig, request: RequestedChange) -> None:
        """Add a request; raise Rejected if it could not be carried out after those that wait."""
        waiting = self.view.requests + self.requests
        if len(waiting) >= MAX_REQUESTS:
            raise Rejected(f"{MAX_REQUESTS} changes of the group wait already")
        for earlier in waiting:
            config = config_with(config, earlier)
        next_step(config, request, self.height)
        self.made.append((index, request))

    def undo(self, index: int) -> None:
        """Drop the requests of a command or hook that has failed."""
        # `apply_batch` may raise behind its last result, with the index of a command that does not exist.
        self.made = [(at, each) for at, each in self.made if at != index and not 0 <= index < at]


class BlockRunner(Protocol):
    """What a request needs of `CommandRunner`."""

    group_calls: GroupCalls | None

    @property
    def running(self) -> tuple[int, int] | None:
        """Height and index of the command or hook that is being executed."""
        ...


current_config: ContextVar[EpochConfig | None] = ContextVar("bftkit_config", default=None)
"""What `members` reads."""

current_runner: ContextVar[BlockRunner | None] = ContextVar("bftkit_block_runner", default=None)
"""What executes the present block of a governed group."""


@contextmanager
def in_group(config: EpochConfig | None, runner: BlockRunner | None = None) -> Iterator[None]:
    """Let the code inside read the members, and with the runner of a block also request changes."""
    tokens = current_config.set(config), current_runner.set(runner)
    try:
        yield
    finally:
        current_config.reset(tokens[0])
        current_runner.reset(tokens[1])


def members() -> tuple[Member, ...]:
    """Return the voting members in the order of their names: those that order the next block.

    Commands, hooks, checks, queries and the genesis may call it. Raises Rejected unless the genesis file lets the
    application govern.
    """
    note_block_use()
    return sorted_by_name(_config().members)


def change_members(*, add: Iterable[Member] = (), remove: Iterable[str] = (), lasts: int = LASTS) -> None:
    """Request, in a command or hook, that members join the group and that others, given by name, leave it.

    The request is undone if the command raises. Otherwise it is carried out after earlier requests, and `@on_change`
    gets its outcome. New members become learners first; the whole request takes effect once they have the state. It
    fails if one of these steps takes more than `lasts` heights.

    Raises Rejected unless the genesis file lets the application govern, if the group must not make the change, or if 16
    requests wait; TypeError for arguments of other types; RuntimeError outside a command or hook.
    """
    if isinstance(remove, str):
        raise TypeError(f"remove takes a list of names: write remove=[{remove!r}]")
    _request(RequestedChange(0, lasts, tuple(add), tuple(remove)))


def change_engine(engine: EngineChoice, *, allow_downgrade: bool = False, lasts: int = LASTS) -> None:
    """Request, in a command or hook, that the group continues with another engine, or with other options.

    An engine that tolerates only crashes may follow a Byzantine fault-tolerant one only with `allow_downgrade`. The
    request lapses if more than f members cannot run the engine. All else is as in `change_members`.
    """
    if not isinstance(engine, EngineChoice):
        raise TypeError('change_engine takes an EngineChoice, such as EngineChoice.of(load_engine("raft"))')
    _request(RequestedChange(0, lasts, engine=engine, allow_downgrade=allow_downgrade))


def _config() -> EpochConfig:
    config = current_config.get()
    if config is None:
        raise Rejected(NOT_GOVERNED)
    return config


def _request(request: RequestedChange) -> None:
    config, runner = _config(), current_runner.get()
    if runner is None or runner.group_calls is None or runner.running is None:
        raise RuntimeError("only a command or a hook can request a change of the group")
    if problem := bounds_problem(request):
        raise Rejected(problem)
    try:
        # A Struct takes values of any type. In the state, they would make its snapshots unreadable.
        request = msgspec.msgpack.decode(canonical(request), type=RequestedChange)
    except (msgspec.MsgspecError, OverflowError, UnicodeError) as error:
        raise TypeError(f"a request to change the group is malformed: {error}") from error
    if not 1 <= request.lasts <= LONGEST_LASTS:
        raise Rejected(f"a request lasts for 1 to {LONGEST_LASTS:,} heights, not {request.lasts}")
    height, index = runner.running
    runner.group_calls.add(index, config, replace(request, height=height))


class GovernedBlock:
    """Takes `Governance` through one height: first what the log has decided, then what the application requests."""

    def __init__(self, first: EpochConfig, before: ChangeState, height: int, command: AnyControl | None) -> None:
        """`first` is the configuration of the first epoch, `before` the state after the previous height."""
        self._height = height
        governance, log = before.governance, ChangeStateMachine(before)
        self._config = (governance.config or first) if first.is_governed else None
        self._requests, self._change, self._accused = governance.requests, governance.change, governance.accused
        self._outcomes: list[ChangeOutcome] = []
        evidence = None
        if isinstance(command, ReportEvidence) and command.epoch == before.epoch:
            evidence = self._accuse(before.names or first.names(), command)
        if log.take(height, command) and before.open is not None:
            self._end_epoch(before.open.change)
        elif self._change is not None:
            self._follow(self._change, before, log, command)
        self._begin_step()
        self.view: GroupView = GroupView(self._config, self._requests, tuple(self._outcomes), evidence)

    def _accuse(self, names: tuple[str, ...], command: ReportEvidence) -> Evidence | None:
        name, vote = names[command.evidence.signer], command.evidence.first
        if name in self._accused:
            return None
        self._accused += (name,)
        return Evidence(name, command.public_key, command.epoch, vote.kind, vote.view, vote.position)

    def _end_epoch(self, change: Change) -> None:
        if self._config is not None:
            if change == self._change and change.config == config_with(self._config, self._requests[0]):
                self._finish(None)
            self._config = change.config
        # Signatures are bound to their epoch. A request that is not finished begins its next step in the new one.
        self._change, self._accused = None, ()

    def _follow(self, change: Change, before: ChangeState, log: ChangeStateMachine, command: AnyControl | None) -> None:
        """Give up the present step once it can never begin, so that no signature for it has an effect afterwards."""
        if log.open is not None and log.open.change == change:
            return
        if self._height >= change.expires:
            self._finish("it has lapsed before enough members were ready")
        elif log.state.over and log.is_closed(change.digest()):
            if isinstance(command, ProposeChange) and before.open is not None:
                self._change = None  # a change of the operators came first; the next attempt has another digest
            else:
                self._finish("the operators have cancelled it")

    def _finish(self, problem: str | None) -> None:
        self._outcomes.append(ChangeOutcome(self._requests[0], problem))
        self._requests, self._change = self._requests[1:], None

    def _begin_step(self) -> None:
        while self._config is not None and self._requests and self._change is None:
            try:
                self._change = next_step(self._config, self._requests[0], self._height)
            except Rejected as refusal:  # an earlier request has failed, or operators have changed the group
                self._finish(refusal.reason)

    def finish(self, after: ChangeState, calls: GroupCalls | None) -> ChangeState:
        """Return the state after the height, given the state that the log alone leads to, and the new requests."""
        if calls is not None and calls.made:
            # If none waited, the first of them was checked against the present configuration, and cannot fail here.
            self._requests += calls.requests
            self._begin_step()
        config = self._config if after.epoch else None
        governance = Governance(after.names, config, self._requests, self._change, self._accused)
        return after if governance == after.governance else replace(after, group=governance)
