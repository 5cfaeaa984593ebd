"""Queues of jobs, each of which is delivered again and again until a worker acknowledges it."""

import logging
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

import anyio
import msgspec

from bftkit import (
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Replicated,
    Table,
    command,
    next_number,
    now,
    query,
    schedule,
    shard,
    unschedule,
)
from bftkit.batteries.ttl import end_of

if TYPE_CHECKING:
    import bftkit

AGAIN_S = 0.5
"""Pause of `pop` after a command that the cluster has not answered."""


class Job(msgspec.Struct, frozen=True):
    """A piece of work that is not acknowledged yet."""

    number: int
    """Unique among all queues. A worker may get a job that another one has done, and can tell so by this."""
    queue: str
    payload: str
    due: datetime
    """From when on it is delivered: when it was pushed, or when the time of its last worker ends."""
    deliveries: int = 0


class Queue(Replicated):
    """Queues by name. Each delivers the job that has been due the longest."""

    jobs: Table[int, Job]
    order: Table[tuple[str, int, int], int]
    """The number of each job, by queue, time and number. The time is 0 until the first delivery."""
    timers: Table[int, int]
    """The scheduled command at the end of each worker's time, by the number of its job."""
    last_number: int = 0

    @command(shard_by="queue")
    def push(self, queue: str, payload: str) -> int:
        """Add a job to a queue; return its number."""
        self.last_number = next_number(self.last_number)
        # Only numbers of this group: `ack` finds the job by its number, and no other group gives the same one.
        while not shard().owns(self.last_number):
            self.last_number += 1
        return self._store(Job(self.last_number, queue, payload, now())).number

    @command(shard_by="queue")
    def take(self, queue: str, ttl: float) -> Job | None:
        """Return the next job, or None if none is due. Without an `ack`, it is due again after `ttl` seconds."""
        until, job = end_of(ttl), self.peek(queue)
        if job is None or now() < job.due:
            return None
        self._unlist(job)
        self.timers[job.number] = schedule(until, Queue.expire_job, job.number)
        return self._store(Job(job.number, queue, job.payload, until, job.deliveries + 1))

    @command(shard_by="number")
    def ack(self, number: int) -> bool:
        """Remove a job that is done, also after its worker's time has ended; return False if it is gone already."""
        job = self.jobs.pop(number, None)
        if job is not None:
            self._unlist(job)
        return job is not None

    @command(internal=True, shard_by="number")
    def expire_job(self, number: int) -> None:
        """End the time of a job's worker. In an idle cluster, this is what moves the time that `due_job` sees."""
        del self.timers[number]

    @query(shard_by="queue")
    def due_job(self, queue: str) -> Job | None:
        """Return the job that `take` would deliver now."""
        job = self.peek(queue)
        return job if job is not None and job.due <= now() else None

    @query(shard_by="queue")
    def peek(self, queue: str) -> Job | None:
        """Return the job that a queue delivers next, which may not be due yet; None if all are acknowledged."""
        new = [self.jobs[number] for number in self.order.values(prefix=(queue, 0), limit=1)]
        taken = [self.jobs[number] for number in self.order.values(prefix=(queue,), start=(queue, 1, 0), limit=1)]
        # A new job is always due, even if a restore has reset the agreed time to before its push.
        new = [msgspec.structs.replace(job, due=min(job.due, now())) for job in new]
        return min(new + taken, key=lambda job: (job.due, job.number), default=None)

    @query
    def unfinished(self) -> int:
        """Return the number of jobs in all queues, with those that workers have taken."""
        return len(self.jobs)

    def _unlist(self, job: Job) -> None:
        del self.order[_place_of(job)]
        if job.number in self.timers:
            unschedule(self.timers.pop(job.number))

    def _store(self, job: Job) -> Job:
        self.jobs[job.number] = job
        self.order[_place_of(job)] = job.number
        return job


async def pop(client: "bftkit.Client | bftkit.Node | bftkit.Cluster", queue: str, *, ttl: float) -> Job:
    """Wait without a limit until a job is due, and take it as `Queue.take` does. Waiting causes no command.

    If this is cancelled just when it takes a job, that one is due again after `ttl` seconds.
    """
    while True:
        async with aclosing(client.watch(Queue.due_job, queue)) as jobs:
            while await anext(jobs) is None:
                pass
        try:
            if (job := await client.call(Queue.take, queue, ttl)) is not None:
                return job
        except (NotReady, OutcomeUnknown, Overloaded) as error:  # the next watch raises if the client is closed
            logging.getLogger("bftkit").debug("no job of %r is taken yet: %s", queue, error)
            await anyio.sleep(AGAIN_S)


def _place_of(job: Job) -> tuple[str, int, int]:
    if not job.deliveries:
        return job.queue, 0, job.number
    return job.queue, (job.due - datetime.min.replace(tzinfo=UTC)) // timedelta(microseconds=1), job.number
