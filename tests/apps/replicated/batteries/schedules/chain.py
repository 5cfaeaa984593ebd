"""A model of a chain and of the nodes that call it, in virtual time.

One instance of the class executes each block. The model has only what a caller can observe of consensus: calls are
delayed, batched and lost, the chain has outages, and the agreed time may be old or slightly early.
"""

from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from random import Random

import anyio

from bftkit import NotReady, OutcomeUnknown
from bftkit.apps.replicated import TypedCalls
from bftkit.apps.replicated.execution.blocks import milliseconds_of
from bftkit.apps.replicated.execution.lanes import Call as Repeated
from bftkit.apps.replicated.execution.results import Result, value_of
from tests.apps.replicated.batteries.schedules.promises import Promises
from tests.apps.replicated.batteries.timed import START, Timed

EPSILON_S = 0.05
"""The maximum distance of a correct clock from the true time, which is that of the event loop."""
TIMEOUT_S = 1.0
"""The default timeout of a call, which is short compared with the faults."""


@dataclass
class _Call:
    command: bytes
    result: Result = b""
    is_final: anyio.Event = field(default_factory=anyio.Event)


class Chain:
    """Makes a block whenever a command waits or a timer is due, and checks the promises after each block."""

    def __init__(self, timed: Timed, promises: Promises, random: Random) -> None:
        self.timed, self.promises, self.random = timed, promises, random
        self.has_faults = True
        self.has_liar = False
        """Whether a Byzantine proposer repeats the last agreed time in all blocks with commands."""
        self.is_up = anyio.Event()
        self.is_up.set()
        self.has_block = anyio.Event()
        self.outages = 0
        self._calls: list[_Call] = []
        self._has_calls = anyio.Event()

    def fails(self, probability: float) -> bool:
        return self.has_faults and self.random.random() < probability

    async def delay(self) -> None:
        """Wait as long as a message takes."""
        await anyio.sleep(self.random.uniform(0, 1.5 * TIMEOUT_S if self.fails(0.02) else 0.01))

    def add(self, command: bytes) -> _Call:
        self._calls.append(call := _Call(command))
        self._has_calls.set()
        return call

    @property
    def due_s(self) -> float:
        """The true time at which the next timer is due."""
        due_ms = self.timed.runner.next_due_ms()
        return float("inf") if due_ms is None else (due_ms - milliseconds_of(START)) / 1_000

    async def run(self) -> None:
        random, timed = self.random, self.timed
        while True:
            error = random.choice((-EPSILON_S, 0, EPSILON_S))
            if not self._calls:
                self._has_calls = anyio.Event()
                with anyio.move_on_after(self.due_s - error - anyio.current_time()):
                    await self._has_calls.wait()
            await self._have_outage()
            count = random.randint(1, 8)
            calls, self._calls = self._calls[:count], self._calls[count:]
            if not (calls and self.has_liar) and not self.fails(0.05):
                timed.seconds = anyio.current_time() + error
            await self._have_outage()  # the block then becomes final with an old time
            await anyio.sleep(random.uniform(0.001, 0.02))
            commands = [call.command for call in calls]
            results = timed.block(*commands)
            self.promises.on_block(commands, results)
            for call, result in zip(calls, results, strict=True):
                call.result = result
                call.is_final.set()
            self.has_block.set()
            self.has_block = anyio.Event()

    async def _have_outage(self) -> None:
        if self.fails(0.005):
            self.is_up, self.outages = anyio.Event(), self.outages + 1
            await anyio.sleep(self.random.uniform(0, 4))
            self.is_up.set()


class Caller(TypedCalls):
    """One node, with its wall clock. Unlike a real node, it may reorder its commands."""

    def __init__(self, chain: Chain, behind_s: float = 0.0) -> None:
        self._chain, self._behind_s = chain, behind_s
        self._cut_until = 0.0

    def clock(self) -> float:
        return START.timestamp() + anyio.current_time() - self._behind_s

    def cut_off(self, seconds: float) -> None:
        """Hold back all messages to and from this node for a while."""
        self._cut_until = anyio.current_time() + seconds

    async def _transmit(self) -> None:
        await self._chain.delay()
        await anyio.sleep_until(self._cut_until)

    async def submit(self, command: bytes, *, timeout: float = TIMEOUT_S) -> bytes:
        chain, is_sent = self._chain, False
        with anyio.move_on_after(timeout):
            await self._transmit()
            is_sent = True
            if chain.fails(0.02):  # the command is lost
                await anyio.sleep_forever()
            call = chain.add(command)
            await call.is_final.wait()
            if chain.fails(0.02):  # the result is lost
                await anyio.sleep_forever()
            await self._transmit()
            return value_of(call.result)
        raise OutcomeUnknown("no result has arrived") if is_sent else NotReady("the command was not sent")

    async def submit_call(self, call: Repeated, *, timeout: float = 10.0) -> bytes:
        raise AssertionError("the batteries send no call again")

    async def query(self, request: bytes, *, timeout: float = TIMEOUT_S, stale: bool = False) -> bytes:
        with anyio.move_on_after(timeout):
            await self._chain.is_up.wait()
            return await self._read(request)
        raise NotReady("the query has no answer")

    async def answers(self, request: bytes, *, stale: bool = False) -> AsyncGenerator[bytes]:
        await self._chain.is_up.wait()
        while True:
            has_block = self._chain.has_block
            yield await self._read(request)
            await has_block.wait()

    async def _read(self, request: bytes) -> bytes:
        answer = self._chain.timed.read(request)
        await self._transmit()
        return answer
