"""Reads of a simulated client: ordered through the log, or from a single member if the engine supports read indices."""

from typing import cast

from bftkit.client.admin_messages import (
    AdminResponse,
)
from bftkit.client.ordered_reads import OrderedRead, OrderedReads
from bftkit.client.session import Transmit
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.execution.requests import (
    AnyReply,
    Busy,
    CommandFailure,
    ReadReply,
    Reason,
    Result,
    client_domain,
    decode_result,
)
from bftkit.execution.sessions import NONCE_BYTES, TAG_BYTES
from bftkit.replica.settings import ReplicaSettings
from bftkit.replica.sync.read_index import single_reply_suffices
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.signing import SimulatedKey
from bftkit.testing.sim.workload import RequestSource
from bftkit.wire.auth import SigningKey

RETRY_MS = 400
"""Pause before an unanswered read from one member is sent again, maybe to another."""

TICK_US = 100_000
"""How often retries of ordered reads are checked, while there are any."""

MOST_OPEN = 2
"""Reads that a client has in flight at once."""


class _OpenRead:
    """An unanswered read."""

    __slots__ = ("floor", "ordered", "request")

    def __init__(self, request: bytes, floor: int) -> None:
        self.request = request
        self.floor = floor
        """The highest height that any client had seen in a reply when this read began. The answer may not be older."""
        self.ordered: OrderedRead | None = None
        """The ordered read, if this one goes through the log."""


class SimulatedReader:
    """The reads of one client. Ordered reads use the real client's code. Accepted answers go to the checkers."""

    def __init__(
        self,
        context: RunContext,
        links: ClientLinks,
        settings: ReplicaSettings,
        requests: RequestSource,
        key: SimulatedKey,
        number: int,
    ) -> None:
        self._context = context
        self._links = links
        self._requests = requests
        self._number = number
        self._alone = single_reply_suffices(settings.spec) and not context.drawn.swaps
        self._members = len(settings.membership)
        domain, quorum = client_domain(settings.genesis), settings.membership.quorum
        self._ordered = OrderedReads(cast(SigningKey, key), domain, quorum, contact=number % self._members)
        for member in range(self._members):
            self._ordered.on_connected(member, 0)
        self._random = context.choices.random("queries", number)
        self._ticking = False
        self._open: dict[int, _OpenRead] = {}
        self._count = 0

    @property
    def idle(self) -> bool:
        """Return whether every read was answered."""
        return not self._open

    @property
    def _now_ms(self) -> int:
        return self._context.events.now_us // 1_000

    def read(self) -> None:
        """Start a read, unless enough are in flight."""
        if len(self._open) >= MOST_OPEN:
            return
        self._count += 1
        number = self._count
        question = self._requests.query(self._number, number, self._random)
        read = self._open[number] = _OpenRead(question, self._context.checkers.known_height)
        if self._alone:
            self._ask(number, read)
        else:
            self._start(number, read)

    # -- through the log --------------------------------------------------------------------------

    def _start(self, number: int, read: _OpenRead) -> None:
        nonce = number.to_bytes(NONCE_BYTES - TAG_BYTES) + self._number.to_bytes(TAG_BYTES)
        read.ordered, sends = self._ordered.start(nonce, read.request, lambda: self._concluded(number), self._now_ms)
        self._send(sends)
        if not self._ticking:
            self._ticking = True
            self._context.events.due("reader", self._number, TICK_US, self._tick)

    def _send(self, sends: list[Transmit]) -> None:
        for send in sends:
            for member in send.replicas:
                self._links.request(member, self._number, send.data)

    def _tick(self) -> None:
        self._send(self._ordered.on_tick(self._now_ms))
        self._ticking = self._ordered.pending
        if self._ticking:
            self._context.events.due("reader", self._number, TICK_US, self._tick)

    def receive(self, member: ReplicaIndex, reply: AnyReply) -> None:
        """Handle a member's answer to an ordered read, or its refusal."""
        if isinstance(reply, ReadReply):
            self._ordered.on_reply(member, reply, canonical(reply))
        elif isinstance(reply, Busy):
            self._send(self._ordered.on_busy(member, reply, self._now_ms))

    def _concluded(self, number: int) -> None:
        ordered = self._open[number].ordered
        reply = None if ordered is None else ordered.outcome
        if not isinstance(reply, ReadReply):
            raise Violation(f"a read was not answered: {reply}")
        self._finish(number, reply.answer, reply.height, reply.problem)

    # -- at one member ----------------------------------------------------------------------------

    def _ask(self, number: int, read: _OpenRead) -> None:
        """Send a read to one member, and again after a pause until some member answers."""
        if self._open.get(number) is not read:
            return
        client = self._context.choices.client
        contact = client.below("reader's contact", self._number, self._members)
        self._links.read(contact, self._number, number, read.request)
        delay_ms = RETRY_MS + client.below("reader's retry", self._number, RETRY_MS)
        self._context.events.due("reader", self._number, delay_ms * 1_000, self._ask, number, read)

    def answered(self, answer: AdminResponse) -> None:
        """Handle the answer of a single member. One that cannot answer now leaves the read open for the next retry."""
        if answer.id in self._open and answer.is_final:
            problem = answer.refusal
            self._finish(answer.id, b"" if problem else decode_result(answer.body), answer.height, problem)

    # -- both -------------------------------------------------------------------------------------

    def _finish(self, number: int, answer: Result, height: int, problem: Reason | None) -> None:
        if isinstance(answer, CommandFailure):
            raise Violation(f"a read was not answered: the state machine has raised {answer.exception}")
        if problem:
            raise Violation(f"a read was not answered: {problem.text}")
        read = self._open.pop(number)
        self._context.counters["reads"] += 1
        self._context.trace("q", self._number, number, height)
        self._context.checkers.read(read.request, answer, height, read.floor)
