"""Call the user's state machine and convert its exceptions into results.

All nodes execute the same command in the same state, so they all see the same exception. It becomes the command's
result, and execution continues. A node stops only for exceptions that may be specific to its machine, such as memory
exhaustion or disk failure.
"""

import errno
import sys
import warnings
from collections.abc import Callable, Iterable, Sequence
from contextvars import copy_context
from decimal import Context, setcontext
from functools import partial
from traceback import walk_stack, walk_tb
from typing import Any, Protocol

import msgspec

from bftkit.apps.replicated.execution.blocks import BlockHeader, active_limits, current_block
from bftkit.apps.replicated.execution.context import Caller, CommandContext, set_context
from bftkit.apps.replicated.execution.error_classes import codes_of, exception_name
from bftkit.apps.replicated.execution.error_codes import (
    MAX_PARAMETERS,
    MISTAKES,
    ErrorCode,
    is_replicated,
    parameters_of,
    rejection,
    restore_message,
)
from bftkit.apps.replicated.execution.events import BlockEvents, current_events
from bftkit.apps.replicated.execution.hooks import Hook
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.meter import CallStopped, cause_of, start_meter
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.state.rows import StateFailure
from bftkit.core.bounds import clipped
from bftkit.errors import LIBRARY_CODES, ApplicationError, ConfigurationError, Rejected

MAX_REASON_CHARACTERS = 1_000
"""Maximum length of a rejection reason.

Longer reasons are truncated.
"""

HEADROOM = 850
"""Number of stack frames available to the state machine before Python raises RecursionError."""

HIGHEST_LIMIT = 10_000
"""Maximum supported recursion limit.

With a higher limit, padding the stack would take milliseconds per block.
"""


_INVALID_PATH = errno.EINVAL, errno.EISDIR, errno.ENAMETOOLONG, errno.ENOTDIR
_SQLITE_FAULTS = "BUSY", "CANTOPEN", "CORRUPT", "FULL", "IOERR", "NOTADB", "READONLY"


class FailedCall(msgspec.Struct, frozen=True):
    """A command or query that raised an exception, reported for logging."""

    height: int
    """Height of the command, or of the state that a query has read."""
    index: int | None
    """Zero-based index of the command in its block, or None for a query.

    Hooks and scheduled commands count down from -1.
    """
    error: BaseException
    hook: str = ""
    """The name of the hook or scheduled command, if the index is negative."""


ReportFailure = Callable[[FailedCall], None]
"""Callback that receives each failure on the execution thread."""


class UserCode(Protocol):
    """What the runner calls. `bftkit.apps.replicated.model.machine.TypedMachine` implements and documents it."""

    @property
    def name(self) -> str:
        """The application's name."""

    @property
    def has_genesis(self) -> bool:
        """Whether the application has a `@genesis` method."""

    @property
    def timers(self) -> object:
        """The table that `schedule` uses."""

    @property
    def decimal_context(self) -> Context:
        """The decimal context of which each call gets a copy."""

    @property
    def at_end(self) -> Sequence[Hook]:
        """The hooks that follow a block's commands."""

    def begin(self, version: int) -> None:
        """Write the initial rows and schema."""

    def genesis(self, arguments: dict[str, Any]) -> None:
        """Call the `@genesis` methods."""

    def next_due_ms(self) -> int | None:
        """Return when the next block is needed, in Unix milliseconds."""

    def due(self, time_ms: int) -> Iterable[Hook]:
        """Return the timers that are due. Run each before advancing the iterator."""

    def on_evidence(self, validator: bytes) -> Sequence[Hook]:
        """Return the hooks that receive an offender's public key."""

    def apply(self, command: bytes) -> bytes:
        """Execute a command."""

    def check_open(self, command: bytes) -> None:
        """Raise unless a command is open to all keys and passes its checks."""

    def query(self, request: bytes) -> bytes:
        """Answer a query."""

    def upgrade(self, version: int, run: Callable[[Hook], bool]) -> None:
        """Switch to the next version."""


