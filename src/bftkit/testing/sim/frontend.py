"""The client frontend of a simulated member: it checks requests, and answers reads from one member alone."""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.client.admin_messages import AdminRequest, AdminResponse
from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.core.statement import VerifySignature
from bftkit.execution.executor import Answer, Executor
from bftkit.execution.requests import (
    AnyRequest,
    SignedCommands,
    decode_commands,
    decode_request,
    missing_session_problem,
    request_key,
    request_statement,
)
from bftkit.node.frontend.local_reads import query_state
from bftkit.node.frontend.request_handler import LAGGING_RETRY_MS, check_problem
from bftkit.replica.inputs import Submission, Submitted
from bftkit.replica.sync.read_index import TOKEN_BITS, ReadQueue
from bftkit.testing.byzantine.client_replies import false_replies
from bftkit.testing.checks.safety import Violation
from bftkit.testing.checks.tagged_machine import TaggedMachine
from bftkit.testing.sim.client_links import ClientLinks
from bftkit.testing.sim.member_context import MemberContext

TICK_US = 50_000
"""How often waiting reads are checked for a timeout, while there are any."""

PREMATURE_REPLIES = 0.3
"""Share of requests that a Byzantine member answers before they are executed."""

_asks: msgspec.msgpack.Decoder[AdminRequest] = msgspec.msgpack.Decoder(AdminRequest)


class SimulatedFrontend:
    """The frontend of one incarnation of a member. The queue of reads is the product's own."""

    def __init__(
        self,
        member: MemberContext,
        links: ClientLinks,
        readable_position: Callable[[int], int],
        executor: Executor,
        machine: TaggedMachine,
        verify: VerifySignature,
        domain: bytes,
    ) -> None:
        self._member = member
        self._links = links
        self._readable_position = readable_position
        self._executor = executor
        self._machine = machine
        self._verify = verify
        self._domain = domain
        random = member.context.choices.random("readers", member.instance, member.incarnation)
        self._readers: ReadQueue[tuple[bytes, AdminRequest]] = ReadQueue(random.getrandbits(TOKEN_BITS))
        self._ticking = False

    @property
    def readers(self) -> int:
        """Return how many reads wait."""
        return len(self._readers)

    def submit(self, token: int, data: bytes) -> None:
        """Check an encoded request as the request handler does, and pass it to the replica."""
        member = self._member
        request = decode_request(data)
        if isinstance(request, SignedCommands):
            problem = self._check_commands(request)
            if problem:
                self._links.refuse(member.index, token, problem)
                return
            session = self._executor.sessions.get(request.session)
            if session is None:
                problem = missing_session_problem(request.session, self._executor.height)
                self._links.refuse(member.index, token, problem, LAGGING_RETRY_MS)
                return
            public_key, count = session.public_key, request.count
        else:
            public_key, count = request.public_key, 1
        statement = request_statement(self._domain, request)
        # Simulated clients sign correctly, so an invalid signature is a bug and not an attack.
        if not self._verify(public_key, statement, request.signature):
            raise Violation("a client's signature is not valid")
        self._reply_prematurely(public_key, request)
        submission = Submission(token, request_key(request), data, count, public_key)
        member.turn(Submitted(member.clock.now_ms(), (submission,)))

    def _check_commands(self, envelope: SignedCommands) -> str:
        """Return why the state machine rejects these commands, or "". Only machines with a `check` method do so."""
        member = self._member
        check = getattr(self._machine, "check", None)
        if check is None:
            return ""
        commands = tuple(decode_commands(envelope.commands))
        problem = check_problem(check, commands)
        if member.honest:
            member.context.checkers.checked(member.index, commands, problem)
        return problem

    def _reply_prematurely(self, public_key: bytes, request: AnyRequest) -> None:
        """Let a Byzantine member answer a request that is not ordered yet."""
        member = self._member
        byzantine = member.context.choices.byzantine
        if member.behaviour is not None and byzantine.chance("answers beforehand", member.index, PREMATURE_REPLIES):
            member.context.hits["invented answers"] += 1
            reply = byzantine.among("beforehand", member.index, false_replies(request))
            self._links.answer(member.index, Answer(public_key, reply))

    def read(self, public_key: bytes, data: bytes) -> None:
        """Handle an encoded query from a client that reads from this member alone."""
        ask = _asks.decode(data)
        if not self._readers.has_room_for(public_key):
            self._reply(public_key, AdminResponse(ask.id, False, b"overloaded", 0, retry=True))
            return
        question = self._readers.add((public_key, ask), self._member.clock.now_ms(), public_key)
        if not self._ticking:
            self._ticking = True
            self._member.later(TICK_US, self._tick)
        self._ask(question)
        self.serve()

    def _ask(self, question: ReadIndexRequest | None) -> None:
        if question is not None:
            self._member.turn(question)

    def ready(self, answer: ReadIndexReady) -> ReadIndexRequest | None:
        """Handle the engine's read index; return the next request for one, if reads wait."""
        question = self._readers.ready(answer, self._member.clock.now_ms())
        self.serve()
        return question

    def ask_anew(self) -> ReadIndexRequest | None:
        """Return the request for a read index for all waiting reads, after an epoch has begun."""
        return self._readers.restart(self._member.clock.now_ms())

    def serve(self) -> None:
        """Answer the reads whose read index this member has executed."""
        executor = self._executor
        for public_key, ask in self._readers.due(self._readable_position(self._member.epoch_context.settings.epoch)):
            self._reply(public_key, query_state(executor, ask.body).answer(ask))

    def _tick(self) -> None:
        self._ticking = False
        late, question = self._readers.tick(self._member.clock.now_ms())
        for public_key, ask in late:
            self._reply(public_key, AdminResponse(ask.id, False, b"not in time", 0, retry=True))
        self._ask(question)
        if len(self._readers) and not self._ticking:
            self._ticking = True
            self._member.later(TICK_US, self._tick)

    def _reply(self, public_key: bytes, answer: Any) -> None:
        self._links.answer_read(self._member.index, public_key, answer)
