"""Limit the event loop time and the input buffers that another organization can use at a client port (decision 0120).

The event loop serves every readable socket before it continues, so many connections could otherwise stop consensus.
The node's own organization has no quota.
"""

from collections import OrderedDict
from collections.abc import Callable
from time import thread_time
from typing import Final

import anyio

from bftkit.host.clock import Clock

SHARE: Final = 0.25
"""The fraction of the event loop's time, or of a pool's handshake slots, that one quota allows."""
BURST_MS: Final = 100
"""The longest idle period for which a quota accumulates time."""
INPUT_BYTES: Final = 128 * 1024 * 1024
"""Maximum size of the unprocessed input on all connections of one authority."""

Step = Callable[[], bool]
"""A function that processes some input of a connection, and returns whether it can process more."""


class TimeQuota:
    """A token bucket for event loop time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._paid_at: float = clock.now_ms() - BURST_MS

    @property
    def delay_s(self) -> float:
        """The time until more work is allowed, or 0."""
        return max(0.0, self._paid_at - self._clock.now_ms()) / 1_000

    def charge(self, seconds: float) -> None:
        """Record work that takes `seconds`."""
        self._paid_at = max(self._paid_at, self._clock.now_ms() - BURST_MS) + 1_000 * seconds / SHARE


class InputQuota:
    """The time and memory for the input of one authority, whose connections take turns once the time is used up."""

    def __init__(self, clock: Clock) -> None:
        self.time: TimeQuota = TimeQuota(clock)
        self.held_bytes: int = 0
        self._waiting: OrderedDict[Step, anyio.Event] = OrderedDict()
        self._is_serving = False

    def hold(self, amount: int) -> bool:
        """Add `amount` bytes, which may be negative, and return False if they exceed the limit."""
        self.held_bytes += amount
        return amount <= 0 or self.held_bytes <= INPUT_BYTES

    def run_now(self, step: Step) -> None:
        """Repeat `step` for as long as time is left and no other connection waits."""
        has_more = True
        while has_more and not self._waiting and not self.time.delay_s:
            has_more = self._run(step)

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
            if self._run(step := next(iter(self._waiting))):
                self._waiting.move_to_end(step)
            else:
                self._waiting.pop(step).set()

    def _run(self, step: Step) -> bool:
        # Elapsed time would include the work of other threads and processes.
        began = thread_time()
        has_more = step()
        self.time.charge(thread_time() - began)
        return has_more
