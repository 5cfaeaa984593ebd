"""Reads that one member answers without a log entry, once its state has reached their read index.

| reader | its read index |
|---|---|
| any, in a crash-tolerant epoch | from the engine |
| a client, in a Byzantine fault-tolerant epoch | this member's voted position; the client needs a quorum of answers |
| the node's own program, in such an epoch | from the voted positions of a quorum |
| one that accepts a stale answer | none |
"""

from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.app.execution.requests import OVERLOADED, READS_ARE_ORDERED, Reason
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import Queried, RefuseRead, RunQueries, StillReading
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.sync.read_index import MAX_READERS, READ_TIMEOUT_MS, ReadQueue

TICK_MS = 50
"""Pause between two checks for timed-out readers."""

NOTICE_MS = 200
"""Pause between two notices to clients that their queries are running: they need not ask another member."""

ORDER_AFTER_MS = 1_000
"""How long the own program waits for the voted positions of a quorum. One of them may not be decided before the log
moves on, so the read is then ordered."""

NO_READ_INDEX = Reason.unavailable(
    "the engine has confirmed no read index in time: the replica may be cut off from its group"
)
"""Why a read times out."""

OTHER_EPOCH = Reason.unavailable("the replica is in another epoch than the client")
VOTES_UNKNOWN = Reason.unavailable("the replica does not know yet what its votes may have decided")


class Read(msgspec.Struct, frozen=True):
    """A read, as the member sees it."""

    reader: Any
    """The driver's handle, which the effects repeat."""
    client: bytes = b""
    """Identifies the client, for fairness; empty for the node's own program."""
    epoch: int | None = None
    """The epoch by whose rules and members the client judges the answer; None for the node's own program."""
    is_stale: bool = False
    """Whether any state will do."""
    then: Callable[[Reason | None], None] | None = None
    """For a reader within the member, in place of the effects: is called with the refusal, or with None when due."""


class Readers:
    """The readers of one member. Each of the driver's appears in exactly one `RunQueries` or `RefuseRead`."""

    def __init__(self, context: MemberContext, replica: Replica, first_token: int) -> None:
        self._context = context
        self._replica = replica
        self._queue: ReadQueue[Read] = ReadQueue(first_token)
        self._running: deque[Read] = deque()
        """Readers that wait for the state machine."""
        self.has_readers: bool = False
        """False if no reader waits."""

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, read: Read) -> None:
        """Let a reader wait until the state is recent enough, or refuse it."""
        context = self._context
        problem = self._queue_up(read) if self._queue.has_room_for(read.client) else OVERLOADED
        if problem is not None:
            self._refuse(read, problem)
            return
        self.has_readers = True
        context.call_later(TICK_MS, self._tick)

    def _refuse(self, read: Read, reason: Reason) -> None:
        if read.then is None:
            self._context.effects.append(RefuseRead(read.reader, reason))
        else:
            read.then(reason)

    def _queue_up(self, read: Read) -> Reason | None:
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
            self._ask(self._queue.add(read, now, read.client, ORDER_AFTER_MS if is_by_votes else READ_TIMEOUT_MS))
        elif (position := self._replica.voted_positions.own()) is not None:
            self._queue.add_with_index(read, now, read.client, position)
        else:
            return VOTES_UNKNOWN
        return None

    def _ask(self, question: ReadIndexRequest | None) -> None:
        if question is not None:
            self._context.inputs.append(question)

    def on_ready(self, answer: ReadIndexReady) -> None:
        """Take a read index from the replica."""
        self._ask(self._queue.ready(answer, self._context.now))

    def end_turn(self) -> None:
        """Release the readers whose read index is executed; behind slow queries they stay in the bounded queue."""
        context = self._context
        position = self._replica.readable_position(context.settings.epoch)
        due = self._queue.due(position) if len(self._running) < MAX_READERS else []
        for read in due:
            if read.then is not None:
                read.then(None)
        if reads := [read for read in due if read.then is None]:
            self._running += reads
            context.effects.append(RunQueries([read.reader for read in reads]))
            context.call_later(NOTICE_MS, self._notify)

    def on_queried(self, result: Queried) -> None:
        """Take note that the oldest readers have left the state machine."""
        for _ in range(result.count):
            self._running.popleft()
        if not self._running:
            self._context.timers.cancel(self._notify)

    def _notify(self) -> None:
        reads = *self._running, *self._queue.with_index()
        readers = [read.reader for read in reads if read.client and read.then is None]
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
        """Take all waiting readers again, by the rules of the new epoch."""
        for read in self._queue.clear():
            self.add(read)
