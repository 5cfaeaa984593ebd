"""The client-facing side of a simulated member, including the false replies that Byzantine members send."""

from typing import Any

from bftkit.app.execution.executor import Executor
from bftkit.app.execution.requests import AnyReply, Busy, decode_request
from bftkit.app.execution.sessions import TAG_BYTES
from bftkit.client.admin_messages import AdminResponse
from bftkit.node.frontend.local_reads import query_state
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import HEADER_BYTES
from bftkit.replication.member import effects
from bftkit.replication.member.member import MemberMachine
from bftkit.replication.member.reads import Read
from bftkit.testing.byzantine.client_replies import false_replies
from bftkit.testing.checks.safety import Violation
from bftkit.testing.sim.client_links import ClientLinks, Line
from bftkit.testing.sim.member_context import SimulatedMemberContext

PREMATURE_REPLIES = 0.3
"""Fraction of requests that a Byzantine member answers before they are executed."""

FALSE_REPLIES = 0.5
"""Fraction of replies that a Byzantine member falsifies."""

STALE_ANSWERS = 0.7
"""Fraction of reads that a Byzantine member answers from the oldest state in the group."""

_replies: Codec[Any] = Codec(AnyReply)


class SimulatedFrontend:
    """Serves client connections for one incarnation of a simulated member."""

    def __init__(
        self, node: SimulatedMemberContext, links: ClientLinks, member: MemberMachine, executor: Executor
    ) -> None:
        self._node = node
        self._links = links
        self._member = member
        self._requests = member.requests
        self.executor = executor
        self._lines: set[Line] = set()
        for line in links.lines:
            self.listen(line)

    def listen(self, line: Line) -> None:
        """Register a client connection if it is new, and subscribe it to the client's replies."""
        if line not in self._lines:
            self._lines.add(line)
            self._requests.connect(line)
        tag = b"\xff" * TAG_BYTES if line.is_for_copies else line.client.tag
        self._requests.listen(line, tag, one_suffices=line.client.one_suffices)

    def performers(self) -> dict[type, Any]:
        """Return the handler for each type of client-facing effect."""
        return {
            effects.Respond: self._respond,
            effects.RunQueries: self._run_queries,
            effects.RefuseRead: self._refuse_read,
            effects.Disconnect: self._disconnect,
            effects.Announce: lambda effect: self._links.announce(self._node.index, is_available=not effect.problem),
            # Simulated clients have few requests in flight, and keep their contact whichever member leads.
            **dict.fromkeys((effects.PauseClient, effects.AnnounceLead), lambda effect: None),
            effects.StillReading: lambda effect: None,  # no simulated query takes time
        }

    def submit(self, line: Line, data: bytes) -> None:
        """Queue an encoded client request for the member to process."""
        node = self._node
        self._requests.receive(line, (data,))
        byzantine = node.context.choices.byzantine
        if node.behaviour is not None and byzantine.chance("answers beforehand", node.index, PREMATURE_REPLIES):
            node.context.hits["invented answers"] += 1
            reply = byzantine.among("beforehand", node.index, false_replies(decode_request(data)))
            self._links.answer(node.index, line.client, reply)

    def _respond(self, effect: effects.Respond) -> None:
        node, line = self._node, effect.connection
        byzantine = node.context.choices.byzantine
        for frame in effect.frames:
            reply = _replies.decode(frame[HEADER_BYTES:])
            if isinstance(reply, Busy):
                node.context.counters[f"refused: {reply.reason.text}"] += 1
            lies = false_replies(reply) if node.behaviour is not None and not isinstance(reply, Busy) else ()
            if lies and byzantine.chance("lies to clients", node.index, FALSE_REPLIES):
                node.context.hits["invented answers"] += 1
                reply = byzantine.among("lie", node.index, lies)
            if isinstance(line, Line) and not line.is_for_copies:
                self._links.answer(node.index, line.client, reply)

    def _disconnect(self, effect: effects.Disconnect) -> None:
        if effect.connection.public_key not in self._node.context.checkers.hostile_clients:
            raise Violation(
                f"unexpected disconnection: n{self._node.index} disconnects a correct client: {effect.reason}"
            )

    def read(self, read: Read) -> None:
        """Queue a read for the member to process.

        A Byzantine member may instead answer immediately from a stale state.
        """
        node = self._node
        client, number, query = read.reader
        if node.behaviour is None or not node.context.choices.byzantine.chance("reads", node.index, STALE_ANSWERS):
            self._member.read(read)
            return
        node.context.hits["invented answers"] += 1
        self._links.answer_read(node.index, client, query_state(self._links.oldest_state(), query).answer(number))

    def _run_queries(self, effect: effects.RunQueries) -> None:
        for client, number, query in effect.readers:
            self._links.answer_read(self._node.index, client, query_state(self.executor, query).answer(number))
        self._member.done(effects.Queried(effect.readers))

    def _refuse_read(self, effect: effects.RefuseRead) -> None:
        client, number, _ = effect.reader
        self._links.answer_read(self._node.index, client, AdminResponse(number, refusal=effect.reason))
