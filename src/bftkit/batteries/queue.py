"""Job queues with at-least-once delivery.

A job is redelivered until a worker acknowledges it.
"""

import logging
from contextlib import aclosing
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, ClassVar

import anyio
import msgspec

from bftkit import (
    Index,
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

RETRY_S = 0.5
"""Seconds that `pop` waits before retrying after a transient error."""


class Job(msgspec.Struct, frozen=True):
    """A unit of work that has not been acknowledged yet."""

    number: int
    """The job's identifier, unique across all queues.

    Workers can use it to detect duplicate deliveries.
    """
    queue: str
    payload: str
    due: datetime
    """When the job becomes available: the time it was pushed, or the end of its last visibility timeout."""
    deliveries: int = 0


class Queue(Replicated):
    """Named job queues.

    Each queue delivers the job that has been due the longest.
    """

    jobs: Annotated[Table[int, Job], Index("queue", "deliveries"), Index("queue", "due")]
    timers: Table[int, int]
    """The timer for each taken job's visibility timeout, by job number."""
    last_number: int = 0

    __bftkit_placement__: ClassVar[dict[str, str]] = {
        "jobs": "value.queue",
        **dict.fromkeys(("timers", "last_number", "expire_job()"), "rebuilt"),
    }

    @command(shard_by="queue")
    def push(self, queue: str, payload: str) -> int:
        """Add a job to a queue.

        Args:
            queue: The queue name.
            payload: The job's content.

        Returns:
            The job number.
        """
        number = self._new_number()
        self.jobs[number] = Job(number, queue, payload, now())
        return number

    @command(shard_by="queue")
    def take(self, queue: str, ttl: float) -> Job | None:
        """Take the next due job from a queue.

        Args:
            queue: The queue name.
            ttl: The visibility timeout: seconds until the job is redelivered unless it is acknowledged.

        Returns:
            The job, or None if no job is due.

        Raises:
            Rejected: `ttl` is out of range.
        """
        until, job = end_of(ttl), self.peek(queue)
        if job is None or now() < job.due:
            return None
        self._cancel_timer(job)
        self.timers[job.number] = schedule(until, Queue.expire_job, job.number)
        self.jobs[job.number] = taken = Job(job.number, queue, job.payload, until, job.deliveries + 1)
        return taken

    @command(shard_by="number")
    def ack(self, number: int) -> bool:
        """Acknowledge and remove a finished job, even if its visibility timeout has passed.

        Args:
            number: The job number.

        Returns:
            True if the job was removed, or False if it does not exist.
        """
        job = self.jobs.pop(number, None)
        if job is not None:
            self._cancel_timer(job)
        return job is not None

    @command(internal=True, shard_by="number")
    def expire_job(self, number: int) -> None:
        """End a job's visibility timeout.

        In an idle cluster, this timer advances the time that `due_job` sees.

        Args:
            number: The job number.
        """
        del self.timers[number]

    @query(shard_by="queue")
    def due_job(self, queue: str) -> Job | None:
        """Return the job that `take` would deliver now.

        Args:
            queue: The queue name.

        Returns:
            The job, or None if no job is due.
        """
        job = self.peek(queue)
        return job if job is not None and job.due <= now() else None

    @query(shard_by="queue")
    def peek(self, queue: str) -> Job | None:
        """Return the next job in a queue, even if it is not due yet.

        Args:
            queue: The queue name.

        Returns:
            The job, or None if all jobs have been acknowledged.
        """
        earliest = self.jobs.filter(queue=queue).order_by("due").first()
        new = self.jobs.filter(queue=queue, deliveries=0).first()
        if earliest is None or new is None or (earliest.deliveries and earliest.due <= now()):
            return earliest
        # New jobs stay due and in order, even if a restore has reset the agreed time to before their push.
        return msgspec.structs.replace(new, due=min(new.due, now()))

    @query
    def unfinished(self) -> int:
        """Count the unacknowledged jobs.

        Returns:
            The number of jobs in all queues, including jobs that workers have taken.
        """
        return len(self.jobs)

    def __bftkit_move__(self, number: int, job: Job) -> int:
        """Store a job that is imported into another number of groups, under a number that its new group owns."""
        job = msgspec.structs.replace(job, number=self._new_number())
        self.jobs[job.number] = job
        if job.deliveries:
            self.timers[job.number] = schedule(job.due, Queue.expire_job, job.number)
        return job.number

    def _new_number(self) -> int:
        self.last_number = next_number(self.last_number)
        # Use only numbers that this group owns, so that they are unique and `ack` is routed to this group.
        while not shard().owns(self.last_number):
            self.last_number += 1
        return self.last_number

    def _cancel_timer(self, job: Job) -> None:
        if job.number in self.timers:
            unschedule(self.timers.pop(job.number))


async def pop(client: "bftkit.Client | bftkit.Node | bftkit.Cluster", queue: str, *, ttl: float) -> Job:
    """Wait indefinitely for a due job and take it.

    No commands are submitted while waiting.

    If the call is cancelled while taking a job, the job is redelivered after `ttl` seconds.

    Args:
        client: A client, node or cluster.
        queue: The queue name.
        ttl: The visibility timeout, in seconds; see `Queue.take`.

    Returns:
        The job. Acknowledge it with `Queue.ack`.

    Raises:
        NotReady: The client is closed.
        Rejected: `ttl` is out of range.
    """
    while True:
        async with aclosing(client.watch(Queue.due_job, queue)) as jobs:
            while await anext(jobs) is None:
                pass
        try:
            if (job := await client.call(Queue.take, queue, ttl)) is not None:
                return job
        except (NotReady, OutcomeUnknown, Overloaded) as error:  # the next watch raises if the client is closed
            logging.getLogger("bftkit").debug("could not take a job from %r, retrying: %s", queue, error)
            await anyio.sleep(RETRY_S)
