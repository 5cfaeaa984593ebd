"""The waiting `pop` for programs without an event loop."""

from bftkit.batteries import queue as jobs
from bftkit.blocking.client import BlockingClient
from bftkit.blocking.node import BlockingNode


def pop(client: BlockingClient | BlockingNode, queue: str, *, ttl: float) -> jobs.Job:
    """Wait until a job of a `Queue` is due, and take it for `ttl` seconds, as `bftkit.batteries.queue.pop` does.

    Ctrl-C gives up. Raises NotReady once the client is closed, and Rejected if `ttl` is out of range.
    """
    return client._call(lambda: jobs.pop(client._opened, queue, ttl=ttl))
