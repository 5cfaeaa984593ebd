"""A fair queue for client requests.

Authorities are served round robin, and so are the clients of each. If the queue is full, the requests of the busiest
authority's busiest client are evicted first. Unlike `bftkit.core.fair_share.FairQueue`, turns are measured in bytes.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator
from operator import attrgetter

from bftkit.core.fair_share import authority_of
from bftkit.replication.replica.inputs import Submission

TURN_BYTES = 65_536
"""Number of bytes that each authority, and each of its clients, may add to batches per scheduling round.

A larger request waits until its client has accumulated enough credit.
"""

_size = attrgetter("size")


class _AuthorityQueue:
    """The queues of one authority's clients, with their total size and their common credit in bytes."""

    __slots__ = ("clients", "credit", "name", "size")

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.clients: OrderedDict[bytes, _ClientQueue] = OrderedDict()
        self.size = self.credit = 0


class _ClientQueue:
    """One client's queued requests."""

    __slots__ = ("authority", "credit", "requests", "returned", "size")

    def __init__(self, authority: _AuthorityQueue) -> None:
        self.authority = authority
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

    __slots__ = ("_authorities", "_queues", "commands", "count", "size")

    def __init__(self) -> None:
        self._authorities: OrderedDict[bytes, _AuthorityQueue] = OrderedDict()
        self._queues: dict[bytes, _ClientQueue] = {}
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

    def has_client(self, client: bytes) -> bool:
        """Return whether a client has queued requests."""
        return client in self._queues

    def append(self, request: Submission) -> None:
        """Add a request to the end of its client's queue."""
        queue = self._queues.get(request.client)
        if queue is None:
            if (name := authority_of(request.client)) not in self._authorities:
                self._authorities[name] = _AuthorityQueue(name)
            authority = self._authorities[name]
            queue = self._queues[request.client] = authority.clients[request.client] = _ClientQueue(authority)
        queue.requests.append(request)
        size, authority = len(request.data), queue.authority
        queue.size += size
        authority.size += size
        self.size += size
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
        for party in queue, queue.authority:
            party.credit += len(request.data)
        queue.authority.clients.move_to_end(request.client, last=False)
        self._authorities.move_to_end(queue.authority.name, last=False)

    def first(self) -> Submission:
        """Return the next request without removing it.

        The queue must not be empty.
        """
        if len(self._queues) == 1:
            return next(iter(self._queues.values())).requests[0]
        # A party that is alone needs no credit, as no other party waits for a turn. With several, each pass over the
        # queues adds credit, so the loop ends even if every request is longer than one turn.
        while True:
            authority = next(iter(self._authorities.values()))
            client, queue = next(iter(authority.clients.items()))
            size = len(queue.requests[0].data)
            if size > queue.credit and len(authority.clients) > 1:
                authority.clients.move_to_end(client)
                queue.credit += TURN_BYTES
            elif size > authority.credit and len(self._authorities) > 1:
                self._authorities.move_to_end(authority.name)
                authority.credit += TURN_BYTES
            else:
                return queue.requests[0]

    def popleft(self) -> Submission:
        """Remove and return the next request."""
        request = self.first()
        queue = self._queues[request.client]
        queue.requests.popleft()
        queue.returned -= queue.returned > 0
        # A client that was alone may have spent more than its credit. It must not owe the difference once others
        # arrive.
        for party in queue, queue.authority:
            if party.credit:
                party.credit = max(0, party.credit - len(request.data))
        self._removed(request, queue)
        return request

    def is_heaviest(self, client: bytes, size: int) -> bool:
        """Return whether `size` more bytes give both `client` and its authority at least the average backlog."""
        own = self._queue_of(client)
        is_busy_authority = (own.authority.size + size) * max(1, len(self._authorities)) >= self.size
        return is_busy_authority and (own.size + size) * len(own.authority.clients) >= own.authority.size

    def _queue_of(self, client: bytes) -> _ClientQueue:
        """Return a client's queue, or an empty queue that is not stored."""
        name = authority_of(client)
        return self._queues.get(client) or _ClientQueue(self._authorities.get(name) or _AuthorityQueue(name))

    def evict_for(self, client: bytes, size: int, max_bytes: int) -> list[Submission]:
        """Remove the newest requests of a busier party until a request of `client` fits within `max_bytes`.

        That party is the busiest authority, or else the busiest client of the same authority. Return the evicted
        requests. Nothing is evicted from a party that would be left with less than the party that gains.
        """
        excess = self.size + size - max_bytes
        if excess <= 0 or self.is_heaviest(client, size):
            return []
        own, busiest = self._queue_of(client), max(self._authorities.values(), key=_size)
        if busiest.size - excess >= own.authority.size + size:
            queues = sorted(busiest.clients.values(), key=_size, reverse=True)
        else:
            queues = [max(own.authority.clients.values(), key=_size, default=own)]
            if queues[0].size - excess < own.size + size:
                return []
        taken: list[Submission] = []
        for queue in queues:
            while excess > 0 and queue.requests:
                taken.append(self._pop_newest(queue))
                excess -= len(taken[-1].data)
        return taken

    def _pop_newest(self, queue: _ClientQueue) -> Submission:
        request = queue.requests.pop()
        queue.returned = min(queue.returned, len(queue.requests))
        self._removed(request, queue)
        return request

    def _removed(self, request: Submission, queue: _ClientQueue) -> None:
        size, authority = len(request.data), queue.authority
        queue.size -= size
        authority.size -= size
        self.size -= size
        self.commands -= request.count
        self.count -= 1
        # This also deletes the unused credit of the client: deficit round robin gives credit only to clients with
        # waiting requests.
        if not queue.requests:
            del self._queues[request.client], authority.clients[request.client]
            if not authority.clients:
                del self._authorities[authority.name]

    def clear(self) -> None:
        """Remove all requests."""
        self._queues.clear()
        self._authorities.clear()
        self.count = self.size = self.commands = 0
