"""An application that uses time, blocks, timers and hooks, and a replica's executor to run it on."""

from collections.abc import Callable
from datetime import datetime, timedelta
from random import Random
from typing import Any

from msgspec.structs import replace

from bftkit import (
    Rejected,
    Replicated,
    Table,
    block,
    caller,
    command,
    encode_call,
    end_of_block,
    now,
    query,
    sample_command,
    schedule,
    unschedule,
)
from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import CommandFailure, Reply
from bftkit.app.execution.user_code import FailedCall
from bftkit.app.typed.machine import state_machine_of
from bftkit.app.typed.procedures import procedure_of
from bftkit.protocol.wire.auth import verify
from tests.replication.replica.parts import LIMITS, batch_of, envelope, genesis_of, open_session


class Agenda(Replicated):
    rung: Table[int, tuple[str, datetime, bytes]]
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
    """Executes one block after the other, at the times that a test gives. The first one opens a session."""

    def __init__(self, application: Any = None, **options: Any) -> None:
        self.application: Any = application or Agenda()
        self.failed: list[FailedCall] = []
        machine = state_machine_of(self.application)
        self.executor = Executor(
            machine, genesis_of(limits=replace(LIMITS, clock_ms=250)), verify, report=self.failed.append, **options
        )
        self._sequence = 0
        self.block(open_session())

    def block(self, *requests: Any, at: int = 0, origin: int = 1) -> list[Any]:
        body = batch_of(*requests, origin=origin)
        answers = self.executor.execute(replace(body.ref, time_ms=at), body.blob, self.executor.height + 1)
        return [answer.reply for answer in answers]

    def submit(self, data: bytes, at: int = 0) -> Any:
        self._sequence += 1
        (reply,) = self.block(envelope((1, 0), self._sequence, [data], self._sequence - 1), at=at)
        assert isinstance(reply, Reply)
        return reply.results[0]

    def call(self, method: Callable[..., Any], *arguments: Any, at: int = 0) -> Any:
        procedure, data = procedure_of(method), encode_call(method, *arguments)
        result = self.executor.query(data) if procedure.is_query else self.submit(data, at)
        return result if isinstance(result, CommandFailure) else procedure.decode_result(result)
