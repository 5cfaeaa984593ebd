"""A simulated client that async code can call, as it calls a real one."""

import asyncio
from collections.abc import Sequence
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import anyio

from bftkit import NotReady, OutcomeUnknown, TypedCalls
from bftkit.app.execution.blocks import UNIX_EPOCH
from bftkit.app.execution.requests import Refusal, Reply
from bftkit.client.sender import Transmit
from bftkit.client.session import CommandRun
from bftkit.testing.checks.tagged_machine import tagged
from bftkit.testing.sim.authorities import HONEST, make_holder
from bftkit.testing.sim.client import POLICY, SimulatedClient
from bftkit.testing.sim.signing import SimulatedKey
from bftkit.testing.sim.workload import RequestSource, Workload
from bftkit.testing.sim.world import World
from tests.batteries.schedules.histories import History
from tests.batteries.schedules.promises import Promises
from tests.batteries.schedules.subscriber import Subscriber

TIMEOUT_S = 1.0
"""Of each command: short compared with the faults."""


class Caller(SimulatedClient, Subscriber, TypedCalls):
    """One machine, with its wall clock. Commands go through the real session; a query reads any correct member."""

    def __init__(
        self, world: World, histories: Sequence[History], promises: Promises, name: str, *, behind_ms: int
    ) -> None:
        key = SimulatedKey(world.signatures, world.signatures.public_key(name))
        self._random = world.choices.random(name)
        unused = RequestSource(Workload(), self._random)
        holder = make_holder(world.signatures, HONEST[0], name)
        super().__init__(world.context, world.links, world.settings, unused, (key, holder), name, 0)
        Subscriber.__init__(self, histories, promises, self._random)
        self._world, self._promises, self._behind_ms = world, promises, behind_ms
        self.origin: int | None = None
        """The member that gets each command first, in place of the one that the session chooses."""
        self._sent = 0
        self._waiting: dict[bytes, asyncio.Future[Any]] = {}
        self._cut_until_us = 0
        world.links.add(self)

    def now_ms(self) -> int:
        return self._now_ms

    def wall_time(self) -> datetime:
        return UNIX_EPOCH + timedelta(milliseconds=self._promises.true_ms - self._behind_ms)

    def cut_off(self, seconds: float) -> None:
        """Let all calls fail for a while."""
        self._cut_until_us = self._world.events.now_us + int(seconds * 1e6)

    async def submit(self, command: bytes, *, timeout: float = TIMEOUT_S) -> Any:
        session = self._session
        if session is None or not session.is_open or self._world.events.now_us < self._cut_until_us:
            await anyio.sleep(0.05)
            raise NotReady("no connection")
        self._sent += 1
        command = tagged((1 + self._number) << 32 | self._sent, command)
        answer = self._waiting[command] = asyncio.get_running_loop().create_future()
        run, offset = session.submit_one(command)  # it joins earlier commands that could not be sent yet
        self._record_submission(session, run.first, list(run.commands))
        self._promises.submitted(command)
        sends = session.flush(self._now_ms)
        self._post(sends if self.origin is None else [Transmit(send.data, (self.origin,)) for send in sends])
        self._tick_later()
        with anyio.move_on_after(timeout):
            return SimpleNamespace(result=await answer)
        raise OutcomeUnknown((session.id, run.first + offset))

    async def query(self, request: bytes, *, timeout: float = TIMEOUT_S) -> bytes:
        await anyio.sleep(0.002)
        history = self._random.choice(self._histories)
        if not (history.node.alive and history.node.honest) or self._world.events.now_us < self._cut_until_us:
            raise NotReady("no connection")
        answer = history.query(request)
        assert isinstance(answer, bytes), answer
        return answer

    def _think(self) -> None:
        """Send no commands besides those of the callers."""
        self._left, self._thinking = 0, False

    def _answered(self, run: CommandRun, reply: Reply | Refusal) -> None:
        super()._answered(run, reply)
        if self._now_ms - run.sent_at >= POLICY.retry_after_ms:
            self.origin = None  # as a real client, it leaves a member whose commands have to be retransmitted
        answers = [self._waiting.pop(command, None) for command in run.commands]
        for answer, result in zip(answers, reply.results if isinstance(reply, Reply) else (), strict=False):
            if answer is not None and not answer.done():
                answer.set_result(result)
