"""An application that uses time, blocks, timers and hooks, and a runner to run it on."""

from collections.abc import Callable
from datetime import datetime, timedelta
from random import Random
from typing import Any

from bftkit import (
    Caller,
    Rejected,
    Replicated,
    Table,
    block,
    caller,
    command,
    end_of_block,
    now,
    query,
    schedule,
    unschedule,
)
from bftkit.apps.replicated import BlockHeader, Limits, encode_call, sample_command
from bftkit.apps.replicated.execution.blocks import after_block
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.execution.user_code import CommandRunner, FailedCall
from bftkit.apps.replicated.model.machine import state_machine_of
from bftkit.apps.replicated.model.procedures import procedure_of
from tests.apps.replicated.model.hosted import run_block


class Agenda(Replicated):
    rung: Table[int, tuple[str, datetime, Caller]]
    blocks: int = 0
    is_broken: bool = False

    @command
    def remind(self, text: str, ms: int, refuse: bool = False) -> int:
        number = schedule(now() + timedelta(milliseconds=ms), Agenda.ring, text)
        if refuse:
            raise Rejected("refused")
        return number

    @command
    def remind_often(self, count: int) -> None:
        for number in range(count):
            schedule(now() + timedelta(seconds=1), Agenda.ring, str(number))

    @command
    def forget(self, number: int) -> bool:
        return unschedule(number)

    @command(internal=True)
    def ring(self, text: str) -> None:
        self.rung[len(self.rung)] = text, now(), caller()
        if text == "refuse":
            raise Rejected("no")
        if text == "memory":
            raise MemoryError

    @command
    def count(self) -> int:
        return len(self.rung)

    @command
    def break_hook(self, is_broken: bool) -> None:
        self.is_broken = is_broken

    @end_of_block
    def count_block(self) -> None:
        self.blocks += 1
        if self.is_broken:
            caller()

    @query
    def texts(self) -> list[str]:
        return [text for text, _, _ in self.rung.values()]

    @query
    def last(self) -> tuple[int, datetime, bytes, str]:
        return block().height, now(), block().parent, block().origin

    @sample_command
    @staticmethod
    def sample(random: Random) -> bytes:
        if random.random() < 0.2:
            return encode_call(Agenda.forget, random.randrange(20))
        return encode_call(Agenda.remind, random.choice(["a", "refuse"]), random.choice([0, 50, 700]))


class Chain:
    """Executes one block after the other, at the times that a test gives. It starts after one empty block."""

    def __init__(self, application: Any = None) -> None:
        self.application: Any = application or Agenda()
        self.failed: list[FailedCall] = []
        self.machine = state_machine_of(self.application)
        self.runner = CommandRunner(self.machine, self.failed.append)
        self.header = BlockHeader()
        self.block()

    def block(self, *commands: bytes, at: int = 0) -> list[Result]:
        self.header = BlockHeader(self.header.height + 1, max(at, self.header.time_ms))
        return run_block(self.runner, *commands, header=self.header)

    def query(self, request: bytes) -> Result:
        with after_block(self.header, Limits()):
            return self.runner.query(request, self.header.height)

    def call(self, method: Callable[..., Any], *arguments: Any, at: int = 0) -> Any:
        procedure, data = procedure_of(method), encode_call(method, *arguments)
        result = self.query(data) if procedure.is_query else self.block(data, at=at)[0]
        return result if isinstance(result, CommandFailure) else procedure.decode_result(result)
