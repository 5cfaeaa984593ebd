"""The reads of a simulated client: single-member, quorum, local and ordered reads."""

import msgspec

from bftkit.app.execution.requests import (
    NONCE_BYTES,
    READS_ARE_ORDERED,
    AnyReply,
    Busy,
    CommandFailure,
    ReadReply,
    Reason,
    Result,
    client_domain,
    decode_result,
)
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.client.admin_messages import AdminResponse
from bftkit.client.equal_answers import EqualAnswers
from bftkit.client.ordered_reads import OrderedRead, OrderedReads
from bftkit.client.sender import Transmit
from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.core.quorum import Quorum
from bftkit.replication.member.reads import OTHER_EPOCH
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.run_context import RunContext
from bftkit.testing.sim.signing import SimulatedKey
from bftkit.testing.sim.workload import RequestSource

RETRY_MS = 400
"""Minimum delay before an unanswered read is retried.

Retries are necessary because simulated connections, unlike real connections, can drop individual messages.
"""

READ_MODES = ("quorum", "quorum", "own", "ordered")
"""Read modes to choose from in a Byzantine fault-tolerant epoch, weighted by repetition."""

TICK_US = 100_000
"""Interval between retry checks while ordered reads are pending."""

MAX_IN_FLIGHT = 2
"""Maximum number of reads that a client has in flight."""


class _OpenRead:
    """An unanswered read."""

    __slots__ = ("answers", "asked", "floor", "ordered", "request", "responses")

    def __init__(self, request: bytes, floor: int) -> None:
        self.request = request
        self.floor = floor
        """The minimum height for the answer, which is the greatest height known to any client when the read began."""
        self.ordered: OrderedRead | None = None
        """State of the ordered read, or None if the read does not go through the log."""
        self.answers: EqualAnswers | None = None
        """The tally of matching responses, or None if this is not a quorum read."""
        self.asked = 0
        self.responses: dict[int, AdminResponse] = {}


