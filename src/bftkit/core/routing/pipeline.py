"""The worker pipeline, which routes items to shards and hands them to workers as jobs.

Each shard has one bounded `PriorityChannel` and one worker, which runs one job at a time::

    submit -> ShardRouter -> PriorityChannel -> dispatch -> worker -> complete

The pipeline starts no process and reads no clock. Its caller runs the jobs, so the same code runs in a node and in the
simulator.
"""

from collections.abc import Sequence

from bftkit.core.routing.channel import PriorityChannel
from bftkit.core.routing.shard_router import ShardRouter


class WorkerPipeline[T]:
    """A pipeline that distributes items across workers, with one bounded channel per worker.

    Items with the same routing key go to the same worker, and keep their order if they have the same priority.

    Args:
        workers: Number of workers, which is also the number of shards.
        capacities: Maximum number of queued items per shard, for each priority.
        job_items: Maximum number of items in one job.

    Attributes:
        depth: Number of items queued in all channels.

    Raises:
        ConfigurationError: `ShardRouter` rejects `workers`, or `PriorityChannel` rejects the sizes.
    """

    def __init__(self, workers: int, capacities: Sequence[int], job_items: int) -> None:
        self._router = ShardRouter(workers)
        self._channels: list[PriorityChannel[T]] = [PriorityChannel(capacities, job_items) for _ in range(workers)]
        self._is_busy = [False] * workers
        self.depth: int = 0

    def submit(self, key: bytes, priority: int, item: T) -> bool:
        """Route an item to the channel of its shard, unless that channel has no room for its priority.

        Args:
            key: The routing key.
            priority: An index into the capacities, of which 0 is the most urgent.
            item: The item to queue.

        Returns:
            Whether the item was queued.
        """
        is_queued = self._channels[self._router.shard_of(key)].send(priority, item)
        self.depth += is_queued
        return is_queued

    def dispatch(self) -> dict[int, list[T]]:
        """Create a job for each idle worker that has queued items.

        Returns:
            The items of each job, by shard. The caller must run each job and then call `complete`.
        """
        jobs = {}
        for shard, channel in enumerate(self._channels) if self.depth else ():
            if not self._is_busy[shard] and (items := channel.receive()):
                jobs[shard], self._is_busy[shard] = items, True
                self.depth -= len(items)
        return jobs

    def complete(self, shard: int) -> None:
        """Record that a job has finished or failed, so that its worker can take the next job.

        Args:
            shard: The job's shard, as returned by `dispatch`.
        """
        self._is_busy[shard] = False
