"""A blocking `pop` for programs without an event loop."""

from bftkit.batteries import queue as jobs
from bftkit.blocking.client import BlockingClient
from bftkit.blocking.node import BlockingNode


def pop(client: BlockingClient | BlockingNode, queue: str, *, ttl: float, grace: float = 0.0) -> jobs.Job:
    """Wait for a due job and take it, like `bftkit.batteries.queue.pop`.

    Ctrl-C cancels the wait.

    Args:
        client: A blocking client or node.
        queue: The queue name.
        ttl: The visibility timeout, in seconds; see `Queue.take`.
        grace: Extra seconds to acknowledge the job if the cluster has an outage before the timeout.

    Returns:
        The job. Acknowledge it with `Queue.ack`.

    Raises:
        NotReady: The client is closed.
        Rejected: `ttl` or `grace` is out of range.
    """
    return client._call(lambda: jobs.pop(client._opened, queue, ttl=ttl, grace=grace))
