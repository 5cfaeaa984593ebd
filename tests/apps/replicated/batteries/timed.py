"""A typed class in blocks whose time a test chooses."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

from bftkit import Replicated
from bftkit.apps.replicated import Limits, encode_call
from bftkit.apps.replicated.execution.blocks import BlockHeader, after_block, milliseconds_of
from bftkit.apps.replicated.execution.results import Result, value_of
from bftkit.apps.replicated.execution.user_code import CommandRunner, FailedCall
from bftkit.apps.replicated.model.machine import TypedMachine
from bftkit.apps.replicated.model.procedures import procedure_of
from tests.apps.replicated.model.hosted import run_block

START = datetime(2030, 1, 1, tzinfo=UTC)


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


class Timed:
    def __init__(self, owner: type[Replicated]) -> None:
        # A class of its own: interfaces are cached, and a mutant replaces methods.
        self.application: Any = type(owner.__name__, (owner,), {})()
        self.machine = TypedMachine(self.application)
        self.runner = CommandRunner(self.machine, report=self._fail)
        self.seconds = 0.0
        """The time of the next block, from `START`."""
        self.last = BlockHeader(time_ms=milliseconds_of(START))
        """The header of the last block."""

    def _fail(self, call: FailedCall) -> None:
        raise AssertionError(f"a call has raised {call.error!r}")

    def block(self, *commands: bytes) -> list[Result]:
        time_ms = max(self.last.time_ms, milliseconds_of(at(self.seconds)))
        self.last = BlockHeader(self.last.height + 1, time_ms)
        return run_block(self.runner, *commands, header=self.last)

    def read(self, request: bytes) -> bytes:
        with after_block(self.last, Limits()):
            return self.machine.query(request)

    def call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        """Return the result of a query, or of a command in a block of its own."""
        procedure, data = procedure_of(method), encode_call(method, *arguments)
        result = self.read(data) if procedure.is_query else self.block(data)[0]
        return procedure.decode_result(value_of(result))

    def reset_time(self, seconds: float) -> None:
        """Set the agreed time back, as an import with an edited header can."""
        self.seconds, self.last = seconds, BlockHeader(self.last.height, milliseconds_of(at(seconds)))

    def idle_until(self, seconds: float) -> None:
        """Make the blocks that an idle cluster makes for its timers."""
        self.seconds = seconds
        while (due_ms := self.runner.next_due_ms()) is not None and due_ms <= milliseconds_of(at(seconds)):
            self.block()

    def run_until(self, seconds: float) -> None:
        """Like `idle_until`, but run each timer on time, as a cluster without an outage does."""
        while (due_ms := self.runner.next_due_ms()) is not None and due_ms <= milliseconds_of(at(seconds)):
            self.seconds = (due_ms - milliseconds_of(START)) / 1_000
            self.block()
        self.seconds = seconds
