"""Serve reads without a log entry, once the local state has reached their read index.

| reader | its read index |
|---|---|
| any, in a crash-tolerant epoch | from the engine |
| a client, in a Byzantine fault-tolerant epoch | this member's voted position; the client needs a quorum of answers |
| the embedding program, in a Byzantine fault-tolerant epoch | from the voted positions of a quorum |
| any, if a stale answer is acceptable | none |

A read index and a switch to the application's thread cost more than a simple query. While many connections are reading,
reads are therefore gathered in groups that share both.
"""

from itertools import chain
from typing import Any

import msgspec

from bftkit.app.execution.requests import OVERLOADED, READS_ARE_ORDERED, Reason
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import Queried, RefuseRead, RunQueries, StillReading
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.sync.read_index import READ_TIMEOUT_MS, ReadQueue

TICK_MS = 50
"""Interval between checks for timed-out reads."""

ACTIVE_MS = 50
"""The period in which the connections that send reads are counted."""

GROUPS = 3
"""The number of groups into which concurrent readers are gathered, so that clients and members can work in parallel."""

MAX_GATHER_MS = 8
"""Maximum time for which a read waits for the rest of its group."""

NOTICE_MS = 200
"""Interval between keepalive notices for running queries, which stop clients from retrying at another member."""

ORDER_AFTER_MS = 1_000
"""How long a local read waits for a quorum's voted positions before it is ordered in the log instead.

A voted position may remain undecided until the log advances.
"""

NO_READ_INDEX = Reason.unavailable("timed out waiting for a read index: the replica may be cut off from its group")
"""The refusal sent when a read times out."""

OTHER_EPOCH = Reason.unavailable("the replica and the client are in different epochs")
VOTES_UNKNOWN = Reason.unavailable("the replica cannot determine a read index from its votes yet")


class Read(msgspec.Struct, frozen=True):
    """A pending read and its consistency requirements."""

    reader: Any
    """The driver's opaque, hashable handle for the read, which is passed back in effects."""
    client: bytes = b""
    """The client's identity for fair queueing, which is empty for a local read by the embedding program."""
    epoch: int | None = None
    """The epoch against which the client validates the answer, or None for a local read."""
    is_stale: bool = False
    """Whether the reader accepts an arbitrarily stale state."""
    connection: int | None = None
    """A number that identifies the client's connection, or None if the read should not wait for other reads."""


