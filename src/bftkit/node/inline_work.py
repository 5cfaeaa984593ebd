"""Do blocking work in a thread, or in the process of a node in place (on the event loop) while it is short.

A round trip to a thread wakes two threads, and while both run Python they take the interpreter lock from each other. On
virtual machines that costs more processor time than a small write to a fast disk, or than a thousand quick commands.
But work in place blocks the event loop. So a piece is done in place only if the latest ones suggest that it is short.
An embedded node does none in place: a stall of its disk or its state machine must not stop the program around it.
"""

import time
from collections import deque
from collections.abc import Callable
from typing import Any, TypeVar

import anyio
import anyio.lowlevel
import anyio.to_thread

T = TypeVar("T")

SHORT_S = 0.01
"""Longest expected duration of work in place; heartbeat intervals and timeouts are far longer."""

FORGET = 0.95
"""Factor by which each piece makes the earlier ones count less: after a stall of one second, work returns to the event
loop after some 30 short pieces."""


class BlockingWorker:
    """Does work of one kind, one piece at a time; call it only from the event loop.

    The *size* of a piece is a number to which its duration is proportional, such as the commands to execute.
    """

    __slots__ = ("_ended_s", "_limiter", "_may_block", "_pauses", "_progress", "_recent_s", "_recent_size", "_timer")

    def __init__(
        self,
        *,
        may_block: bool = False,
        pauses: bool = False,
        progress: Callable[[], int] = int,
        timer: Callable[[], float] = time.perf_counter,
    ) -> None:
        """`may_block` allows work in place, except for the first piece; `timer` returns seconds.

        With `pauses`, a piece runs in place only after a pause as long as itself. That suits work which waits for a
        device: under load the event loop has other things to do meanwhile. `progress` returns the size of all pieces
        so far, as it has turned out; without it, each has the size 1.
        """
        self._may_block = may_block
        self._pauses = pauses
        self._progress = progress
        self._timer = timer
        self._limiter = anyio.CapacityLimiter(1)
        self._recent_s = self._recent_size = 0.0
        """Duration and size of the latest pieces together."""
        self._ended_s = 0.0

    async def do(self, function: Callable[..., T], *arguments: Any, size: int = 1, is_little: bool = True) -> T:
        """Call a blocking function after the earlier ones, and return its result.

        `size` is the most that it may have. Without `is_little` it runs in a thread in any case.
        """
        if is_little and self.runs_inline(size):
            await anyio.lowlevel.checkpoint()
            # Another task may have started a piece in a thread during the checkpoint, and pieces must not overlap.
            if not self._limiter.borrowed_tokens:
                return self.do_in_place(function, *arguments)
        return await self.do_in_thread(self.do_in_place, function, *arguments)

    async def do_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in a thread after the earlier ones; for work of unknown duration."""
        return await anyio.to_thread.run_sync(function, *arguments, limiter=self._limiter)

    def size_within(self, seconds: float) -> int | None:
        """Return the size of a piece that takes so long, judged by the latest ones; None before any has taken time.

        The running piece may call this too.
        """
        return int(seconds * self._recent_size / self._recent_s) if self._recent_s > 0 else None

    def runs_inline(self, size: int = 1) -> bool:
        """Return whether a piece may run in place now."""
        if not self._may_block or not self._recent_size or self._limiter.borrowed_tokens:
            return False
        expected_s = size * self._recent_s / self._recent_size
        return expected_s < SHORT_S and (not self._pauses or self._timer() - self._ended_s > expected_s)

    def do_in_place(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the caller's thread, and measure it."""
        began_s, before = self._timer(), self._progress()
        try:
            return function(*arguments)
        finally:
            self._ended_s = self._timer()
            self._recent_s = self._recent_s * FORGET + self._ended_s - began_s
            self._recent_size = self._recent_size * FORGET + max(1, self._progress() - before)


class JobQueue:
    """Does blocking jobs one after the other in a thread, so that a slow disk does not delay votes."""

    def __init__(self, worker: BlockingWorker) -> None:
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._wake = anyio.Event()
        self._worker = worker

    def put(self, work: Callable[[], T], then: Callable[[T], None]) -> None:
        """Queue a blocking function; `then` is called with its result on the event loop."""
        self._jobs.append((work, then))
        self._wake.set()

    async def run(self) -> None:
        """Do the queued jobs in order until cancelled; raises their errors."""
        while True:
            while self._jobs:
                work, then = self._jobs.popleft()
                then(await self._worker.do_in_thread(self._worker.do_in_place, work))
            self._wake = anyio.Event()
            await self._wake.wait()
