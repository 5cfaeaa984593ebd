"""Linearizable reads that one member answers without a log entry.

The engine returns a read index; the state machine answers once everything up to that position is executed.
"""

from typing import Any

from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.execution.requests import OVERLOADED, READS_ARE_ORDERED, Reason
from bftkit.member.context import MemberContext
from bftkit.member.effects import Queried, RefuseRead, RunQueries
from bftkit.replica.replica import Replica
from bftkit.replica.sync.read_index import MAX_READERS, ReadQueue

TICK_MS = 50
"""Pause between two checks for timed-out readers."""

NO_READ_INDEX = Reason.unavailable(
    "the engine has confirmed no read index in time: the replica may be cut off from its group"
)
"""Why a read times out."""


class Readers:
    """The readers of one member. Each appears in exactly one `RunQueries` or `RefuseRead`."""

    def __init__(self, context: MemberContext, replica: Replica, first_token: int) -> None:
        self._context = context
        self._replica = replica
        self._queue: ReadQueue[Any] = ReadQueue(first_token)
        self._running = 0
        """Readers that wait for the state machine."""
        self.has_readers: bool = False
        """False if no reader waits."""

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, reader: Any, client: bytes) -> None:
        """Let a reader wait until the state is recent enough, or refuse it."""
        context = self._context
        if not self._replica.settings.spec.answers_reads:
            context.effects.append(RefuseRead(reader, READS_ARE_ORDERED))
        elif problem := self._replica.checkpoints.divergence:
            context.effects.append(RefuseRead(reader, Reason.unavailable(problem)))
        elif not self._queue.has_room_for(client):
            context.effects.append(RefuseRead(reader, OVERLOADED))
        else:
            self._ask(self._queue.add(reader, context.now, client))
            self.has_readers = True
            context.call_later(TICK_MS, self._tick)

    def _ask(self, question: ReadIndexRequest | None) -> None:
        if question is not None:
            self._context.inputs.append(question)

    def on_ready(self, answer: ReadIndexReady) -> None:
        """Take a read index from the engine."""
        self._ask(self._queue.ready(answer, self._context.now))

    def end_turn(self) -> None:
        """Release the readers whose read index is executed; behind slow queries they stay in the bounded queue."""
        context = self._context
        position = self._replica.readable_position(context.settings.epoch)
        if self._running < MAX_READERS and (readers := self._queue.due(position)):
            self._running += len(readers)
            context.effects.append(RunQueries(readers))

    def on_queried(self, result: Queried) -> None:
        """Take note that readers have left the state machine."""
        self._running -= result.count

    def _tick(self) -> None:
        context = self._context
        late, question = self._queue.tick(context.now)
        context.effects += (RefuseRead(reader, NO_READ_INDEX) for reader in late)
        self._ask(question)
        self.has_readers = bool(len(self._queue))
        if self.has_readers:
            context.call_later(TICK_MS, self._tick)

    def enter_epoch(self) -> None:
        """Ask the new engine for all waiting readers again, or refuse them if it orders reads."""
        context = self._context
        if context.settings.spec.answers_reads:
            self._ask(self._queue.restart(context.now))
        else:
            context.effects += (RefuseRead(one, READS_ARE_ORDERED) for one in self._queue.clear())
