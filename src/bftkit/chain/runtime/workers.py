"""A validator's worker processes. A worker is sent all its jobs at once, so it need not wait for the event loop.

A worker only saves time. Whatever it has not finished, because it is starting, dead, stuck or unable to import the
function, goes back to the caller, who applies the same function. So a worker loses no item and changes no result.

The pool is our own because `concurrent.futures` and `anyio.to_process` run the user's main module again in each worker,
which may start a second validator with the same key. Threads would not do either: they need the interpreter's lock
after each signature, which a busy event loop seldom gives up, and one that hangs cannot be stopped.
"""

import pickle
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

import anyio
from anyio.abc import ByteSendStream, Process
from anyio.lowlevel import checkpoint
from anyio.streams.buffered import BufferedByteReceiveStream

from bftkit.chain.runtime.worker_process import LENGTH_BYTES, framed, run_slice

# Without -P, a file in the working directory could replace the worker's program.
COMMAND: Final = (sys.executable, "-P", "-m", "bftkit.chain.runtime.worker_process")

RESTART_S: Final = 1.0
"""Delay before restarting a worker that has exited."""

WATCH_S: Final = 0.25
"""Interval at which a worker is checked. Checks are counted, so a pause of the host makes no worker look stuck."""

OVERDUE_AFTER: Final = 4
"""Number of checks without an answer after which a worker's jobs go back to their callers."""

KILLED_AFTER: Final = 120
"""Number of checks without an answer after which a worker is replaced. It may need that long to import a module."""

MAX_WORKERS: Final = 4
"""Maximum number of workers that one event loop can keep busy."""

_SENT_ITEMS: Final = 256
_WORTHWHILE_S: Final = 0.001  # less work than this is not worth a round trip