class CommandRunner:
    """Executes commands on a state machine and produces one result per command, even if the command raises."""

    def __init__(self, machine: UserCode, report: ReportFailure = lambda failed: None) -> None:
        """Wrap a state machine.

        `report` is called for exceptions other than `Rejected`, and for all exceptions of hooks.
        """
        self._machine = machine
        self._report = report
        self._index = 0
        """Index of the command or hook that is being executed. Hooks count down from -1."""
        self._hooks_run = 0
        self.skipped: Sequence[str] = ()
        """The names of the hooks and scheduled commands that do not run."""
        self.hook_failures: list[tuple[str, CommandFailure]] = []
        """The name and the failure of each hook and scheduled command that failed in the last block."""
        self.emitted: BlockEvents = BlockEvents(self._running_index)
        """The events emitted in the last executed block."""

    def _running_index(self) -> int:
        return self._index

    def next_due_ms(self) -> int | None:
        """Return the Unix time in milliseconds at which the next timer is due, or None if there is no timer.

        Only database errors propagate.
        """
        try:
            return self._machine.next_due_ms()
        except StateFailure as failure:
            raise failure.error from None

    def run(
        self,
        header: BlockHeader,
        version: int,
        limits: Limits,
        calls: Iterable[tuple[Caller, bytes]],
        results: list[Result],
        offenders: Sequence[bytes] = (),
    ) -> None:
        """Execute a block, including its hooks, and append the command results to `results`, which must be empty.

        Each call is a caller and an encoded command. The runner appends the result of a call before it
        takes the next call, so a generator can inspect the results so far. `offenders` are the public keys of the
        validators against which the block has evidence.

        Raises:
            ApplicationError: The state machine raised an exception that requires this node to stop.
        """
        self._hooks_run, self.hook_failures = 0, []
        if self.emitted.events:
            self.emitted = BlockEvents(self._running_index)
        try:
            # The block's context variables are discarded with this copy.
            copy_context().run(at_fixed_depth, partial(self._run, header, version, limits, calls, offenders), results)
        except StateFailure as failure:
            raise failure.error from None

    def _run(
        self,
        header: BlockHeader,
        version: int,
        limits: Limits,
        calls: Iterable[tuple[Caller, bytes]],
        offenders: Sequence[bytes],
        results: list[Result],
    ) -> None:
        height, machine = header.height, self._machine
        current_block.set((header, machine.timers, limits))
        current_events.set(self.emitted)
        set_context(CommandContext(None, version))
        for hook in machine.due(header.time_ms):
            self._run_hook(hook, height, version, limits)
            if self.emitted.is_full:
                break
        for validator in offenders:
            for hook in machine.on_evidence(validator):
                self._run_hook(hook, height, version, limits)
        decimals = machine.decimal_context
        for caller, command in calls:
            set_context(CommandContext(caller, version, limits))
            self._index = len(results)
            results.append(self._run_command(command, height, decimals, limits))
        for hook in machine.at_end:
            self._run_hook(hook, height, version, limits)

    def _run_command(self, command: bytes, height: int, decimals: Context, limits: Limits) -> Result:
        try:
            result: bytes = isolated(decimals)(metered, limits.max_steps, self._machine.apply, command)
        except BaseException as error:
            return self._failure(error, height, self._index)
        return result

    def upgrade(self, header: BlockHeader, version: int, limits: Limits) -> None:
        """Switch the application to its next version, after the block with this header.

        The migration is numbered like a further hook of that block.

        Raises:
            ConfigurationError: The next version does not extend the active schema.
            ApplicationError: The migration raised an exception that requires this node to stop.
        """

        def migrate(hook: Hook) -> bool:
            current_block.set((header, self._machine.timers, limits))
            self.hook_failures = []
            self._run_hook(hook, header.height, version, limits)
            return not self.hook_failures

        try:
            self._machine.upgrade(version, lambda hook: copy_context().run(lambda: at_fixed_depth(migrate, hook)))
        except StateFailure as failure:
            raise failure.error from None

    def _run_hook(self, hook: Hook, height: int, version: int, limits: Limits) -> None:
        self._hooks_run += 1
        self._index, self.emitted.hook = -self._hooks_run, hook.name
        set_context(CommandContext(hook.caller, version, limits))
        try:
            if hook.name in self.skipped:
                raise rejection(ErrorCode.SKIPPED, hook.name)
            isolated(self._machine.decimal_context)(metered, limits.max_steps, hook.call)
        except BaseException as error:
            self.hook_failures.append((hook.name, self._failure(error, height, self._index)))

    def _failure(self, error: BaseException, height: int, index: int) -> CommandFailure:
        """Convert an exception into a result.

        Re-raise database errors, and raise ApplicationError for other fatal errors.
        """
        if isinstance(error, StateFailure):
            raise error.error
        if is_local(error):
            raise ApplicationError(f"the state machine raised {shown(error)} at command {height}/{index}") from error
        self.emitted.undo(index)
        # No caller receives a hook's rejection, so log it.
        if index < 0 or not isinstance(error, Rejected) or error.code in MISTAKES:
            self._log(FailedCall(height, index, error, self.emitted.hook if index < 0 else ""))
        return failure_of(error)

    def _log(self, failed: FailedCall) -> None:
        """Report a failure with the full messages of the library's exceptions."""
        token = is_replicated.set(False)
        try:
            restore_message(failed.error)
            self._report(failed)
        finally:
            is_replicated.reset(token)

    def check_open(self, header: BlockHeader, context: CommandContext, command: bytes) -> CommandFailure | None:
        """Return why a key that signs for itself may not call a command, or None if it may.

        Call this method between commands, with the header of the running or the latest block.

        Raises:
            ApplicationError: A check raised an exception that may be specific to this machine.
        """

        def check(command: bytes) -> bytes:
            current_block.set((header, None, context.limits))
            set_context(context)
            try:
                self._machine.check_open(command)
            except BaseException as error:
                if not isinstance(error, StateFailure) and is_local(error):
                    raise StateFailure(ApplicationError(f"a check raised {shown(error)}")) from error
                raise
            return b""

        result = at_fixed_depth(
            partial(self._read, partial(metered, context.limits.max_steps, check), header.height), command
        )
        return result if isinstance(result, CommandFailure) else None

    def query(self, request: bytes, height: int) -> Result:
        """Run a query against the current state, which is at `height`.

        Only database errors propagate.
        """
        query = partial(metered, active_limits().max_steps, self._machine.query, is_replicated=False)
        return at_fixed_depth(partial(self._read, query, height), request)

    def _read(self, function: Callable[[bytes], bytes], height: int, request: bytes) -> Result:
        # A read changes no state, so even an exception that concerns this machine alone need not stop the node.
        try:
            answer: bytes = isolated(self._machine.decimal_context)(function, request)
        except StateFailure as failure:
            raise failure.error from None
        except BaseException as error:
            if not isinstance(error, Rejected) or error.code in MISTAKES:
                self._log(FailedCall(height, None, error))
            return failure_of(error)
        return answer


