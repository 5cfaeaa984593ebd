"""Dispatch the frames received from clients.

Commands go to the member, and admin requests go to the admin handler.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from bftkit.app.execution.requests import OVERLOADED
from bftkit.client.admin_messages import CONFIRMATION, AdminRequest, AdminResponse, AnyQuery, Listen
from bftkit.core.ids import canonical
from bftkit.node.frontend.client_listener import ClientConnection, reply_frame
from bftkit.node.monitoring.traces import MemberTraces
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.replication.member.effects import Connection, Disconnect, PauseClient, Respond
from bftkit.replication.member.requests import ClientRequests
from bftkit.replication.replica.outputs import SendConfirmation

Reply = Callable[[AdminResponse], None]
"""A callback that receives the response to an admin request."""


class Administration(Protocol):
    """The interface for answering admin requests from clients."""

    def read(self, number: int, query: AnyQuery, reply: Reply, asker: ClientConnection) -> None:
        """Start a query whose result will be passed to `reply`."""
        ...

    async def take_admin(self, ask: AdminRequest, reply: Reply, asker: ClientConnection) -> None:
        """Answer an admin request other than a read."""
        ...

    def release(self, asker: Any) -> None:
        """Release the long polls of a closed connection."""
        ...


class ClientFrames:
    """A `ClientHandler` that dispatches requests from remote clients and the in-process client."""

    def __init__(
        self,
        requests: ClientRequests,
        wake: Callable[[], None],
        admin: Administration,
        start_task: Callable[..., None],
        traces: MemberTraces | None,
    ) -> None:
        """Initialize the dispatcher.

        `wake` schedules the member to process its inputs, and `start_task` spawns a task in the node's task group.
        """
        self.requests = requests
        self._traces = traces
        self._wake = wake
        self._admin = admin
        self._start_task = start_task
        self._pauses = Counter[Any]()
        """Number of outstanding pause requests for each connection.

        Reading resumes when the count drops to zero.
        """

    def connect(self, connection: ClientConnection) -> None:
        """Register the connection of a remote client."""
        self.requests.connect(connection, connection.sender_role, connection.meter)

    def performers(self) -> dict[type[Any], Callable[[Any], None]]:
        """Return the handlers for the member's client-related effects, by effect type."""
        return {
            Respond: _respond,
            SendConfirmation: _send_confirmation,
            PauseClient: lambda effect: self._pause(effect.connection, is_paused=effect.is_paused),
            Disconnect: _disconnect,
        }

    def disconnect(self, connection: Connection) -> None:
        """Discard the state kept for a closed connection."""
        self.requests.disconnect(connection)
        self._pauses.pop(connection, None)
        self._admin.release(connection)

    def take(self, connection: Connection, requests: Sequence[bytes | memoryview]) -> None:
        """Queue encoded client requests for the member to process."""
        self.requests.receive(connection, requests)
        self._wake()

    def take_notes(self, connection: Connection, notes: Sequence[bytes | memoryview]) -> None:
        """Record the trace contexts of queued or upcoming requests.

        The contexts are dropped if tracing is disabled.
        """
        if self._traces is not None:
            for note in notes:
                self._traces.on_client_note(connection, note)

    def take_frames(self, connection: ClientConnection, frames: list[Frame]) -> None:
        """Handle frames received from a client.

        Raises:
            WireError: A frame is malformed. The caller must close the connection.
        """
        connection.costs.current[connection.holder].requests += len(frames)
        if connection.is_backlogged:
            self._pause(connection, is_paused=True)
            self._start_task(self._answer, connection, [])
        requests = [frame.payload for frame in frames if frame.type is FrameType.REQUEST]
        if requests:
            self.take(connection, requests)
        if len(requests) == len(frames):
            return
        if self._traces is not None:
            self.take_notes(connection, [frame.payload for frame in frames if frame.type is FrameType.TRACE])
        asks = []
        others = (frame for frame in frames if frame.type not in (FrameType.REQUEST, FrameType.TRACE))
        for ask in connection.authorized_requests(others):
            if isinstance(ask.operation, Listen):
                self.requests.listen(connection, ask.operation.tag, one_suffices=ask.operation.one_suffices)
            elif isinstance(ask.operation, AnyQuery):
                self._admin.read(ask.id, ask.operation, partial(_reply, connection), connection)
            else:
                asks.append(ask)
        if asks:
            self._pause(connection, is_paused=True)
            self._start_task(self._answer, connection, asks)

    async def _answer(self, connection: ClientConnection, asks: list[AdminRequest]) -> None:
        """Answer admin requests in order, no faster than the client reads the responses.

        Afterwards, the pause that the caller placed on the connection is released.
        """
        await connection.wait_for_reader()
        for ask in asks:
            if connection.reason is not None:
                break
            await connection.quota.perform(
                type(ask.operation), partial(self._take_admin, connection, ask), connection.charge
            )
            await connection.wait_for_reader()
        self._pause(connection, is_paused=False)

    async def _take_admin(self, connection: ClientConnection, ask: AdminRequest) -> None:
        if connection.reason is None:
            await self._admin.take_admin(ask, partial(_reply, connection), connection)

    def _pause(self, connection: Any, *, is_paused: bool) -> None:
        self._pauses[connection] += 1 if is_paused else -1
        if self._pauses[connection] > 0:
            connection.pause_reading()
        else:
            del self._pauses[connection]
            connection.resume_reading()


def _respond(effect: Any) -> None:
    effect.connection.send(effect.frames)
    if effect.refusals:
        _count_refusals(effect.connection, effect.refusals)


def _disconnect(effect: Any) -> None:
    effect.connection.close(effect.reason)
    _count_refusals(effect.connection, 1)


def _count_refusals(connection: Connection, count: int) -> None:
    if isinstance(connection, ClientConnection):  # otherwise it belongs to the embedding program
        connection.costs.current[connection.holder].refusals += count


def _send_confirmation(effect: SendConfirmation) -> None:
    if (connection := effect.requester()) is not None:
        connection.send(
            [reply_frame(FrameType.ADMIN_REPLY, AdminResponse(CONFIRMATION, canonical(effect.confirmation)))]
        )


def _reply(connection: ClientConnection, answer: AdminResponse) -> None:
    if answer.refusal is not None and answer.refusal.counts_against_client:
        _count_refusals(connection, 1)
    if not connection.send([reply_frame(FrameType.ADMIN_REPLY, answer)]):
        # Clients retry admin requests only after a response, so send a short refusal instead.
        connection.notify(reply_frame(FrameType.ADMIN_REPLY, AdminResponse(answer.id, refusal=OVERLOADED)))
