"""Measure the CPU time that clients cause at a client port, and limit each party's time and input (decision 0136).

The event loop serves every readable socket before it continues, so a party with many connections could otherwise stop
consensus. A *party* is a client of the node's own organization, or another organization as a whole, because that can
issue itself any number of names.
"""

import types
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from functools import partial
from time import perf_counter, thread_time
from typing import Any, Final, ParamSpec, TypeVar

import anyio

from bftkit.host.clock import Clock

P = ParamSpec("P")
T = TypeVar("T")

SHARE: Final = 0.25
"""The fraction of the event loop's time, or of a pool's handshake slots, that another organization may use."""
OWN_SHARE: Final = 0.5
"""The fraction of the event loop's time that one client of the node's own organization may use."""
BURST_MS: Final = 100
"""The longest idle period for which a quota accumulates time."""
INPUT_BYTES: Final = 128 * 1024 * 1024
"""Maximum size of the unprocessed input on all connections of one party."""
CONCURRENT_REQUESTS: Final = 8
"""Maximum number of admin requests of one type that are in progress for one party.

Such requests wait in order for the disk or the application's thread, so this bounds how long they delay other parties.
"""

LONGEST_STEP_S: Final = 0.5
"""The most elapsed time that one step is charged, so that no party pays for a suspension of the process."""

Charge = Callable[[float, float], None]
"""A function that receives the CPU time of a piece of work and the time for which it held the event loop."""
Step = Callable[[], bool]
"""A function that processes some input of a connection, and returns whether it can process more."""

_thread_seconds: ContextVar[list[float] | None] = ContextVar("thread_seconds", default=None)
"""The CPU times that other threads have spent on the request that the current task is serving."""


class TimeQuota:
    """A token bucket for event loop time."""

    def __init__(self, clock: Clock, share: float = SHARE) -> None:
        self._clock, self._share = clock, share
        self._paid_at: float = clock.now_ms() - BURST_MS

    @property
    def delay_s(self) -> float:
        """The time until more work is allowed, or 0."""
        return max(0.0, self._paid_at - self._clock.now_ms()) / 1_000

    def charge(self, seconds: float) -> None:
        """Record work that takes `seconds`."""
        self._paid_at = max(self._paid_at, self._clock.now_ms() - BURST_MS) + 1_000 * seconds / self._share


class InputQuota:
    """The time and memory for the input of one party, whose connections take turns once the time is used up."""

    def __init__(self, clock: Clock, share: float = SHARE) -> None:
        self.time: TimeQuota = TimeQuota(clock, share)
        self.held_bytes: int = 0
        self._waiting: OrderedDict[Step, anyio.Event] = OrderedDict()
        self._is_serving = False
        self._slots = defaultdict[type, anyio.Semaphore](
            partial(anyio.Semaphore, CONCURRENT_REQUESTS, fast_acquire=True)
        )

    def hold(self, amount: int) -> bool:
        """Add `amount` bytes, which may be negative, and return False if they exceed the limit."""
        self.held_bytes += amount
        return amount <= 0 or self.held_bytes <= INPUT_BYTES

    def run_now(self, step: Step) -> None:
        """Repeat `step` for as long as time is left and no other connection waits."""
        has_more = True
        while has_more and not self._waiting and not self.time.delay_s:
            has_more = step()

    async def run_in_turn(self, step: Step) -> None:
        """Repeat `step`, in turn with the steps of other connections, until it returns False."""
        waiting = self._waiting
        waiting[step] = anyio.Event()
        try:
            while step in waiting:
                if self._is_serving:
                    waiting[step] = anyio.Event()
                    await waiting[step].wait()
                else:
                    await self._serve()
        finally:
            waiting.pop(step, None)
            if waiting and not self._is_serving:
                next(iter(waiting.values())).set()

    async def _serve(self) -> None:
        # One task runs the steps of all. A lock would admit only one connection per event loop iteration.
        self._is_serving = True
        try:
            await anyio.sleep(self.time.delay_s)
        finally:
            self._is_serving = False
        while self._waiting and not self.time.delay_s:
            if (step := next(iter(self._waiting)))():
                self._waiting.move_to_end(step)
            else:
                self._waiting.pop(step).set()

    async def perform(self, kind: type, work: Callable[[], Coroutine[Any, Any, None]], charge: Charge) -> None:
        """Serve an admin request once the party has a slot and time for it, and pass its times to `charge`."""
        async with self._slots[kind]:
            if delay_s := self.time.delay_s:
                await anyio.sleep(delay_s)
            token = _thread_seconds.set(in_threads := list[float]())
            try:
                await measured(work(), charge)
            finally:
                _thread_seconds.reset(token)
                charge(sum(in_threads), 0.0)


def blocked_s(cpu_s: float, elapsed_s: float) -> float:
    """Return the time to charge to a quota. With only a part of a core, CPU time alone would never exhaust it."""
    return max(cpu_s, min(elapsed_s, LONGEST_STEP_S))


def charged(function: Callable[P, T]) -> Callable[P, T]:
    """Wrap a function that another thread will run, so that the current request's party pays for its CPU time."""
    if (seconds := _thread_seconds.get()) is None:
        return function

    def run(*arguments: P.args, **options: P.kwargs) -> T:
        began = thread_time()
        try:
            return function(*arguments, **options)
        finally:
            seconds.append(thread_time() - began)

    return run


@types.coroutine
def measured(work: Awaitable[None], charge: Charge) -> Generator[Any, Any, None]:
    """Await `work`, and charge each of its steps, but not the time between them, in which other tasks run."""
    steps = work.__await__()
    resume: Callable[[Any], Any] = steps.send
    value = None
    while True:
        began_cpu, began = thread_time(), perf_counter()
        try:
            awaited = resume(value)
        except StopIteration:
            return
        finally:
            charge(thread_time() - began_cpu, perf_counter() - began)
        try:
            resume, value = steps.send, (yield awaited)
        except BaseException as error:  # a cancellation, which `work` must see
            resume, value = steps.throw, error
