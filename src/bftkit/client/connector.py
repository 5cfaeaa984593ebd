"""The `Connector` protocol, which links a client to its replicas, and its network implementation."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Protocol

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskGroup, TaskStatus

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.admin_messages import AdminResponse
from bftkit.core.epoch import EpochConfig, Limits
from bftkit.core.limits import longest_reply
from bftkit.core.membership import Member
from bftkit.errors import BftkitError, HandshakeRefused, WireError
from bftkit.host.clock import SystemClock
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.record import AddressRecord
from bftkit.host.network.authenticator import NotDialled
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.dialer import RedialDelays, keep_connected
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import Frame, FrameType, frame_header
from bftkit.protocol.wire.handshake import REVOKED
from bftkit.protocol.wire.pieces import PieceJoiner
from bftkit.protocol.wire.trace_note import note_frame

_responses: Codec[AdminResponse] = Codec(AdminResponse)

_type_of = attrgetter("type")

FIRST_RECORDS_S = 1.0
"""Seconds to wait for updated address records before reporting a member as unreachable."""

NO_ANSWER = Reason(RefusalCode.NO_ANSWER, "no answer in time")
"""The reason reported for a replica that has not responded although no connection attempt has failed."""


class ClientSink(Protocol):
    """The callbacks through which a connector notifies its client.

    None of them may block.
    """

    limits: Limits
    """The limits of the latest known epoch."""

    @property
    def newest_config(self) -> EpochConfig | None:
        """The configuration that the latest verified epoch transition leads to, or None if there is none."""
        ...

    def use_limits(self, limits: Limits) -> None:
        """Apply a new epoch's limits."""
        ...

    def on_up(self, replica: int) -> None:
        """Handle a new connection to a replica."""
        ...

    def on_down(self, replica: int, reason: Reason) -> None:
        """Handle a lost connection or a failed connection attempt."""
        ...

    def on_replies(self, replica: int, payloads: Sequence[bytes | memoryview]) -> None:
        """Handle encoded `AnyReply`s.

        Raises:
            MalformedMessage: A reply cannot be decoded.
        """
        ...

    def on_piece(self, replica: int) -> None:
        """Handle the arrival of one fragment of a long reply."""
        ...

    def on_answer(self, replica: int, answer: AdminResponse) -> None:
        """Handle the response to an `AdminRequest`, or a notification."""
        ...