class SimulatedReader:
    """Sends one client's reads, evaluates responses with the production code, and reports answers to the checkers."""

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
        self._first = self._settings = settings
        self._members = len(settings.membership)
        domain, quorum = client_domain(settings.genesis), settings.membership.quorum
        self._ordered = OrderedReads(key, domain, quorum, contact=number % self._members)
        for member in range(self._members):
            self._ordered.on_connected(member, 0)
        self._random = context.choices.random("queries", number)
        self._ticking = False
        self._open: dict[int, _OpenRead] = {}
        self._count = self._nonces = 0

    @property
    def idle(self) -> bool:
        """Return whether every read was answered."""
        return not self._open

    @property
    def _now_ms(self) -> int:
        return self._context.events.now_us // 1_000

    def read(self) -> None:
        """Start a read, unless `MAX_IN_FLIGHT` reads are already in flight."""
        if len(self._open) >= MAX_IN_FLIGHT:
            return
        self._count += 1
        number = self._count
        question = self._requests.query(self._number, number, self._random)
        read = self._open[number] = _OpenRead(question, self._context.checkers.known_height)
        self._ask(number, read)

    def enter_epoch(self, settings: ReplicaSettings, quorum: Quorum) -> None:
        """Switch to a new epoch's settings, using `quorum` to count replies to ordered reads."""
        self._settings, self._ordered.quorum = settings, quorum

    # -- through the log --------------------------------------------------------------------------

    def _start(self, number: int, read: _OpenRead) -> None:
        self._nonces += 1
        nonce = self._nonces.to_bytes(NONCE_BYTES - TAG_BYTES) + self._number.to_bytes(TAG_BYTES)
        read.ordered, sends = self._ordered.start(nonce, read.request, lambda: self._concluded(number), self._now_ms)
        self._send(sends)
        if not self._ticking:
            self._ticking = True
            self._context.events.after(TICK_US, self._tick)

    def _send(self, sends: list[Transmit]) -> None:
        for send in sends:
            for member in send.replicas:
                self._links.request(member, self._number, send.data)

    def _tick(self) -> None:
        self._send(self._ordered.on_tick(self._now_ms))
        self._ticking = self._ordered.pending
        if self._ticking:
            self._context.events.after(TICK_US, self._tick)

    def receive(self, member: ReplicaIndex, reply: AnyReply) -> None:
        """Handle a member's reply or refusal for an ordered read."""
        if isinstance(reply, ReadReply):
            self._ordered.on_reply(member, reply, canonical(reply))
        elif isinstance(reply, Busy):
            self._send(self._ordered.on_busy(member, reply, self._now_ms))

    def _concluded(self, number: int) -> None:
        ordered = self._open[number].ordered
        reply = None if ordered is None else ordered.outcome
        if isinstance(reply, Busy):
            raise Violation(f"read failed: the members refused it with {reply}")
        if reply is None:
            self._start(number, self._open[number])
        else:
            self._finish(number, "ordered", reply.answer, reply.height, reply.problem)

    # -- without the log --------------------------------------------------------------------------

    def _ask(self, number: int, read: _OpenRead) -> None:
        """Send a read, and retry until it is answered or falls back to an ordered read."""
        if self._open.get(number) is not read or read.ordered is not None:
            return
        context, settings, choices = self._context, self._settings, self._context.choices.client
        names, suspects = self._first.membership, context.checkers.suspects
        voters = [each for each in range(self._members) if settings.membership.voter(names.name(each)) is not None]
        # A program trusts its own member. So does a client of a crash-tolerant epoch, once it has confirmed the epoch.
        # In such an epoch, the only suspects are members with a damaged disk.
        correct = [each for each in voters if each not in suspects] or voters
        contact = choices.among("reader's contact", self._number, correct)
        way = "own" if settings.spec.answers_reads else "ordered"
        if settings.spec.voted_position is not None:
            way = choices.among("way of a read", self._number, READ_MODES)
        if way == "ordered" or read.answers is not None or (read.asked and way == "quorum"):
            self._start(number, read)
            return
        if way == "quorum":
            quorum = settings.membership.quorum
            read.answers = EqualAnswers(quorum.quorum, quorum.weak, self._now_ms)
        members, is_client = (voters, True) if way == "quorum" else ([contact], settings.spec.answers_reads)
        read.asked = len(members)
        for member in members:
            self._links.read(member, self._number, number, read.request, settings.epoch if is_client else None)
        delay_ms = RETRY_MS + choices.below("reader's retry", self._number, RETRY_MS)
        context.events.after(delay_ms * 1_000, self._ask, number, read)

    def answered(self, member: ReplicaIndex, answer: AdminResponse) -> None:
        """Handle a member's response.

        After a temporary refusal, the read stays open until the next retry.
        """
        number, read = answer.id, self._open.get(answer.id)
        if answer.refusal == OTHER_EPOCH:
            self._links.poll_epoch()
        if read is None or read.ordered is not None:
            return
        if read.answers is None:
            if answer.refusal == READS_ARE_ORDERED:
                self._start(number, read)
            elif answer.is_final:
                self._accept(number, "one member", answer)
            return
        read.responses.setdefault(member, answer)
        read.answers.update(read.responses, read.asked - len(read.responses), self._now_ms)
        if (accepted := read.answers.accepted) is not None:
            # Heights are not compared, so the read takes effect at the correct member that has executed most.
            correct = (each for sender, each in read.responses.items() if sender not in self._context.checkers.suspects)
            height = max((each.height for each in correct if each.body == accepted.body), default=0)
            self._accept(number, "quorum", msgspec.structs.replace(accepted, height=height))
        elif read.answers.gives_up_at is not None:
            delay_ms = max(0, read.answers.gives_up_at - self._now_ms)
            self._context.events.after(delay_ms * 1_000, self._ask, number, read)

    def _accept(self, number: int, way: str, answer: AdminResponse) -> None:
        problem = answer.refusal
        self._finish(number, way, b"" if problem else decode_result(answer.body), answer.height, problem)

    # -- both -------------------------------------------------------------------------------------

    def _finish(self, number: int, way: str, answer: Result, height: int, problem: Reason | None) -> None:
        if isinstance(answer, CommandFailure):
            raise Violation(f"read failed: the state machine raised {answer.exception}")
        if problem:
            raise Violation(f"read failed: {problem.text}")
        read = self._open.pop(number)
        self._context.counters["reads"] += 1
        self._context.counters[f"reads: {way}"] += 1
        self._context.trace("q", self._number, number, height)
        self._context.checkers.read(read.request, answer, height, read.floor)