def workers_for(cores: int) -> int:
    """Return the number of workers to run on the given number of cores.

    Two cores are reserved for the node, and workers use at most half of the remaining cores.
    """
    return min(MAX_WORKERS, max(0, cores - 2) // 2)


@dataclass
class _Job:
    function: Callable[[Any], Any]
    items: Sequence[Any]
    done: Callable[[list[Any]], None]
    results: list[Any] = field(default_factory=list)


@dataclass
class _Worker:
    unsent: deque[_Job] = field(default_factory=deque)
    """The jobs whose next items must be sent. A long job comes back here after each answer, so the jobs take turns."""
    sent: deque[_Job | None] = field(default_factory=deque)
    """The job of each answer to come, or None if the caller has it back."""
    is_wanted: anyio.Event = field(default_factory=anyio.Event)
    silent_checks: int = 0
    """The number of checks for which the next answer has been awaited."""

    def add(self, job: _Job) -> None:
        """Queue a job for sending."""
        self.unsent.append(job)
        self.is_wanted.set()


class Workers:
    """A pool of processes that apply functions to items, while `run` is active. Each starts with its first job.

    Args:
        count: The number of processes.
        report: Logs a sentence about a fault. It must limit the rate of its log lines.
    """

    def __init__(self, count: int, report: Callable[[str], None] = lambda text: None) -> None:
        self.count: int = count
        self.ready: set[int] = set()
        """The numbers of the workers that take jobs."""
        self.exits: int = 0
        """Number of unexpected worker exits."""
        self._report = report
        self._workers = [_Worker() for _ in range(count)]
        self._has_started = False

    def submit[T, R](
        self, shard: int, function: Callable[[T], R], items: Sequence[T], done: Callable[[list[R]], None]
    ) -> None:
        """Give a job to worker `shard % count`. `done` gets the results of the first items: normally all, or none."""
        number = shard % self.count
        if number in self.ready and items:
            self._workers[number].add(_Job(function, items, done))
        else:
            self._workers[number].is_wanted.set()
            done([])

    async def map[T, R](self, function: Callable[[T], R], items: Sequence[T]) -> list[R]:
        """Return a function's results for all items, in order. What no worker computes is computed here, in slices."""
        results: list[R] = run_slice(function, items, _WORTHWHILE_S) if self.count else []
        shares = max(1, self.count)
        bounds = [len(results) + (len(items) - len(results)) * share // shares for share in range(shares + 1)]
        parts: list[list[R]] = [[] for _ in range(shares)]
        is_done = len(results) == len(items)
        finished = [] if is_done else [anyio.Event() for _ in range(self.count)]

        def done(share: int, computed: list[R]) -> None:
            parts[share] = computed
            finished[share].set()

        for share in range(len(finished)):
            self.submit(share, function, items[bounds[share] : bounds[share + 1]], partial(done, share))
        for event in finished:
            await event.wait()
        for part, end in zip(parts, bounds[1:], strict=True):
            results += part
            while len(results) < end:
                results += run_slice(function, items[len(results) : min(end, len(results) + _SENT_ITEMS)])
                if len(results) < len(items):
                    await checkpoint()
        return results

    async def run(self) -> None:
        """Keep the workers alive until cancelled."""
        async with anyio.create_task_group() as tasks:
            for number in range(self.count):
                tasks.start_soon(self._supervise, number)

    async def _supervise(self, number: int) -> None:
        """Restart a worker whenever it exits, unless no worker has ever started."""
        worker = self._workers[number]
        await worker.is_wanted.wait()
        while True:
            worker.sent = deque([None])
            worker.silent_checks = 0
            with suppress(OSError):
                # Use a separate session, so that Ctrl-C in a terminal reaches only the node.
                async with (
                    await anyio.open_process(
                        COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=None, start_new_session=True
                    ) as process,
                    anyio.create_task_group() as tasks,
                ):
                    tasks.start_soon(self._watch, number, process)
                    with suppress(OSError, anyio.IncompleteRead, anyio.BrokenResourceError):
                        if process.stdin is not None and process.stdout is not None:
                            tasks.start_soon(self._send, worker, process.stdin)
                            await self._receive(number, BufferedByteReceiveStream(process.stdout))
                    tasks.cancel_scope.cancel()
            if not self._has_started:
                self._report("the workers cannot start, so this process does their work")
                return
            self.exits += 1
            self._report(f"worker {number} has exited, and is started again")
            await anyio.sleep(RESTART_S)

    async def _watch(self, number: int, process: Process) -> None:
        worker = self._workers[number]
        try:
            while worker.silent_checks < KILLED_AFTER:
                await anyio.sleep(WATCH_S)
                if worker.sent:
                    worker.silent_checks += 1
                if worker.silent_checks == OVERDUE_AFTER and number in self.ready:
                    self._report(f"worker {number} does not answer, so this process does its work")
                    self._give_back(number)
        finally:
            with suppress(ProcessLookupError):
                process.kill()

    def _give_back(self, number: int) -> None:
        self.ready.discard(number)
        worker = self._workers[number]
        jobs = [*filter(None, worker.sent), *worker.unsent]
        worker.sent = deque([None] * len(worker.sent))
        worker.unsent.clear()
        for job in jobs:
            job.done(job.results)

    async def _send(self, worker: _Worker, requests: ByteSendStream) -> None:
        """Write to a worker until cancelled. If the pipe breaks, the worker's exit ends `_receive`."""
        with suppress(OSError, anyio.BrokenResourceError):
            await requests.send(framed(([str(Path(each).absolute()) for each in sys.path], sys.getrecursionlimit())))
            while True:
                if not worker.unsent:
                    worker.is_wanted = anyio.Event()
                    await worker.is_wanted.wait()
                elif data := b"".join([self._request(worker) for _ in range(len(worker.unsent))]):
                    await requests.send(data)

    def _request(self, worker: _Worker) -> bytes:
        """Return the request for the next items of the first unsent job, or give that job back."""
        job = worker.unsent.popleft()
        start = len(job.results)
        request: bytes | str = _attempt(framed, (job.function, job.items[start : start + _SENT_ITEMS]))
        if isinstance(request, str):
            self._on_answer(worker, job, request)
            return b""
        worker.sent.append(job)
        return request

    async def _receive(self, number: int, answers: BufferedByteReceiveStream) -> None:
        """Read a worker's answers until it exits. The first one says that it has started."""
        worker = self._workers[number]
        try:
            while True:
                answer = await answers.receive_exactly(int.from_bytes(await answers.receive_exactly(LENGTH_BYTES)))
                self._has_started = True
                worker.silent_checks = 0
                if job := worker.sent.popleft():
                    self._on_answer(worker, job, _attempt(pickle.loads, answer))
                if not worker.sent:
                    self.ready.add(number)
        finally:
            self._give_back(number)

    def _on_answer(self, worker: _Worker, job: _Job, answer: list[Any] | str) -> None:
        if isinstance(answer, str):
            advice = "a function must be defined at the top level of a module other than __main__"
            self._report(f"this process runs a job that has failed in a worker with {answer} ({advice})")
        else:
            job.results += answer
        if isinstance(answer, str) or len(job.results) == len(job.items):
            job.done(job.results)
        else:
            worker.add(job)


def _attempt(function: Callable[[Any], Any], value: Any) -> Any:
    """Pickle or unpickle a user's value, or return why that is impossible."""
    try:
        return function(value)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
