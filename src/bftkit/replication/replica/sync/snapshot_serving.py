"""Serve snapshot chunks to peers at a limited rate, which leaves bandwidth and CPU time for votes.

Requests are served in turn. Only the last few requests of each peer are kept, so a peer that requests more, or the same
chunk again and again, gains nothing.
"""

from collections import deque
from collections.abc import Iterator

from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.messages import FetchSnapshot
from bftkit.replication.replica.sync.snapshot_download import MAX_REQUESTS_PER_PEER

BURST_MS = 50
"""Burst size of the chunk rate limit, in milliseconds' worth of traffic."""


class ChunkRequests:
    """Queue of chunk requests, with a rate limit in bytes per second."""

    __slots__ = ("_recent_bytes", "_updated_at", "_waiting")

    def __init__(self) -> None:
        self._waiting: deque[tuple[ReplicaIndex, FetchSnapshot]] = deque()
        self._recent_bytes = 0
        """Fill level of the leaky bucket, in bytes."""
        self._updated_at = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, sender: ReplicaIndex, message: FetchSnapshot) -> None:
        """Queue a request, unless it is queued already; drop the peer's oldest one if it has too many."""
        if (sender, message) in self._waiting:
            return
        earlier = [waiting for waiting in self._waiting if waiting[0] == sender]
        # A correct peer never exceeds this limit, so it must have given up on its oldest request.
        if len(earlier) >= MAX_REQUESTS_PER_PEER:
            self._waiting.remove(earlier[0])
        self._waiting.append((sender, message))

    def take(self, now: int, bytes_per_s: int) -> Iterator[tuple[ReplicaIndex, FetchSnapshot]]:
        """Yield the requests that may be served now."""
        # A leaky bucket: each chunk adds its length, and the permitted rate drains it.
        self._recent_bytes = max(0, self._recent_bytes - (now - self._updated_at) * bytes_per_s // 1_000)
        self._updated_at = now
        while self._waiting and self._recent_bytes <= bytes_per_s * BURST_MS // 1_000:
            sender, message = self._waiting.popleft()
            self._recent_bytes += min(message.head.chunk_bytes, message.head.size)
            yield sender, message

    def pause_ms(self, bytes_per_s: int) -> int:
        """Return the time in milliseconds until the next request may be served."""
        return max(1, self._recent_bytes * 1_000 // bytes_per_s - BURST_MS + 1)