def metered[T](max_steps: int | None, function: Callable[..., T], *arguments: Any, is_replicated: bool = True) -> T:
    """Call the application within `isolated`, and raise Rejected if the guard of its code has stopped it."""
    start_meter(max_steps, is_replicated=is_replicated)
    try:
        return function(*arguments)
    except BaseException as error:
        if (cause := cause_of(error)) is error or isinstance(error, StateFailure) or is_local(error):
            raise
    raise cause


def run_check(check: Callable[..., object], /, *arguments: Any, **options: Any) -> None:
    """Call a check, and fail if it returns a verdict instead of raising, which would otherwise be ignored."""
    events = current_events.set(None)
    try:
        verdict = check(*arguments, **options)
    finally:
        current_events.reset(events)
    if verdict is not None:
        raise TypeError("a check must return None: it refuses a call by raising `Rejected`")


def is_local(error: BaseException) -> bool:
    """Return whether an exception, or one that led to it, may be specific to this machine, so that the node must stop.

    Such an exception concerns memory, a system call, an import, the interpreter, SQLite's storage or a warning filter.
    Another node may succeed, so recording the exception would split the state. A `RecursionError` and an unknown time
    zone remain results: otherwise any caller could stop a chain whose commands parse JSON or look up a zone.
    """
    errors, seen = [error], {id(error)}
    for each in errors:  # iterative, because recursion could overflow at different depths on different nodes
        if _is_unknown_zone(each):
            continue
        if _concerns_machine(each):
            return True
        earlier = [each.__cause__]
        # The program around the node may be handling an exception of its own, further up the stack.
        if (handled := each.__context__) is not None and (trace := handled.__traceback__) is not None:
            is_outside = any(frame is trace.tb_frame for frame, _ in walk_stack(sys._getframe()))
            earlier += [] if is_outside else [handled]
        inner = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for other in (*inner, *earlier):
            # An exit that the application has handled is control flow, as in `argparse`.
            if other is not None and not isinstance(other, SystemExit | GeneratorExit) and id(other) not in seen:
                seen.add(id(other))
                errors.append(other)
    return False


def _concerns_machine(error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):  # `except*` may group `CallStopped`; `is_local` judges the other members
        return any(isinstance(each, GeneratorExit) for each in error.exceptions)
    if isinstance(error, OSError):
        # `datetime.fromtimestamp` reports a large argument as EOVERFLOW, on every machine.
        return isinstance(error.errno, int) and error.errno in errno.errorcode and error.errno != errno.EOVERFLOW
    if isinstance(error, Warning):
        return any(action == "error" and isinstance(error, kind) for action, _, kind, *_ in warnings.filters)
    if type(error).__module__ == "sqlite3":
        return getattr(error, "sqlite_errorname", "").removeprefix("SQLITE_").startswith(_SQLITE_FAULTS)
    if isinstance(error, MemoryError | ImportError | SystemError):
        return True
    return not isinstance(error, Exception | CallStopped | SystemExit)


