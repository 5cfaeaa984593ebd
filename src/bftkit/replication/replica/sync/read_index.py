"""Serve linearizable reads without a log entry.

A reader first waits for a read index from the engine, and then until that index has been executed.

Readers that arrive during a request to the engine share the next one, so there is one request per round trip and not
one per reader (Raft §6.4). On long links, requests may overlap so that a reader does not wait for two round trips. A
request without an answer is repeated with a new token: it may have been lost with a message or a leader.
"""

from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

import msgspec

from bftkit.core.fair_share import Usage
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady

MAX_READERS = 2_048
"""Maximum number of waiting and running readers of one authority.

A single client may use at most half of this capacity.
"""

READ_RETRY_MS, LONGEST_RETRY_MS = 200, 800
"""Bounds on the delay before an unanswered read index request is repeated.

Within these bounds, the delay is twice the duration of the last request, because a needless retry delays later reads.
"""

OVERLAP_MS = 25
"""Age of the newest unanswered request at which further readers get a request of their own."""

READ_TIMEOUT_MS = 4_000
"""Time after which a waiting reader is rejected."""

TOKEN_BITS = 52
"""Bit length of a queue's first token, which the caller chooses at random."""

R = TypeVar("R")


class _Waiting(msgspec.Struct, Generic[R], eq=False):
    """A waiting reader, with its deadline and its client."""

    reader: R
    until: int
    holder: bytes


class _Query(msgspec.Struct, Generic[R], eq=False):
    """A read index request, shared by all readers that arrived before the request was first sent."""

    readers: list[_Waiting[R]]
    began_at: int
    tokens: list[int] = []
    """The tokens of all attempts to send this request.

    A response is valid if it carries any of these tokens.
    """
    asked_at: int = 0


class ReadQueue(Generic[R]):
    """Queues linearizable reads for one replica incarnation.

    Methods return the request to pass to the engine, if one is due.

    `first_token` must be drawn at random. A late answer to a request from before a restart could otherwise match a new
    token, and a reader would see a position from before its call.
    """

    def __init__(self, first_token: int) -> None:
        self._next = first_token
        self._retry_ms = READ_RETRY_MS
        self._gathering: list[_Waiting[R]] = []
        """Readers that are waiting for the next read index request."""
        self._asked: list[_Query[R]] = []
        """The read index requests that the engine has not answered yet, oldest first."""
        self.may_overlap: bool = False
        """Whether a request may begin before the previous one is answered."""
        self._ready: list[tuple[int, int, list[_Waiting[R]]]] = []
        """A heap of read indices, each with the readers that are waiting for its execution."""
        self._answers = 0
        """Counter that breaks ties between heap entries."""
        self._usage = Usage()
        self._running = 0

    def __len__(self) -> int:
        return self._usage.total - self._running

    def has_room_for(self, client: bytes) -> bool:
        """Return whether a client may add a reader, which must leave room for other clients."""
        return self._usage.has_room(client, MAX_READERS)

    def add(
        self, reader: R, now: int, client: bytes = b"", timeout_ms: int = READ_TIMEOUT_MS, *, asks: bool = True
    ) -> ReadIndexRequest | None:
        """Queue a reader, and return a read index request if one is due.

        `client` is empty for local reads. If `asks` is false, call `start_query` after adding further readers.
        """
        self._usage.add(client)
        self._gathering.append(_Waiting(reader, now + timeout_ms, client))
        return self.start_query(now) if asks else None

    def add_with_index(self, reader: R, now: int, client: bytes, position: int) -> None:
        """Add a reader whose read index is known."""
        self._usage.add(client)
        self._await_execution(position, [_Waiting(reader, now + READ_TIMEOUT_MS, client)])

    def _await_execution(self, position: int, readers: list[_Waiting[R]]) -> None:
        self._answers += 1
        heappush(self._ready, (position, self._answers, readers))

    def with_index(self) -> list[R]:
        """Return the readers that are waiting for the application to reach their read index."""
        return [waiting.reader for _, _, readers in self._ready for waiting in readers]

    def start_query(self, now: int) -> ReadIndexRequest | None:
        """Return a request for the readers that have none, if one is due."""
        is_due = not self._asked or (self.may_overlap and now - self._asked[-1].asked_at >= OVERLAP_MS)
        if not is_due or not self._gathering:
            return None
        # Readers that arrive from now on wait for the next request: the answer to this one may be older than a commit
        # that they must see.
        self._asked.append(_Query(self._gathering, now))
        self._gathering = []
        return self._send(self._asked[-1], now)

    def _send(self, query: _Query[R], now: int) -> ReadIndexRequest:
        token, self._next = self._next, self._next + 1
        query.tokens.append(token)
        query.asked_at = now
        return ReadIndexRequest(now, token)

    def ready(self, answer: ReadIndexReady, now: int) -> ReadIndexRequest | None:
        """Handle a read index from the engine.

        Responses to unknown or completed requests are ignored.
        """
        # The answer to any attempt will do: the readers of that query and of all earlier queries had arrived before its
        # first attempt was sent.
        count = next((count for count, query in enumerate(self._asked, 1) if answer.token in query.tokens), 0)
        if not count:
            return None
        answered, self._asked = self._asked[:count], self._asked[count:]
        self._retry_ms = min(max(2 * (now - answered[-1].began_at), READ_RETRY_MS), LONGEST_RETRY_MS)
        # The engine has only confirmed the position. This replica may not have executed it yet.
        self._await_execution(answer.position, [waiting for query in answered for waiting in query.readers])
        return self.start_query(now)

    def due(self, executed: int) -> list[R]:
        """Remove and return the readers whose read index has been executed."""
        readers = []
        while self._ready and self._ready[0][0] <= executed:
            readers += heappop(self._ready)[2]
        return self._release(readers)

    def count_running(self, client: bytes, change: int) -> None:
        """Adjust the number of a client's readers that have left the queue but still use its capacity."""
        self._running += change
        self._usage.add(client, change)

    def _release(self, waiting: list[_Waiting[R]]) -> list[R]:
        """Release the capacity held by removed readers, and return the readers."""
        for one in waiting:
            self._usage.add(one.holder, -1)
        return [one.reader for one in waiting]

    def tick(self, now: int) -> tuple[list[R], ReadIndexRequest | None]:
        """Expire overdue readers and retry an unanswered read index request.

        Returns:
            The expired readers, and the read index request to send, if any.
        """
        late: list[_Waiting[R]] = []
        _drop_expired(self._gathering, now, late)
        self._ready = [entry for entry in self._ready if _drop_expired(entry[2], now, late)]
        # Leaving out entries may have broken the order of the heap.
        heapify(self._ready)
        self._asked = [query for query in self._asked if _drop_expired(query.readers, now, late)]
        request = self.start_query(now)
        if self._asked and now - self._asked[-1].asked_at >= self._retry_ms:
            request = self._send(self._asked[-1], now)
        return self._release(late), request

    def clear(self) -> list[R]:
        """Remove and return all readers, because read indices become stale when the epoch changes."""
        asked = [waiting for query in self._asked for waiting in query.readers]
        readers = [*(waiting for _, _, group in self._ready for waiting in group), *asked, *self._gathering]
        self._gathering, self._asked, self._ready = [], [], []
        return self._release(readers)


def _drop_expired(waiting: list[_Waiting[R]], now: int, late: list[_Waiting[R]]) -> bool:
    """Move expired readers from `waiting` to `late`, and return whether any readers remain."""
    late += [one for one in waiting if one.until <= now]
    waiting[:] = [one for one in waiting if one.until > now]
    return bool(waiting)
