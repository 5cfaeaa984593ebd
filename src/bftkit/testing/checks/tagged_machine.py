"""Tags that make commands unique within a run, and a state machine wrapper that strips them.

Checkers must distinguish commands of any user's state machine, so each simulated command starts with a unique tag,
which is removed before the machine receives it.
"""

from collections.abc import Callable, Iterable
from functools import partial
from hashlib import sha256

from bftkit.app.execution.executor import state_root_of
from bftkit.app.execution.requests import CommandFailure
from bftkit.app.execution.state_machine import CHECK_METHODS, LargeStateMachine, StateMachine
from bftkit.app.execution.user_code import CommandRunner
from bftkit.errors import ApplicationError

TAG_BYTES = 8
"""Length in bytes of the prefix that makes each command and query unique."""


def tagged(number: int, command: bytes) -> bytes:
    """Return a command or query prefixed with its tag."""
    return number.to_bytes(TAG_BYTES, "big") + command


def _without_tag(check: Callable[[bytes], object], command: bytes) -> object:
    return check(command[TAG_BYTES:])


class TaggedMachine:
    """Wraps a state machine, and strips the tag from each command before executing it."""

    def __init__(self, machine: StateMachine, *, must_answer: bool = False) -> None:
        self.__wrapped__: StateMachine = machine
        self.machine: StateMachine = machine
        """The wrapped state machine."""
        self._must_answer = must_answer
        self.snapshot: Callable[[], bytes] = machine.snapshot
        self.restore: Callable[[bytes], None] = machine.restore
        if isinstance(machine, LargeStateMachine):
            self.snapshot_parts: Callable[[], Iterable[bytes]] = machine.snapshot_parts
            self.restore_parts: Callable[[Iterable[bytes]], None] = machine.restore_parts
        hooks = "__bftkit_hooks__", "genesis", "next_due", "on_time", "end_of_block", "on_change", "on_evidence"
        for optional in ("state_root", "application_version", "__bftkit_rows__", "__bftkit_schema__", *hooks):
            if hasattr(machine, optional):
                setattr(self, optional, getattr(machine, optional))
        for name in CHECK_METHODS:
            if hasattr(machine, name):
                setattr(self, name, partial(_without_tag, getattr(machine, name)))
        if hasattr(machine, "apply_batch"):
            self.apply_batch: Callable[[Iterable[bytes]], Iterable[bytes]] = lambda commands: machine.apply_batch(
                [command[TAG_BYTES:] for command in commands]
            )

    def apply(self, command: bytes) -> bytes:
        """Execute a command without its tag."""
        return self.machine.apply(command[TAG_BYTES:])

    def query(self, request: bytes) -> bytes:
        """Return the wrapped state machine's answer, prefixed with a digest of the query and the state.

        The digest makes answers unique, so that a stale read is always noticed.
        """
        answer = answer_to(request, state_root_of(self.machine, 0))
        return answer + own_answer(self.machine, request[TAG_BYTES:], must_answer=self._must_answer)


def own_answer(machine: StateMachine, question: bytes, *, must_answer: bool) -> bytes:
    """Return the wrapped state machine's answer to a query.

    Unless `must_answer` is set, a machine without a `query` method gives an empty answer, and a failed query gives the
    name of its exception.

    Raises:
        ApplicationError: The query fails and `must_answer` is set.
    """
    if not must_answer and not hasattr(machine, "query"):
        return b""
    answer = CommandRunner(machine).query(question, 0)
    if not isinstance(answer, CommandFailure):
        return answer
    if must_answer:
        raise ApplicationError(f"the query {question!r} failed: {answer}")
    return b"it raised " + answer.exception.encode()


def answer_to(request: bytes, root: bytes) -> bytes:
    """Return the digest that must prefix the answer to `request` when the state root is `root`."""
    return sha256(root + request).digest()
