"""Linearizable reads that one replica answers without a log entry.

The engine returns a read index; the state machine answers once everything up to that position is executed.
"""

import secrets
from collections.abc import Callable

import anyio
import msgspec

from bftkit.client.admin_messages import READS_ARE_ORDERED, AdminRequest, AdminResponse
from bftkit.client.replies import answer_in, value_of
from bftkit.clock import Clock
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.errors import NotReady, Rejected
from bftkit.execution.executor import Executor
from bftkit.execution.ordered_queries import ANSWER_TOO_LARGE
from bftkit.execution.requests import encode_result
from bftkit.execution.sessions import MAX_RESULTS_BYTES
from bftkit.node.apply_loop import ApplyLoop
from bftkit.replica.sync.read_index import TOKEN_BITS, ReadQueue

TICK_S = 0.05
"""Pause between two checks for timed-out readers."""

NO_READ_INDEX = "the engine has confirmed no read index in time: the replica may be cut off from its group"
"""Why a read times out."""

REPLAYING = "the node executes its log again after a restart: try again later"
"""Why reads are refused meanwhile: the state is older than it was before the restart."""

AT_ONCE = 64
"""Readers that are served by one call into the application's thread."""


class ReadOutcome(msgspec.Struct, frozen=True, gc=False):
    """The result of a read."""

    ok: bool
    body: bytes
    """The encoded `Result` of the query, or the reason why there is none."""
    height: int = 0
    """Height of the state that was read."""
    retry: bool = False
    """Whether another attempt may succeed, elsewhere or later."""

    def answer(self, ask: AdminRequest) -> AdminResponse:
        """Return the outcome as the response to a request."""
        return AdminResponse(ask.id, self.ok, self.body, self.height, self.retry)


Done = Callable[[ReadOutcome], None]


def query_state(executor: Executor, request: bytes) -> ReadOutcome:
    """Query the present state; an answer that is too large for a frame is a failure."""
    answer = executor.query(request)
    if len(answer) > MAX_RESULTS_BYTES:
        return ReadOutcome(False, ANSWER_TOO_LARGE.encode(), executor.height)
    return ReadOutcome(True, encode_result(answer), executor.height)


class _Reader(msgspec.Struct, eq=False):
    request: bytes
    done: Done


class LocalReads:
    """Serves the reads of one node. `done` of each read is called exactly once, also when the node stops."""

    def __init__(
        self,
        application: ApplyLoop,
        clock: Clock,
        tell: Callable[[ReadIndexRequest], None],
        executed: Callable[[], int],
    ) -> None:
        """`tell` passes an input to the replica; `executed` returns the position up to which the state is readable."""
        self._application = application
        self._clock = clock
        self._tell = tell
        self._executed = executed
        self._queue: ReadQueue[_Reader] = ReadQueue(secrets.randbits(TOKEN_BITS))
        self._due: list[_Reader] = []
        self._wake = anyio.Event()
        self._closed = ""
        self.count: int = 0
        """Reads answered since the start."""

    def read(self, request: bytes, done: Done, client: bytes = b"") -> None:
        """Query the state machine once it is recent enough; calls `done` then, or at once with a refusal.

        `client` is the public key of the client, for fairness; empty for a caller in this process.
        """
        if self._closed:
            done(_again(self._closed))
        elif not self._queue.has_room_for(client):
            done(_again("overloaded"))
        else:
            question = self._queue.add(_Reader(request, done), self._clock.now_ms(), client)
            self._wake.set()
            self._ask(question)

    async def answer(self, request: bytes, timeout: float) -> bytes | None:
        """Answer a linearizable read of this process; raises `Rejected`, or `NotReady` after `timeout` seconds.

        Returns None if the group has switched meanwhile to an engine that orders reads in the log.
        """
        outcomes: list[ReadOutcome] = []
        is_done = anyio.Event()

        def done(outcome: ReadOutcome) -> None:
            outcomes.append(outcome)
            is_done.set()

        self.read(request, done)
        with anyio.move_on_after(timeout):
            await is_done.wait()
            if outcomes[0].ok:
                return answer_in(outcomes[0].body)
            reason = outcomes[0].body.decode("utf-8", "replace")
            if reason == READS_ARE_ORDERED:
                return None
            raise NotReady(reason) if outcomes[0].retry else Rejected(reason)
        raise NotReady(NO_READ_INDEX)

    async def stale_answer(self, request: bytes) -> bytes:
        """Answer a read of this process from the present state, which may be old.

        Raises `Rejected` if the state machine raises, `NotReady` while the node executes its log again.
        """
        if self._application.is_replaying:
            raise NotReady(REPLAYING)
        return value_of(await self._application.call(self._application.executor.query, request))

    def _ask(self, question: ReadIndexRequest | None) -> None:
        if question is not None:
            self._tell(question)

    def on_ready(self, answer: ReadIndexReady) -> None:
        """Handle a read index from the engine."""
        self._ask(self._queue.ready(answer, self._clock.now_ms()))
        self._wake.set()

    def on_executed(self) -> None:
        """Check the waiting readers after more batches were executed."""
        if len(self._queue):
            self._wake.set()

    async def run(self) -> None:
        """Serve readers until cancelled."""
        while True:
            # Without waiting readers, nothing can time out.
            with anyio.move_on_after(TICK_S if len(self._queue) else None):
                await self._wake.wait()
            self._wake = anyio.Event()
            late, question = self._queue.tick(self._clock.now_ms())
            for reader in late:
                reader.done(_again(NO_READ_INDEX))
            self._ask(question)
            self._due += self._queue.due(self._executed())
            while self._due:
                await self._serve(self._due[:AT_ONCE])

    async def _serve(self, readers: list[_Reader]) -> None:
        outcomes = await self._application.call(self._answer, [reader.request for reader in readers])
        # `close` has answered these readers meanwhile, and each must be answered only once.
        if self._closed:
            return
        del self._due[: len(readers)]
        self.count += len(readers)
        for reader, outcome in zip(readers, outcomes, strict=True):
            reader.done(outcome)

    def _answer(self, requests: list[bytes]) -> list[ReadOutcome]:
        return [query_state(self._application.executor, request) for request in requests]

    def ask_anew(self) -> None:
        """Request a read index for all waiting readers again: a new epoch has a new engine."""
        self._ask(self._queue.restart(self._clock.now_ms()))

    def turn_away(self, reason: str) -> None:
        """Refuse all waiting readers without a retry: the new engine answers no reads without the log."""
        for reader in self._queue.clear():
            reader.done(ReadOutcome(False, reason.encode()))

    def close(self, reason: str) -> None:
        """Refuse all waiting and all later readers."""
        self._closed = self._closed or reason
        due, self._due = self._due, []
        for reader in [*due, *self._queue.clear()]:
            reader.done(_again(self._closed))


def _again(reason: str) -> ReadOutcome:
    return ReadOutcome(False, reason.encode(), 0, retry=True)