class Readers:
    """A member's pending reads.

    Each read from the driver ends in exactly one `RunQueries` or `RefuseRead`.
    """

    def __init__(self, context: MemberContext, replica: Replica, first_token: int) -> None:
        self._context = context
        self._replica = replica
        self._queue: ReadQueue[Read] = ReadQueue(first_token)
        self._running: dict[Any, list[Read]] = {}
        """The unanswered reads that have been passed to the state machine, by reader. Readers may be equal."""
        self._arrived: list[Read] = []
        """The reads of the group that is being gathered."""
        self._connections: set[int | None] = set()
        self._counted_since = self._group_size = 0
        self.has_readers: bool = False
        """Whether any reads may be queued.

        If False, `end_turn` can be skipped.
        """

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, *reads: Read) -> None:
        """Queue reads until the local state satisfies their consistency requirements, or refuse them.

        The reads share one request for a read index.
        """
        context = self._context
        voted = self._replica.voted_positions.own()
        for read in reads:
            problem = self._queue_up(read, voted) if self._queue.has_room_for(read.client) else OVERLOADED
            if problem is not None:
                self._refuse(read, problem)
        if self._queue:
            # Only the latest voted positions are kept, so overlapping requests for them could starve under load.
            self._queue.may_overlap = context.settings.spec.voted_position is None
            self._ask(self._queue.start_query(context.now))
            self.has_readers = True
            context.call_later(TICK_MS, self._tick)

    def receive(self, read: Read) -> bool:
        """Add a read to the current group, and return whether the next turn must call `gather`."""
        self._arrived.append(read)
        self._connections.add(read.connection)
        if read.connection is None:
            self._group_size = min(self._group_size, len(self._arrived))
        return len(self._arrived) in (1, self._group_size)

    def gather(self) -> None:
        """Queue the current group if it is complete, and otherwise limit its wait."""
        context = self._context
        if (passed_ms := context.now - self._counted_since) >= ACTIVE_MS:
            is_recent = passed_ms < 2 * ACTIVE_MS and None not in self._connections
            self._group_size = len(self._connections) // GROUPS if is_recent else 0
            self._connections, self._counted_since = set(), context.now
        if len(self._arrived) >= self._group_size:
            context.timers.cancel(self._add_arrived)
            self._add_arrived()
        elif self._arrived:
            context.call_later(min(self._group_size // 2, MAX_GATHER_MS), self._add_arrived)

    def _add_arrived(self) -> None:
        reads, self._arrived = self._arrived, []
        self.add(*reads)

    def _refuse(self, read: Read, reason: Reason) -> None:
        self._context.effects.append(RefuseRead(read.reader, reason))

    def _queue_up(self, read: Read, voted: int | None) -> Reason | None:
        now, settings = self._context.now, self._context.settings
        is_by_votes = settings.spec.voted_position is not None
        if read.is_stale:
            self._queue.add_with_index(read, now, read.client, -1)
        elif read.epoch not in (None, settings.epoch):
            return OTHER_EPOCH
        elif not (is_by_votes or settings.spec.answers_reads):
            return READS_ARE_ORDERED
        elif problem := self._replica.checkpoints.divergence:
            return Reason.unavailable(problem)
        elif not is_by_votes or read.epoch is None:
            self._queue.add(read, now, read.client, ORDER_AFTER_MS if is_by_votes else READ_TIMEOUT_MS, asks=False)
        elif voted is not None:
            self._queue.add_with_index(read, now, read.client, voted)
        else:
            return VOTES_UNKNOWN
        return None

    def _ask(self, question: ReadIndexRequest | None) -> None:
        if question is not None:
            self._context.inputs.append(question)

    def on_ready(self, answer: ReadIndexReady) -> None:
        """Record a read index from the replica, and request the next index if more reads are waiting."""
        self._ask(self._queue.ready(answer, self._context.now))

    def end_turn(self) -> None:
        """Run the reads whose read index has been executed."""
        context = self._context
        position = self._replica.readable_position(context.settings.epoch)
        if reads := self._queue.due(position):
            for read in reads:
                self._running.setdefault(read.reader, []).append(read)
                self._queue.count_running(read.client, 1)
            context.effects.append(RunQueries([read.reader for read in reads]))
            context.call_later(NOTICE_MS, self._notify)

    def on_queried(self, result: Queried) -> None:
        """Record that the state machine has answered some running reads."""
        for reader in result.readers:
            self._queue.count_running(self._running[reader].pop().client, -1)
            if not self._running[reader]:
                del self._running[reader]
        if not self._running:
            self._context.timers.cancel(self._notify)

    def _notify(self) -> None:
        reads = chain(*self._running.values(), self._queue.with_index())
        readers = [read.reader for read in reads if read.client]
        self._context.effects.append(StillReading(readers))
        self._context.call_later(NOTICE_MS, self._notify)

    def _tick(self) -> None:
        context = self._context
        late, question = self._queue.tick(context.now)
        is_by_votes = context.settings.spec.voted_position is not None
        for read in late:
            orders = is_by_votes and read.epoch is None and not read.is_stale
            self._refuse(read, READS_ARE_ORDERED if orders else NO_READ_INDEX)
        self._ask(question)
        self.has_readers = bool(len(self._queue))
        if self.has_readers:
            context.call_later(TICK_MS, self._tick)

    def enter_epoch(self) -> None:
        """Requeue all pending reads under the new epoch's rules."""
        self.add(*self._queue.clear())
