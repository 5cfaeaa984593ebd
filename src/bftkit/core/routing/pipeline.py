"""The worker pipeline, which routes items to shards and hands them to workers as jobs.

Each shard has one bounded `PriorityChannel` and one worker, which runs one job at a time::

    submit -> ShardRouter -> PriorityChannel -> dispatch -> worker -> complete

The pipeline starts no process and reads no clock. Its caller runs the jobs and passes in the time, so the same code
runs in a node and in the simulator.
"""

from collections.abc import Iterable, Sequence
from typing import Generic, TypeVar

from bftkit.core.routing.channel import PriorityChannel
from bftkit.core.routing.shard_router import ShardRouter

T = TypeVar("T")


class Ticket:
    """Tracks the items of one call to `WorkerPipeline.submit`."""

    __slots__ = ("pending",)

    def __init__(self) -> None:
        self.pending: int = 0
        """Number of items that are queued or running.

        Items that were skipped or have timed out do not count.
        """


class _Shard(Generic[T]):
    def __init__(self, capacities: Sequence[int], job_items: int) -> None:
        self.channel: PriorityChannel[tuple[Ticket, T]] = PriorityChannel(capacities, job_items)
        self.running: list[Ticket] = []
        self.deadline: int | None = None
        """Deadline of the running job, or None while the worker is idle."""
        self.timed_out = False

    def release(self) -> None:
        """Stop waiting for the running items."""
        for ticket in self.running:
            ticket.pending -= 1
        self.running = []


class WorkerPipeline(Generic[T]):
    """A pipeline that distributes items across workers, with one bounded channel per worker.

    Items with the same routing key go to the same worker. Delivery is best effort: the pipeline skips an item if its
    channel is full or its worker has timed out. Use it for work that the caller can also do itself.

    Args:
        workers: Number of workers, which is also the number of shards.
        capacities: Maximum number of queued items per shard, for each priority.
        job_items: Maximum number of items in one job.
        timeout_ms: How long to wait for a job, in milliseconds.

    Raises:
        ConfigurationError: `ShardRouter` rejects `workers`, or `PriorityChannel` rejects the sizes.
    """

    def __init__(self, workers: int, capacities: Sequence[int], job_items: int, timeout_ms: int) -> None:
        self._router = ShardRouter(workers)
        self._shards: list[_Shard[T]] = [_Shard(capacities, job_items) for _ in range(workers)]
        self._timeout_ms = timeout_ms
        self.routed: list[int] = [0] * workers
        """Total number of items that each shard has accepted."""

    @property
    def depth(self) -> int:
        """Number of items queued in all channels."""
        return sum(len(shard.channel) for shard in self._shards)

    def submit(self, items: Iterable[tuple[bytes, int, T]]) -> Ticket:
        """Route items to the channels of their shards.

        Args:
            items: Tuples of routing key, priority and item.

        Returns:
            A ticket whose `pending` count drops to zero when there is nothing left to wait for.
        """
        ticket = Ticket()
        for key, priority, item in items:
            number = self._router.shard_of(key)
            shard = self._shards[number]
            if not shard.timed_out and shard.channel.send(priority, (ticket, item)):
                ticket.pending += 1
                self.routed[number] += 1
        return ticket

    def dispatch(self, now: int) -> dict[int, list[T]]:
        """Create a job for each idle worker that has queued items.

        Args:
            now: The monotonic time in milliseconds.

        Returns:
            The items of each job, by shard. The caller must run each job and then call `complete`.
        """
        jobs = {}
        for number, shard in enumerate(self._shards):
            if shard.deadline is None and (taken := shard.channel.receive()):
                shard.running, shard.deadline = [ticket for ticket, _ in taken], now + self._timeout_ms
                jobs[number] = [item for _, item in taken]
        return jobs

    def complete(self, shard: int) -> None:
        """Record that a job has finished or failed, so that its worker can take the next job.

        Args:
            shard: The job's shard, as returned by `dispatch`.
        """
        finished = self._shards[shard]
        finished.release()
        finished.deadline, finished.timed_out = None, False

    def expire(self, now: int) -> int | None:
        """Stop waiting for overdue jobs, and drop the items queued for their workers.

        A worker that has timed out receives no items until its job completes.

        Args:
            now: The monotonic time in milliseconds.

        Returns:
            When to call this method again, in milliseconds, or None if no other job can time out.
        """
        deadlines = []
        for shard in self._shards:
            if shard.deadline is None:
                continue
            if now < shard.deadline:
                deadlines.append(shard.deadline)
                continue
            shard.timed_out = True
            while taken := shard.channel.receive():
                shard.running += (ticket for ticket, _ in taken)
            shard.release()
        return min(deadlines, default=None)
