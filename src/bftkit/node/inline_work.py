"""Run blocking work in a thread, or inline on the event loop when it is known to be short.

A round trip to a thread wakes two threads, which then contend for the GIL. On virtual machines, that costs more CPU
time than a small write to a fast disk or a thousand fast commands.

Inline work blocks the event loop, however, so a job runs inline only if recent jobs were short. An embedded node never
runs jobs inline: a stalled disk or state machine must not block the embedding program.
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
"""Maximum expected duration of an inline job.

Heartbeat intervals and timeouts are far longer.
"""

QUICK_IO_S = 0.002
"""Expected duration below which I/O runs inline even under load.

A thread would free the event loop for little more than the handover takes, and its result would wait for the GIL.
"""

DECAY = 0.95
"""Decay factor for the moving average of job durations.

After a one-second stall, jobs run inline again once about 30 short jobs have finished.
"""


class BlockingWorker:
    """Runs blocking jobs of one kind, one at a time.

    The worker must be used only from the event loop.

    The *size* of a job is any number proportional to its duration, such as the number of commands to execute.
    """

    __slots__ = (
        "_cpu_timer",
        "_ended_s",
        "_limiter",
        "_may_block",
        "_pauses",
        "_progress",
        "_recent_cpu_s",
        "_recent_s",
        "_recent_size",
        "_timer",
    )

    def __init__(
        self,
        *,
        may_block: bool = False,
        pauses: bool = False,
        progress: Callable[[], int] = int,
        timer: Callable[[], float] = time.perf_counter,
        cpu_timer: Callable[[], float] = time.thread_time,
    ) -> None:
        """Initialize the worker.

        Args:
            may_block: Whether short jobs may run inline. The first job always runs in a thread.
            pauses: Whether a job runs inline only after an idle period as long as the job itself, unless it takes less
                than `QUICK_IO_S`. Under load, the event loop has other work to do while a slow device is busy.
            progress: Returns the actual total size of all jobs so far. By default, each job has size 1.
            timer: Returns the current time in seconds.
            cpu_timer: Returns the CPU time of the current thread in seconds.
        """
        self._may_block = may_block
        self._pauses = pauses
        self._progress = progress
        self._timer = timer
        self._cpu_timer = cpu_timer
        self._limiter = anyio.CapacityLimiter(1)
        self._recent_s = self._recent_cpu_s = self._recent_size = 0.0
        """Exponentially decayed sums of the durations, CPU times and sizes of recent jobs."""
        self._ended_s = 0.0

    async def do(self, function: Callable[..., T], *arguments: Any, size: int = 1, may_inline: bool = True) -> T:
        """Call a blocking function once earlier jobs have finished, and return its result.

        `size` is an upper bound on the job's size. If `may_inline` is false, the job always runs in a thread.
        """
        if may_inline and self.runs_inline(size):
            await anyio.lowlevel.checkpoint()
            # Another task may have started a job in a thread during the checkpoint, and jobs must not overlap.
            if not self._limiter.borrowed_tokens:
                return self.do_inline(function, *arguments)
        return await self.do_in_thread(self.do_inline, function, *arguments)

    async def do_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in a thread once earlier jobs have finished.

        Use this for work of unknown duration.
        """
        return await anyio.to_thread.run_sync(function, *arguments, limiter=self._limiter)

    @property
    def is_in_thread(self) -> bool:
        """Whether a job is running in a thread, or is about to."""
        return bool(self._limiter.borrowed_tokens)

    def size_within(self, seconds: float) -> int | None:
        """Estimate the size of a job that would take `seconds` of CPU time.

        Elapsed time would include waiting for the GIL or a core, and so would shrink jobs when the CPU is scarce.
        This method may also be called from the running job.

        Returns:
            The estimated size, or None if no job has been measured yet.
        """
        return int(seconds * self._recent_size / self._recent_cpu_s) if self._recent_cpu_s > 0 else None

    def runs_inline(self, size: int = 1) -> bool:
        """Return whether a job of this size may run inline now."""
        if not self._may_block or not self._recent_size or self._limiter.borrowed_tokens:
            return False
        expected_s = size * self._recent_s / self._recent_size
        if self._pauses and expected_s >= QUICK_IO_S:
            return expected_s < min(SHORT_S, self._timer() - self._ended_s)
        return expected_s < SHORT_S

    def do_inline(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the current thread and record its duration."""
        began_s, began_cpu_s, before = self._timer(), self._cpu_timer(), self._progress()
        try:
            return function(*arguments)
        finally:
            self._ended_s = self._timer()
            self._recent_s = self._recent_s * DECAY + self._ended_s - began_s
            self._recent_cpu_s = self._recent_cpu_s * DECAY + self._cpu_timer() - began_cpu_s
            self._recent_size = self._recent_size * DECAY + max(1, self._progress() - before)


class JobQueue:
    """Runs blocking jobs sequentially in a thread, so that a slow disk does not delay votes."""

    def __init__(self, worker: BlockingWorker) -> None:
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()
        self._wake = anyio.Event()
        self._worker = worker

    def put(self, work: Callable[[], T], then: Callable[[T], None]) -> None:
        """Queue a blocking function to run in the worker thread.

        When `work` returns, `then` is called on the event loop with the result.
        """
        self._jobs.append((work, then))
        self._wake.set()

    async def run(self) -> None:
        """Run queued jobs in order until cancelled.

        Exceptions from jobs propagate.
        """
        while True:
            while self._jobs:
                work, then = self._jobs.popleft()
                then(await self._worker.do_in_thread(self._worker.do_inline, work))
            self._wake = anyio.Event()
            await self._wake.wait()
