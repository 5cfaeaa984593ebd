"""Start and supervise the processes that run the jobs of a member's `SignaturePipeline`."""

import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from time import perf_counter_ns
from typing import Final

import anyio
import msgspec
from anyio.abc import ByteSendStream
from anyio.streams.buffered import BufferedByteReceiveStream

from bftkit.core.ids import DECODE_ERRORS
from bftkit.core.statement import SignedBytes
from bftkit.node.signature_process import LENGTH_BYTES, WorkerJob, with_length
from bftkit.replication.member.effects import Verified, Verify
from bftkit.replication.replica.settings import ReplicaSettings

# Without -P, a file in the working directory could replace the code that verifies signatures.
COMMAND: Final = (sys.executable, "-P", "-m", "bftkit.node.signature_process")

RESTART_S: Final = 1.0
"""Delay before restarting a worker that has exited."""

MAX_WORKERS: Final = 4
"""Maximum number of workers that one event loop can keep busy."""

_decode_answer = msgspec.msgpack.Decoder(list[SignedBytes]).decode


def workers_for(cores: int) -> int:
    """Return the number of signature workers to run on the given number of cores.

    Two cores are reserved for the node, and workers use at most half of the remaining cores.
    """
    return min(MAX_WORKERS, max(0, cores - 2) // 2)


class SignatureWorkers:
    """A pool of signature verification processes, one per pipeline shard.

    Each process is started on first use. Until a process is ready, its jobs complete without verifying any signatures.
    """

    def __init__(self, count: int, settings: ReplicaSettings, done: Callable[[Verified], None]) -> None:
        self.count = count
        self.settings = settings
        """The replica's settings in the current epoch."""
        self.ready: set[int] = set()
        """The shards whose worker is ready for jobs."""
        self.exits: int = 0
        """Number of unexpected worker exits."""
        self.verified: int = 0
        """Number of signatures that the workers found valid."""
        self.jobs: int = 0
        """Number of jobs that the workers have completed."""
        self.worked_ns: int = 0
        """Total round-trip time of all completed jobs."""
        self._done = done
        self._wanted = [anyio.Event() for _ in range(count)]
        self._jobs: dict[int, tuple[Verify, ReplicaSettings]] = {}
        self._has_started = False

    def verify(self, job: Verify) -> None:
        """Dispatch a job to the worker for its shard."""
        self._wanted[job.shard].set()
        if job.shard in self.ready:
            self._jobs[job.shard] = job, self.settings
        else:
            self._done(Verified(job.shard, []))

    async def run(self) -> None:
        """Keep the workers alive until cancelled."""
        async with anyio.create_task_group() as tasks:
            for shard in range(self.count):
                tasks.start_soon(self._supervise, shard)

    async def _supervise(self, shard: int) -> None:
        """Restart a worker whenever it exits.

        If no worker has ever started successfully, no restart is attempted.
        """
        await self._wanted[shard].wait()
        while True:
            with suppress(OSError, anyio.IncompleteRead, anyio.BrokenResourceError, *DECODE_ERRORS):
                # Use a separate session, so that Ctrl-C in a terminal reaches only the node.
                async with await anyio.open_process(
                    COMMAND, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=None, start_new_session=True
                ) as process:
                    if process.stdin is not None and process.stdout is not None:
                        await self._use(shard, process.stdin, BufferedByteReceiveStream(process.stdout))
            if not self._has_started:
                return
            self.exits += 1
            await anyio.sleep(RESTART_S)

    async def _use(self, shard: int, requests: ByteSendStream, answers: BufferedByteReceiveStream) -> None:
        await _answer(answers)
        self._has_started, known = True, None
        self.ready.add(shard)
        try:
            while True:
                self._wanted[shard] = anyio.Event()
                if shard not in self._jobs:
                    await self._wanted[shard].wait()
                (job, settings), began_ns = self._jobs[shard], perf_counter_ns()
                epoch, known = None if settings is known else (settings.name, settings.genesis), settings
                await requests.send(with_length(WorkerJob(job, epoch)))
                valid = await _answer(answers)
                self.worked_ns += perf_counter_ns() - began_ns
                self.verified, self.jobs = self.verified + len(valid), self.jobs + 1
                del self._jobs[shard]
                self._done(Verified(shard, valid))
        finally:
            self.ready.remove(shard)
            if self._jobs.pop(shard, None) is not None:
                self._done(Verified(shard, []))


async def _answer(stream: BufferedByteReceiveStream) -> list[SignedBytes]:
    return _decode_answer(await stream.receive_exactly(int.from_bytes(await stream.receive_exactly(LENGTH_BYTES))))