class Connector(Protocol):
    """The transport that sends requests to replicas by index and passes their replies to a `ClientSink`."""

    async def run(self, sink: ClientSink, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Connect to the replicas and stay connected until cancelled.

        `task_status.started()` may be called before any replica is reachable.

        Raises:
            NotReady: The cluster cannot be reached at all. This is raised only before `started()`.
        """
        ...

    def send(self, replica: int, requests: Sequence[bytes]) -> None:
        """Send encoded `AnyRequest`s to a replica without waiting.

        If the replica is unreachable, the requests are dropped, because sessions retransmit them.
        """
        ...

    def send_notes(self, replica: int, notes: Sequence[bytes]) -> None:
        """Send encoded `TraceNote`s ahead of their requests, without waiting."""
        ...

    def ask(self, replica: int, question: bytes) -> bool:
        """Send an encoded `AdminRequest`.

        Returns:
            False if the replica is unreachable.
        """
        ...

    def follow(self, members: Sequence[Member], changed: Sequence[int]) -> None:
        """Connect to the members of a new epoch.

        Args:
            members: The new epoch's members, by index.
            changed: The indices whose member or key has changed.
        """
        ...


class Reachability:
    """Which replicas a client is connected to, and why it cannot reach the others."""

    def __init__(self, names: Sequence[str]) -> None:
        self.names: tuple[str, ...] = tuple(names)
        """Names of the replicas, by index."""
        self.slow: dict[int, Reason | None] = {}
        """What each connected replica last reported about slow application code."""
        self.connected: set[int] = set()
        """The replicas that are currently connected."""
        self._failures: dict[int, Reason] = {}

    def on_up(self, replica: int) -> None:
        """Record that a replica is connected."""
        self.connected.add(replica)
        self._failures.pop(replica, None)

    def on_down(self, replica: int, reason: Reason) -> None:
        """Record why a replica is not connected."""
        self.connected.discard(replica)
        self._failures[replica] = reason

    def replace(self, names: Sequence[str], changed: Sequence[int]) -> None:
        """Switch to a new epoch's member names, and reset the connection state at the changed indices."""
        self.names = tuple(names)
        for replica in changed:
            self.connected.discard(replica)
            self._failures.pop(replica, None)

    @property
    def all_tried(self) -> bool:
        """Whether every replica is either connected or known to be unreachable."""
        return len(self.connected) + len(self._failures) == len(self.names)

    def problem_of(self, replica: int) -> Reason:
        """Return the reason why a replica has not answered."""
        return self._failures.get(replica, NO_ANSWER)

    def revocations(self) -> list[str]:
        """Return the refusal messages from replicas that report the client's certificate as revoked."""
        return [reason.text for reason in self._failures.values() if reason.code is RefusalCode.REVOKED]

    def problems(self) -> list[str]:
        """Return an error message for each unreachable replica."""
        return [f"{self.names[replica]}: {reason.text}" for replica, reason in sorted(self._failures.items())]


Dial = Callable[[Member], Awaitable[FramedConnection]]
"""A function that opens an authenticated connection to a replica, raising `BftkitError` or `OSError` on failure."""


class _Link:
    """The connection to the replica at one index.

    A new object is created when the index is reassigned.
    """

    def __init__(self, replica: int, member: Member) -> None:
        self.replica = replica
        self.member = member
        self.connection: FramedConnection | None = None
        self.scope = anyio.CancelScope()


class RemoteConnector:
    """A `Connector` that maintains one network connection to each replica."""

    def __init__(
        self,
        members: Sequence[Member],
        dial: Dial,
        book: AddressBook,
        learners: Sequence[Member],
        introduce: Callable[[ClientSink], Awaitable[None]] | None = None,
    ) -> None:
        """Create the connector without connecting.

        Args:
            members: The members to connect to, by index.
            dial: Connects to a member at the addresses in `book`.
            book: The address book, which this connector updates with the records that replicas send.
            learners: The learners of the latest known epoch, which may have been promoted since.
            introduce: Runs seed discovery before any member is dialled (see `introduction`).
        """
        self.book = book
        """The known member addresses."""
        self._seed_learners = [learner for learner in learners if learner.name in book.peers]
        self._untried = {member.name for member in (*members, *self._seed_learners)}
        self._informed: anyio.Event | None = None
        """An event that is set once address records arrive from a replica, or are no longer expected soon."""
        self.dial: Dial = dial
        self._introduce = introduce
        self._members = tuple(members)
        self._links: dict[int, _Link] = {}
        self._sink: ClientSink | None = None
        self._tasks: TaskGroup | None = None

    async def run(self, sink: ClientSink, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Maintain all connections until cancelled.

        If seed discovery fails, the next call skips that step.
        """
        introduce, self._introduce = self._introduce, None
        if introduce is not None:
            await introduce(sink)
        async with anyio.create_task_group() as tasks:
            self._tasks, self._sink, self._informed = tasks, sink, anyio.Event()
            for learner in self._seed_learners:
                tasks.start_soon(self._ask_for_records, learner)
            self.follow(self._members, range(len(self._members)))
            task_status.started()

    def follow(self, members: Sequence[Member], changed: Sequence[int]) -> None:
        """Replace the connections at the `changed` indices with connections to the new members."""
        self._members = tuple(members)
        # `run` will connect to the members that are stored now.
        if self._tasks is None or self._sink is None:
            return
        for replica in changed:
            if replica in self._links:
                self._links.pop(replica).scope.cancel()
            if replica < len(members):
                self._links[replica] = _Link(replica, members[replica])
                self._tasks.start_soon(self._keep, self._links[replica], self._sink)

    async def _keep(self, link: _Link, sink: ClientSink) -> None:
        def on_failure(error: BftkitError | OSError) -> None:
            # Another member may have this index by now, and a failure of the previous one says nothing about it.
            if not link.scope.cancel_called:
                code = RefusalCode.NOT_DIALLED if isinstance(error, NotDialled) else RefusalCode.UNAVAILABLE
                if isinstance(error, HandshakeRefused) and error.key == REVOKED:
                    code = RefusalCode.REVOKED
                sink.on_down(link.replica, Reason(code, str(error) or type(error).__name__))

        with link.scope:
            await keep_connected(
                partial(self._connect, link.member, sink),
                lambda connection: self._serve(link, connection, sink),
                on_failure,
                SystemClock(),
                RedialDelays(),
            )

    async def _connect(self, member: Member, sink: ClientSink) -> FramedConnection:
        """Dial a member.

        While the client is opening, retry once if another member supplies a newer address.
        """
        if self._informed is None or self._informed.is_set():
            return await self.dial(member)
        known = self.book.candidates(member.name, member.public_key)
        try:
            return await self.dial(member)
        except BftkitError:
            self._on_tried(member)
            with anyio.move_on_after(FIRST_RECORDS_S):
                await self._informed.wait()
            self._informed.set()
            if set(self.book.candidates(member.name, member.public_key)) <= set(known):
                raise
        return await self.dial(member)

    async def _ask_for_records(self, learner: Member) -> None:
        """Fetch address records from a learner listed in `[peers]`, which may be the only reachable replica."""

        def on_addresses(records: tuple[AddressRecord, ...]) -> None:
            self._on_addresses(learner, records)
            connection.close("the client has the addresses")

        # Without its records, the members are dialled at the known addresses, and their failures are reported.
        with suppress(BftkitError):
            connection = await self.dial(learner)
            await connection.run(lambda frames: None, on_addresses)
        self._on_tried(learner)

    def _on_tried(self, member: Member) -> None:
        self._untried.discard(member.name)
        if not self._untried and self._informed is not None:
            self._informed.set()

    def _on_addresses(self, sender: Member, records: tuple[AddressRecord, ...]) -> None:
        self.book.offer(sender.name, records)
        if self._informed is not None:
            self._informed.set()

    async def _serve(self, link: _Link, connection: FramedConnection, sink: ClientSink) -> None:
        try:
            if not link.scope.cancel_called:
                link.connection = connection
                sink.on_up(link.replica)
            await connection.run(
                partial(self._deliver, link, sink, PieceJoiner()), partial(self._on_addresses, link.member)
            )
        finally:
            link.connection = None
        if not link.scope.cancel_called:
            code = RefusalCode.REVOKED if connection.refusal_key == REVOKED else RefusalCode.UNAVAILABLE
            sink.on_down(link.replica, Reason(code, connection.reason or ""))

    def _deliver(self, link: _Link, sink: ClientSink, pieces: PieceJoiner, frames: list[Frame]) -> None:
        for frame in frames:
            if frame.type is FrameType.PIECE or pieces.received is not None:
                frames = pieces.join(frames, longest_reply(sink.limits))
                sink.on_piece(link.replica)
                break
        # Deliver all replies from one read in one call, so that the client can send follow-up requests in one write.
        # Keep notifications in order, because they determine the epoch of the replies that follow.
        try:
            for kind, run in groupby(frames, _type_of):
                # Cancellation takes effect later. Until then, frames of a member that has lost its index must not be
                # credited to its successor.
                if kind is FrameType.REPLY and self._links.get(link.replica) is link:
                    sink.on_replies(link.replica, [frame.payload for frame in run])
                for frame in run if kind is FrameType.ADMIN_REPLY else ():
                    if self._links.get(link.replica) is link:
                        sink.on_answer(link.replica, _responses.decode(frame.payload))
        except BftkitError as error:
            raise WireError(str(error)) from error

    def _connection(self, replica: int) -> FramedConnection | None:
        link = self._links.get(replica)
        return None if link is None else link.connection

    def send(self, replica: int, requests: Sequence[bytes]) -> None:
        """Send encoded requests in one write."""
        connection = self._connection(replica)
        if connection is not None:
            buffers: list[bytes | memoryview] = []
            for request in requests:
                buffers += (frame_header(FrameType.REQUEST, len(request)), request)
            connection.send(buffers)

    def send_notes(self, replica: int, notes: Sequence[bytes]) -> None:
        """Send encoded trace notes in one write."""
        connection = self._connection(replica)
        if connection is not None:
            connection.send([note_frame(note) for note in notes])

    def ask(self, replica: int, question: bytes) -> bool:
        """Send an encoded `AdminRequest`.

        Returns:
            False if the replica is unreachable.
        """
        connection = self._connection(replica)
        return connection is not None and connection.send((frame_header(FrameType.ADMIN, len(question)), question))


class ObserverConnector(RemoteConnector):
    """Maintains a single connection to a trusted observer, which has index 0 in every epoch."""

    def __init__(
        self,
        name: str,
        dial: Dial,
        book: AddressBook,
        dial_observer: Callable[[ClientSink], Awaitable[FramedConnection]],
    ) -> None:
        self.observer: Member = Member(name, b"")
        """A placeholder `Member` that represents the observer."""
        super().__init__((self.observer,), dial, book, ())
        self._dial_observer = dial_observer

    async def _connect(self, member: Member, sink: ClientSink) -> FramedConnection:
        return await self._dial_observer(sink)
