"""Worker processes that verify signatures ahead, for machines with free cores.

Workers only fill the verifier's cache with valid signatures. The event loop still verifies every signature itself, and
finds most of them in the cache. So a worker that is slow, stuck or dead costs time, but never a message.
"""

import math
import os
import subprocess
import sys
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from time import perf_counter_ns
from typing import Final

import anyio
import anyio.lowlevel
from anyio.abc import ByteReceiveStream, ByteSendStream

from bftkit.core.statement import SignedBytes
from bftkit.wire.auth import SignatureVerifier
from bftkit.wire.verify_process import READY, encode_claims

COMMAND: Final = (sys.executable, "-m", "bftkit.wire.verify_process")

MIN_BATCH: Final = 8
"""Fewest signatures that are sent to a worker: the exchange costs the node as much as a few verifications."""
STRETCH_NS: Final = 5_000_000
"""Length of the period in which incoming signatures are counted, to predict whether many come together."""
CHUNK: Final = 256
"""Most signatures in one request to a worker: 16 ms of work."""
WAITING: Final = 2
"""Most requests that wait for each worker."""
PATIENCE_S: Final = 0.1
"""Longest time that a caller waits for workers. After a timeout, workers get no requests until one has answered."""
RESTART_S: Final = 1.0
"""Pause before an ended worker is replaced."""
MOST: Final = 4
"""Most workers that one event loop can keep busy."""


