"""A fair queue for client requests.

Clients are served round robin. If the queue is full, the busiest client's requests are evicted first.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator

from bftkit.replication.replica.inputs import Submission

TURN_BYTES = 65_536
"""Number of bytes that each client may add to batches per scheduling round.

A larger request waits until its client has accumulated enough credit.
"""


class _ClientQueue:
    """One client's queued requests."""

    __slots__ = ("credit", "requests", "returned", "size")

    def __init__(self) -> None:
        self.requests: deque[Submission] = deque()
        self.returned = 0
        """Number of requests at the front of the queue that were requeued from a batch."""
        self.size = 0
        """Total size of the client's queued requests, in bytes."""
        self.credit = 0
        """Number of bytes that the client may still add to batches in the current scheduling round."""


class RequestQueue:
    """Requests by client, served by deficit round robin (Shreedhar and Varghese, SIGCOMM 1995).

    The requests of one client keep their order, and a single client is served like a plain queue. A client that sends
    ten times as much as another gets no more than the other once there is not enough room for both.
    """

    __slots__ = ("_queues", "commands", "count", "size")

    def __init__(self) -> None:
        self._queues: OrderedDict[bytes, _ClientQueue] = OrderedDict()
        self.count: int = 0
        """Number of queued requests."""
        self.size: int = 0
        """Total size of the queued requests, in bytes."""
        self.commands: int = 0
        """Total number of commands in the queued requests."""

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[Submission]:
        for queue in self._queues.values():
            yield from queue.requests

    def append(self, request: Submission) -> None:
        """Add a request to the end of its client's queue."""
        queue = self._queues.get(request.client)
        if queue is None:
            queue = self._queues[request.client] = _ClientQueue()
        queue.requests.append(request)
        queue.size += len(request.data)
        self.size += len(request.data)
        self.commands += request.count
        self.count += 1

    def put_back(self, request: Submission) -> None:
        """Requeue a request from a lost batch, ahead of the client's requests that were never batched."""
        self.append(request)
        queue = self._queues[request.client]
        queue.requests.insert(queue.returned, queue.requests.pop())
        queue.returned += 1

    def appendleft(self, request: Submission) -> None:
        """Undo `popleft`, so that `request` is served next."""
        self.append(request)
        queue = self._queues[request.client]
        queue.requests.rotate()
        queue.returned += 1
        queue.credit += len(request.data)
        self._queues.move_to_end(request.client, last=False)

    def first(self) -> Submission:
        """Return the next request without removing it.

        The queue must not be empty.
        """
        while True:
            client, queue = next(iter(self._queues.items()))
            # A single client needs no credit, as no other client waits for a turn. With several, each pass over the
            # queues adds credit, so the loop ends even if every request is longer than one turn.
            if len(self._queues) == 1 or len(queue.requests[0].data) <= queue.credit:
                return queue.requests[0]
            self._queues.move_to_end(client)
            queue.credit += TURN_BYTES

    def popleft(self) -> Submission:
        """Remove and return the next request."""
        request = self.first()
        queue = self._queues[request.client]
        queue.requests.popleft()
        queue.returned -= queue.returned > 0
        # A client that was alone may have spent more than its credit. It must not owe the difference once others
        # arrive.
        queue.credit = max(0, queue.credit - len(request.data))
        self._removed(request, queue)
        return request

    def is_heaviest(self, client: bytes, size: int) -> bool:
        """Return whether `client` would have at least the average backlog after queueing `size` more bytes."""
        queue = self._queues.get(client)
        return ((queue.size if queue is not None else 0) + size) * max(1, len(self._queues)) >= self.size

    def evict_for(self, client: bytes, size: int, max_bytes: int) -> list[Submission]:
        """Remove the newest requests of the busiest client until another client's request fits within `max_bytes`.

        Return the evicted requests. Nothing is evicted if `client` would become the busiest client.
        """
        excess = self.size + size - max_bytes
        if excess <= 0 or self.is_heaviest(client, size):
            return []
        longest = max(self._queues.values(), key=lambda queue: queue.size)
        own = self._queues.get(client)
        if longest.size - excess < (own.size if own is not None else 0) + size:
            return []
        taken: list[Submission] = []
        while excess > 0:
            request = longest.requests.pop()
            longest.returned = min(longest.returned, len(longest.requests))
            excess -= len(request.data)
            taken.append(request)
            self._removed(request, longest)
        return taken

    def remove_client(self, client: bytes) -> list[Submission]:
        """Remove and return all requests queued by `client`."""
        queue = self._queues.pop(client, None) or _ClientQueue()
        self.size -= queue.size
        self.commands -= sum(request.count for request in queue.requests)
        self.count -= len(queue.requests)
        return list(queue.requests)

    def _removed(self, request: Submission, queue: _ClientQueue) -> None:
        queue.size -= len(request.data)
        self.size -= len(request.data)
        self.commands -= request.count
        self.count -= 1
        # This also deletes the unused credit of the client: deficit round robin gives credit only to clients with
        # waiting requests.
        if not queue.requests:
            del self._queues[request.client]

    def clear(self) -> None:
        """Remove all requests."""
        self._queues.clear()
        self.count = self.size = self.commands = 0
