"""Reads that one node answers without a log entry; the member says when its state is recent enough for each."""

from collections.abc import Callable

import anyio
import msgspec

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.ordered_queries import MAX_ANSWERS_BYTES, answer_problem
from bftkit.app.execution.requests import OVERLOADED, Reason, RefusalCode, encode_result
from bftkit.client.admin_messages import AdminResponse
from bftkit.client.replies import answer_in
from bftkit.errors import NotReady, Rejected
from bftkit.node.apply_loop import ApplyLoop
from bftkit.replication.member.effects import Queried, RefuseRead, RunQueries, StillReading
from bftkit.replication.member.reads import NO_READ_INDEX, Read

REPLAYING = "the node executes its log again after a restart: try again later"
"""Why reads are refused meanwhile: the state is older than it was before the restart."""

AT_ONCE = 64
"""Readers that are served by one call into the application's thread."""

_OWN = Read(None)
"""A linearizable read of this process."""


class ReadOutcome(msgspec.Struct, frozen=True, gc=False):
    """The result of a read."""

    body: bytes = b""
    """The encoded `Result` of the query; empty if the read is refused."""
    height: int = 0
    """Height of the state that was read."""
    refusal: Reason | None = None

    def answer(self, number: int) -> AdminResponse:
        """Return the outcome as the response to the request with this id."""
        return AdminResponse(number, self.body, self.height, self.refusal)


Done = Callable[[ReadOutcome], None]

_REFUSED = ReadOutcome(refusal=OVERLOADED)


def query_state(executor: Executor, request: bytes) -> ReadOutcome:
    """Query the present state; an answer that is too large is refused."""
    answer = executor.query(request)
    if problem := answer_problem(answer, executor.limits):
        return ReadOutcome(b"", executor.height, problem)
    return ReadOutcome(encode_result(answer), executor.height)


class RemoteReader(msgspec.Struct, frozen=True):
    """The connection that a read has come by."""

    notify: Callable[[], None]
    """Tells the client that queries are slow, and that its answer will follow."""
    is_backlogged: Callable[[], bool]
    """Returns whether it has too much to read already."""


class _Reader(msgspec.Struct, eq=False):
    request: bytes
    done: Done
    remote: RemoteReader | None
    has_run: bool = False


class LocalReads:
    """Serves the reads of one node. `done` of each read is called exactly once, also when the node stops."""

    def __init__(self, application: ApplyLoop, wait: Callable[[Read], None], done: Callable[[Queried], None]) -> None:
        """`wait` passes a read to the member, and `done` a result."""
        self._application = application
        self._wait, self._done = wait, done
        self._open: dict[_Reader, None] = {}
        self._due: list[_Reader] = []
        self._running: _Reader | None = None
        """The reader whose query runs now, in the application's thread."""
        self._noticed: _Reader | None = None
        """The same at the last notice."""
        self._wake = anyio.Event()
        self._closed: Reason | None = None
        self.count: int = 0
        """Reads answered since the start."""

    def read(self, request: bytes, done: Done, read: Read = _OWN, remote: RemoteReader | None = None) -> None:
        """Query the state machine once it is recent enough; calls `done` then, or with a refusal.

        `read` has the kind of the read and its client.
        """
        self._add(_Reader(request, done, remote), read)

    def _add(self, reader: _Reader, read: Read) -> None:
        if self._closed is not None:
            reader.done(ReadOutcome(refusal=self._closed))
            return
        self._open[reader] = None
        self._wait(msgspec.structs.replace(read, reader=reader))

    async def answer(self, request: bytes, timeout: float) -> bytes | None:
        """Answer a linearizable read of this process; raises `Rejected`, or `NotReady` after `timeout` seconds.

        Returns None if the read has to be ordered in the log.
        """
        outcomes: list[ReadOutcome] = []
        is_done = anyio.Event()

        def done(outcome: ReadOutcome) -> None:
            outcomes.append(outcome)
            is_done.set()

        self._add(reader := _Reader(request, done, None), _OWN)
        with anyio.move_on_after(timeout):
            try:
                await is_done.wait()
            finally:
                self._finish(reader, _REFUSED)  # a query whose caller has left would only delay its repetition
            refusal = outcomes[0].refusal
            if refusal is None:
                return answer_in(outcomes[0].body)
            if refusal.code is RefusalCode.READS_ARE_ORDERED:
                return None
            raise NotReady(refusal.text) if refusal.is_temporary else Rejected(refusal.text)
        raise NotReady(NO_READ_INDEX.text)

    async def stale_answer(self, request: bytes) -> bytes:
        """Answer a read of this process from the present state, which may be old.

        Raises `Rejected` if the state machine raises, `NotReady` while the node executes its log again.
        """
        if self._application.is_replaying:
            raise NotReady(REPLAYING)
        outcome = await self._application.call(query_state, self._application.executor, request)
        if outcome.refusal is not None:
            raise Rejected(outcome.refusal.text)
        return answer_in(outcome.body)

    def on_due(self, effect: RunQueries) -> None:
        """Queue readers for the state machine."""
        self._due += effect.readers
        self._wake.set()

    def on_refused(self, effect: RefuseRead) -> None:
        """Pass a refusal on to its reader."""
        self._finish(effect.reader, ReadOutcome(refusal=effect.reason))

    def on_still_reading(self, effect: StillReading) -> None:
        """Tell clients to wait while queries run. Send those behind a slow one to another member, before theirs run."""
        running = self._running
        is_slow, self._noticed = running is self._noticed, running
        for reader in effect.readers if running is not None else ():
            if reader in self._open and reader.remote is not None:
                if is_slow and reader is not running and not reader.has_run:
                    self._finish(reader, _REFUSED)
                else:
                    reader.remote.notify()

    def _finish(self, reader: _Reader, outcome: ReadOutcome) -> None:
        if reader in self._open:  # else it has its outcome
            del self._open[reader]
            reader.done(outcome)

    async def run(self) -> None:
        """Serve readers until cancelled."""
        while True:
            await self._wake.wait()
            self._wake = anyio.Event()
            while self._due and self._closed is None:
                readers = self._due[:AT_ONCE]
                # A client that is refused before its query has run loses nothing: it asks again.
                for reader in readers:
                    if reader.remote is not None and reader.remote.is_backlogged():
                        self._finish(reader, _REFUSED)
                outcomes = await self._application.call(self._answer, readers)
                del self._due[: len(outcomes)]
                self.count += sum(outcome is not _REFUSED for outcome in outcomes)
                self._done(Queried(len(outcomes)))
                for reader, outcome in zip(readers, outcomes, strict=False):
                    self._finish(reader, outcome)

    def _answer(self, readers: list[_Reader]) -> list[ReadOutcome]:
        """Answer the first readers, until the answers are long together."""
        outcomes, room = list[ReadOutcome](), MAX_ANSWERS_BYTES
        for reader in readers:
            self._running, reader.has_run = reader, True
            is_open = reader in self._open
            outcomes.append(query_state(self._application.executor, reader.request) if is_open else _REFUSED)
            room -= len(outcomes[-1].body)
            if room <= 0 or (is_open and outcomes[-1].refusal):  # the answer was too long to send
                break
        self._running = None
        return outcomes

    def close(self, reason: str) -> None:
        """Refuse all waiting and all later readers. This needs no turn of the member, which may have failed."""
        self._closed = self._closed or Reason.unavailable(reason)
        for reader in tuple(self._open):
            self._finish(reader, ReadOutcome(refusal=self._closed))