def _is_unknown_zone(error: BaseException) -> bool:
    """Return whether `ZoneInfo` raised an exception because its argument does not name a time zone.

    The name becomes a path and a module name, so the exception's type depends on how the zones are installed.
    """
    if not any(frame.f_globals.get("__package__") == "zoneinfo" for frame, _ in walk_tb(error.__traceback__)):
        return False
    if _concerns_machine(error) and getattr(error, "errno", None) not in _INVALID_PATH:
        return False
    try:
        sys.modules["zoneinfo"].ZoneInfo.no_cache("UTC")
    except KeyError, OSError:  # this machine has no zones at all, so the name may be valid
        return False
    return True


def failure_of(error: BaseException) -> CommandFailure:
    """Convert an exception into a result that is identical on every node."""
    if _is_unknown_zone(error):
        error = sys.modules["zoneinfo"].ZoneInfoNotFoundError()
    # Omit the message, which may contain a memory address or depend on set order.
    if type(error) is Rejected and str(error.code).startswith(LIBRARY_CODES):
        return CommandFailure("", "", parameters_of(error.code), parameters_of(*error.parameters[:MAX_PARAMETERS]))
    if isinstance(error, Rejected):
        try:
            reason = error.reason
        except Exception:  # a subclass may lack it, or compute it
            reason = None
        text = clipped(reason, MAX_REASON_CHARACTERS) if isinstance(reason, str) else ""
        return CommandFailure("", text, codes_of(error))
    return CommandFailure(clipped(exception_name(error), MAX_REASON_CHARACTERS))


def isolated(decimals: Context) -> Callable[..., Any]:
    """Return the `run` method of a private copy of the context variables, which has a copy of `decimals`."""
    variables = copy_context()
    variables.run(setcontext, decimals.copy())
    return variables.run


def call_in[A, T](context: CommandContext, decimals: Context, function: Callable[[A], T], argument: A) -> T:
    """Call a function outside a block, in `context`, and like a command but with any number of steps."""
    run = isolated(decimals)
    run(set_context, context)
    result: T = run(at_fixed_depth, partial(metered, None, function), argument)
    return result


def shown(error: BaseException) -> str:
    """Return the `repr` of an exception, or its type name if `repr` raises."""
    try:
        return repr(error)
    except Exception:
        return type(error).__name__


def require_standard_limits() -> None:
    """Raise ConfigurationError if a setting of this interpreter could make a command's result differ."""
    if sys.getrecursionlimit() > HIGHEST_LIMIT:
        raise ConfigurationError(
            f"recursion limit too high: sys.getrecursionlimit() is {sys.getrecursionlimit():,}; it must be at most "
            f"{HIGHEST_LIMIT:,}, so that commands have the same stack space on all nodes"
        )
    if sys.get_int_max_str_digits() != sys.int_info.default_max_str_digits:
        raise ConfigurationError(
            f"sys.get_int_max_str_digits() is {sys.get_int_max_str_digits():,}; it must have its default value, so "
            "that `int` and `str` fail for the same numbers on all nodes"
        )


def padding_frames() -> int:
    """Return the number of stack frames to add so that exactly `HEADROOM` frames remain.

    The result is negative if the stack is already too deep.
    """
    try:
        # The only exact way to learn the depth: Python counts some calls of C code too.
        sys.setrecursionlimit(1)
    except RecursionError as error:
        depth = int(str(error).partition("depth ")[2].partition(":")[0])
        return sys.getrecursionlimit() - HEADROOM - depth
    raise RuntimeError("cannot measure the stack depth: Python accepted a recursion limit of 1")


def at_fixed_depth[A, T](function: Callable[[A], T], argument: A) -> T:
    """Call a function at a fixed stack depth, so that it has the same number of frames on every node.

    Nodes call the state machine from different stack depths, so a recursive command could otherwise fail on only
    some of them. Python does not count frames reproducibly, so a command must still stay well below the limit:
    recursion in C code has no frames to count, and is limited by the size of each machine's stack. The caller must
    ensure that `padding_frames()` is not negative.

    Raises:
        ApplicationError: The program's recursion limit is too high.
    """
    calls = padding_frames()
    if calls > HIGHEST_LIMIT:
        raise ApplicationError(
            f"sys.getrecursionlimit() must be at most {HIGHEST_LIMIT:,} to run a node, got {sys.getrecursionlimit():,}"
        )
    token = is_replicated.set(True)
    try:
        try:
            return _descend(calls, function, argument)
        finally:
            is_replicated.reset(token)
    except Rejected as error:
        restore_message(error)
        raise


def _descend[A, T](calls: int, function: Callable[[A], T], argument: A) -> T:
    return function(argument) if calls <= 0 else _descend(calls - 1, function, argument)