def workers_for(cores: int) -> int:
    """Return the number of workers for this many cores: two are for the node, half of the rest stay free."""
    return min(MOST, max(0, cores - 2) // 2)


class _Request:
    """Signatures to verify: those of all callers in one turn of the event loop, or a chunk of them for one worker."""

    __slots__ = ("claims", "done")

    def __init__(self, claims: Sequence[SignedBytes]) -> None:
        self.claims = list(claims)
        self.done = anyio.Event()


class SignatureWorkers:
    """The worker processes of one node, started when there are enough signatures for the first time."""

    def __init__(self, verifier: SignatureVerifier, count: int) -> None:
        self.count = count
        """Most workers; with 0, `preverify` returns at once."""
        self.ready: int = 0
        """Running workers."""
        self.endings: int = 0
        """Workers that have ended by themselves."""
        self.verified: int = 0
        """Signatures that workers have checked."""
        self.chunks: int = 0
        """Requests that workers have answered."""
        self.worked_ns: int = 0
        """Total time from request to answer."""
        self._verifier = verifier
        self._wanted = anyio.Event()
        self._turn: _Request | None = None
        """Signatures that callers have added in this turn of the event loop."""
        self._is_late = False
        self._stretch_began_ns = self._in_stretch = 0
        self._come_fast = False
        self._chunks: deque[_Request] = deque()
        self._waiting = anyio.Semaphore(0)
        self._has_come_up = False

    @property
    def depth(self) -> int:
        """Return the number of requests that wait for a worker."""
        return len(self._chunks)

    async def run(self) -> None:
        """Keep the workers alive until cancelled."""
        async with anyio.create_task_group() as tasks:
            for _ in range(self.count):
                tasks.start_soon(self._keep_one)

    def expects_many(self, signatures: int) -> bool:
        """Count incoming signatures; return whether there are enough lately to make `preverify` worthwhile."""
        if not self.count:
            return False
        now_ns = perf_counter_ns()
        lasted_ns = now_ns - self._stretch_began_ns
        if lasted_ns > STRETCH_NS:
            # After a long pause, the signatures before it say nothing about those that come now.
            self._come_fast = self._in_stretch >= MIN_BATCH and lasted_ns < 2 * STRETCH_NS
            self._stretch_began_ns, self._in_stretch = now_ns, 0
        self._in_stretch += signatures
        return self._come_fast or signatures >= MIN_BATCH

    async def preverify(self, claims: Sequence[SignedBytes]) -> None:
        """Let workers verify signatures, and wait for them; returns early if there are few or the workers are slow.

        The signatures of all callers in one turn of the event loop are sent together.
        """
        if not self.count or not claims:
            return
        turn = self._turn
        # Another caller is already gathering the signatures of this turn, and will send them.
        if turn is not None:
            turn.claims += claims
            await turn.done.wait()
            return
        turn = self._turn = _Request(claims)
        try:
            # Let the other callers of this turn add their signatures.
            await anyio.lowlevel.checkpoint()
            self._turn = None
            await self._wait_for(self.ask(turn.claims))
        finally:
            # Release the callers that have joined, even if this task is cancelled.
            if self._turn is turn:
                self._turn = None
            turn.done.set()

    def ask(self, claims: Sequence[SignedBytes]) -> list[anyio.Event]:
        """Send signatures to the workers if there are enough; return an event for each request, set with its answer."""
        if len(claims) < MIN_BATCH:
            return []
        # The first large request starts the workers. Until they are ready, the event loop verifies all signatures
        # itself.
        self._wanted.set()
        if not self.ready or self._is_late:
            return []
        unknown = self._verifier.unknown(claims)
        if len(unknown) < MIN_BATCH:
            return []
        # Spread the signatures over all workers, but in no pieces so small that sending them costs more than it saves.
        size = min(CHUNK, max(MIN_BATCH, math.ceil(len(unknown) / self.ready)))
        asked = []
        for start in range(0, len(unknown), size):
            if len(self._chunks) >= WAITING * self.count:
                break  # the event loop verifies the rest itself
            chunk = _Request(unknown[start : start + size])
            self._chunks.append(chunk)
            self._waiting.release()
            asked.append(chunk.done)
        return asked

    async def _wait_for(self, answers: Sequence[anyio.Event]) -> None:
        with anyio.move_on_after(PATIENCE_S) as patience:
            for answer in answers:
                await answer.wait()
        if patience.cancelled_caught and not all(answer.is_set() for answer in answers):
            # If all have answered, it was the event loop that was late. The next answer resets the flag.
            self._is_late = True

    async def _keep_one(self) -> None:
        """Restart one worker whenever it ends. If no worker has ever started, this program cannot start any: stop."""
        await self._wanted.wait()
        while True:
            with suppress(OSError):
                await self._work_with_one()
            if not self._has_come_up:
                return
            await anyio.sleep(RESTART_S)

    async def _work_with_one(self) -> None:
        """Start a worker, and serve requests with it until it ends."""
        # In a session of its own: Ctrl-C in a terminal must reach it only through the node.
        async with await anyio.open_process(
            COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=None, start_new_session=True
        ) as process:
            requests, answers = process.stdin, process.stdout
            if requests is None or answers is None:
                return
            with suppress(anyio.EndOfStream):
                if await _receive(answers, len(READY)) == READY:
                    self._has_come_up = True
                    await self._use(requests, answers)

    async def _use(self, requests: ByteSendStream, answers: ByteReceiveStream) -> None:
        self.ready += 1
        try:
            while True:
                await self._waiting.acquire()
                chunk = self._chunks.popleft()
                began_ns = perf_counter_ns()
                try:
                    await requests.send(encode_claims(chunk.claims))
                    verdicts = await _receive(answers, len(chunk.claims))
                    for claim, is_valid in zip(chunk.claims, verdicts, strict=True):
                        if is_valid:
                            self._verifier.add(*claim)
                    self.verified += len(chunk.claims)
                    self.chunks += 1
                finally:
                    self.worked_ns += perf_counter_ns() - began_ns
                    self._is_late = False
                    chunk.done.set()
        except (anyio.BrokenResourceError, anyio.EndOfStream):
            self.endings += 1
        finally:
            self.ready -= 1


async def _receive(stream: ByteReceiveStream, size: int) -> bytes:
    """Return exactly `size` bytes."""
    parts = []
    while size:
        parts.append(await stream.receive(size))
        size -= len(parts[-1])
    return b"".join(parts)


def allowed_cores() -> int:
    """Return the number of cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def cores() -> int:
    """Return the number of cores that this process can keep busy: its CPU affinity, or less under a CPU quota."""
    there, limit = allowed_cores(), cpu_limit()
    return there if limit is None else max(1, min(there, math.ceil(limit)))


def cpu_limit(groups: Path = Path("/sys/fs/cgroup"), own: Path = Path("/proc/self/cgroup")) -> float | None:
    """Return the CPU quota of this process in cores, from its control groups (version 2); None without a limit.

    A container may see 64 cores and have the quota of one.
    """
    limits: list[float] = []
    if not own.is_file():
        return None  # no Linux
    for line in own.read_text(encoding="utf-8").splitlines():
        if line.startswith("0::/"):
            inner = groups / line.removeprefix("0::/")
            for group in (inner, *inner.parents):
                file = group / "cpu.max"
                if group.is_relative_to(groups) and file.is_file():
                    quota, period = file.read_text(encoding="ascii").split()
                    limits += [int(quota) / int(period)] if quota != "max" else []
    # The quotas of all enclosing groups apply, so the lowest one counts.
    return min(limits, default=None)
