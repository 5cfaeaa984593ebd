"""Client requests at one node: check them, submit them to the replica, and route the replies back.

Form, size and signature of a request are checked before it costs the other members anything. The client gets the reason
of a refusal.
"""

from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Protocol
from weakref import ref

import anyio
import anyio.lowlevel
import msgspec

from bftkit.client.admin_messages import AdminRequest, AdminResponse
from bftkit.core.epoch import Genesis
from bftkit.core.statement import SignedBytes
from bftkit.errors import FrameTooLarge, MalformedMessage, Rejected, WireError
from bftkit.execution.executor import Answer, Executor
from bftkit.execution.ordered_queries import is_well_formed
from bftkit.execution.requests import (
    OVERLOADED,
    SESSION_NOT_OPEN_YET,
    UNKNOWN_SESSION,
    AnyReply,
    AnyRequest,
    Busy,
    OpenSession,
    ReadReply,
    ReadRequest,
    SessionId,
    SessionOpened,
    SignedCommands,
    client_domain,
    decode_commands,
    decode_request,
    has_longer_command,
    missing_session_problem,
    request_claims,
    request_key,
    request_statement,
)
from bftkit.node.ingress.signature_workers import SignatureWorkers
from bftkit.observability.stage_times import StageTimes
from bftkit.replica.inputs import Submission
from bftkit.replica.outputs import Refuse
from bftkit.wire.auth import SignatureVerifier
from bftkit.wire.codec import Codec
from bftkit.wire.framing import Frame, FrameType, frame_header

MAX_TOKENS = 65_536
"""Newest submissions whose client is kept, to send it a refusal by the replica."""

LAGGING_RETRY_MS = 100
"""Delay before a client repeats a request with an unknown session: this node may lag behind the one that opened it."""

CLOSED_RETRY_MS = 1000
"""Delay before a client repeats a request that a stopping node has refused."""

AT_ONCE = 8
"""Requests of one client that are checked without a pause: each costs a signature verification."""
CLIENTS_AT_ONCE = 4
"""Clients that are served in one turn of the event loop. The others queue, so that messages of members go first."""

SUBMITTED_TOGETHER = 64
"""Accepted requests of one client after which they are submitted: larger submissions save the replica little."""

LITTLE_BYTES = 16_384
"""Longest request whose signature is left to worker processes: hashing a longer one costs more than verifying it."""

UNCHECKABLE = "the command cannot be checked"
"""Start of the refusal if a state machine's `check` raises another exception than `Rejected`."""


def check_problem(check: Callable[[bytes], None] | None, commands: Sequence[bytes]) -> str:
    """Return why a state machine's `check` rejects one of these commands; empty if it accepts all or does not exist."""
    if check is None:
        return ""
    for command in commands:
        try:
            check(command)
        except Rejected as refusal:
            return refusal.reason
        except Exception as error:
            return f"{UNCHECKABLE}: {error!r}"
    return ""


class ReplyChannel(Protocol):
    """Takes the replies to one client: a connection, or a client in this process. Must support weak references."""

    public_key: bytes

    def send(self, buffers: Sequence[bytes | memoryview]) -> bool:
        """Send whole frames without waiting; return False if they were dropped."""
        ...


AdminTake = Callable[[AdminRequest, Callable[[AdminResponse], None], Any], Awaitable[None]]
"""Takes an administrative request, the function to call with the answer, now or later, and the connection."""


class RequestCounters(msgspec.Struct):
    """Counts of the requests of all clients."""

    requests: int = 0
    commands: int = 0
    refused: int = 0
    last_refusal: str = ""
    oversized: int = 0
    """Replies that were too large for a frame; the client got an error instead."""


class RequestHandler:
    """Serves all clients of one node; a `ClientHandler` for the port that they connect to."""

    def __init__(
        self,
        genesis: Genesis,
        verifier: SignatureVerifier,
        submit: Callable[[tuple[Submission, ...]], Awaitable[None]],
        executor: Executor,
        check: Callable[[bytes], None] | None,
        workers: SignatureWorkers | None = None,
        *,
        overload_ms: Callable[[bytes, bytes, int], int] = lambda client, key, size: 0,
        on_admin: AdminTake | None = None,
    ) -> None:
        """Prepare; `submit` passes valid requests to the replica, `on_admin` answers the administrative ones.

        `genesis` is that of the group's first epoch.
        `overload_ms` returns after which delay a client may repeat a request of this key and length; 0 if it is
        accepted now.
        """
        self._limits = genesis.config.limits
        self.domain: bytes = client_domain(genesis)
        """What the signatures of clients are bound to."""
        self._verifier = verifier
        self._workers = workers or SignatureWorkers(verifier, 0)
        self._submit = submit
        self._executor = executor
        self._check = check
        self._overload_ms, self._on_admin = overload_ms, on_admin
        self._channels: dict[bytes, list[ReplyChannel]] = {}
        # Weak references: a closed connection must not stay in memory, with all its buffers, until its tokens expire.
        self._tokens: OrderedDict[int, tuple[ref[ReplyChannel], RequestId]] = OrderedDict()
        self._next_token = 0
        self._replies: Codec[Any] = Codec(AnyReply)
        self._asks: Codec[AdminRequest] = Codec(AdminRequest)
        self._answers: Codec[AdminResponse] = Codec(AdminResponse)
        self.counters: RequestCounters = RequestCounters()
        self.times: StageTimes = StageTimes()
        """Time that requests wait for their turn, and time spent on requests and replies."""
        self.depth: int = 0
        """Requests that wait for their turn."""
        self._turns = anyio.Semaphore(CLIENTS_AT_ONCE, fast_acquire=True)
        self.closed = ""
        """Why all requests are refused; empty while they are accepted."""

    def connect(self, channel: ReplyChannel) -> None:
        """Add a channel for the replies to its client."""
        self._channels.setdefault(channel.public_key, []).append(channel)

    def disconnect(self, channel: ReplyChannel) -> None:
        """Remove a client's channel."""
        left = [known for known in self._channels.get(channel.public_key, []) if known is not channel]
        if left:
            self._channels[channel.public_key] = left
        else:
            self._channels.pop(channel.public_key, None)

    @property
    def clients(self) -> int:
        """Return the number of connected clients."""
        return len(self._channels)

    async def take(self, channel: ReplyChannel, requests: Sequence[bytes | memoryview]) -> None:
        """Check encoded requests of one client and submit the valid ones; send refusals for the others.

        Only a few are checked in each turn of the event loop, so a client that sends many delays only other clients.
        """
        if not self.closed and self._workers.expects_many(len(requests)):
            await self._workers.preverify(self._claims(channel, requests))
        if not self.depth:
            self.times.first()
        self.depth += len(requests)
        waiting, accepted = deque(requests), list[Submission]()
        try:
            while waiting:
                async with self._turns:
                    some = [waiting.popleft() for _ in range(min(AT_ONCE, len(waiting)))]
                    self.depth -= len(some)
                    accepted += self._check_some(channel, some)
                    # Hold the semaphore until the event loop has turned, or all clients would be served in this turn.
                    await anyio.lowlevel.checkpoint()
                if len(accepted) >= SUBMITTED_TOGETHER or (accepted and not waiting):
                    await self._submit(tuple(accepted))
                    accepted.clear()
        finally:
            self.depth -= len(waiting)

    def _check_some(self, channel: ReplyChannel, requests: Sequence[bytes | memoryview]) -> list[Submission]:
        """Return the submissions of valid requests; send refusals for the others."""
        self.times.take(len(requests))
        try:
            checked = [self._check_one(channel, data) for data in requests]
            return [submission for submission in checked if submission is not None]
        finally:
            self.times.done()

    def _check_one(self, channel: ReplyChannel, data: bytes | memoryview) -> Submission | None:
        request = self._decode(data)
        self.counters.requests += 1
        key = request_key(request)
        # Before the signature is verified: under overload, a refusal must cost less than the request.
        busy_ms = 0 if self.closed else self._overload_ms(channel.public_key, key, len(data))
        if busy_ms:
            self._refuse(channel, request_id(request), OVERLOADED, busy_ms)
            return None
        problem = self.closed or self._problem(channel, request)
        if problem:
            retry_ms = LAGGING_RETRY_MS if problem in (UNKNOWN_SESSION, SESSION_NOT_OPEN_YET) else 0
            self._refuse(channel, request_id(request), problem, CLOSED_RETRY_MS if self.closed else retry_ms)
            return None
        count = request.count if isinstance(request, SignedCommands) else 1
        self.counters.commands += count
        return Submission(self._token(channel, request), key, bytes(data), count, channel.public_key)

    def _claims(self, channel: ReplyChannel, requests: Iterable[bytes | memoryview]) -> list[SignedBytes]:
        """Return the signatures of short requests that are not refused for overload: verifying ahead pays for them."""
        short = list[AnyRequest]()
        for data in requests:
            if len(data) <= LITTLE_BYTES:
                with suppress(msgspec.DecodeError, RecursionError):  # `_check_one` raises the error
                    request = decode_request(data)
                    if not self._overload_ms(channel.public_key, request_key(request), 0):
                        short.append(request)
        return list(request_claims(short, self.domain, self._executor.sessions.owner_of))

    def _decode(self, data: bytes | memoryview) -> AnyRequest:
        try:
            return decode_request(data)
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedMessage(f"not a request: {error}") from error

    def _problem(self, channel: ReplyChannel, request: AnyRequest) -> str:
        if isinstance(request, SignedCommands):
            problem = self._envelope_problem(channel, request)
            if problem:
                return problem
        elif request.public_key != channel.public_key:
            return "the request is signed with another key than the connection"
        elif isinstance(request, ReadRequest):
            if not is_well_formed(request):
                return "the nonce of a read has the wrong length"
            if len(request.request or b"") > self._limits.max_command_bytes:
                return f"a query is longer than {self._limits.max_command_bytes} bytes"
        # The signature comes last, because it costs more than all other checks.
        statement = request_statement(self.domain, request)
        if not self._verifier.verify(channel.public_key, statement, request.signature):
            return "the signature is not valid"
        return ""

    def _envelope_problem(self, channel: ReplyChannel, envelope: SignedCommands) -> str:
        if envelope.first < 1 or not 1 <= envelope.count <= self._limits.session_window or envelope.acknowledged < 0:
            return "the sequences are out of range"
        try:
            commands = decode_commands(envelope.commands)
        except (msgspec.DecodeError, RecursionError):
            return "the commands are not a list of byte strings"
        if len(commands) != envelope.count:
            return "the envelope does not hold as many commands as it says"
        longest = self._limits.max_command_bytes
        if has_longer_command(envelope, commands, longest):
            return f"a command is longer than {longest} bytes"
        problem = check_problem(self._check, commands)
        if problem:
            return problem
        # Read the height before the owner: the executor's thread may open the session in between.
        executed = self._executor.height
        owner = self._executor.sessions.owner_of(envelope.session)
        if self._executor.is_unverified:
            return SESSION_NOT_OPEN_YET
        if owner is None:
            return missing_session_problem(envelope.session, executed)
        # Requests are deduplicated by session and sequence: a request in another client's session would suppress its
        # own.
        return "" if owner == channel.public_key else "the session belongs to another client"

    def _token(self, channel: ReplyChannel, request: AnyRequest) -> int:
        self._next_token += 1
        self._tokens[self._next_token] = (ref(channel), request_id(request))
        if len(self._tokens) > MAX_TOKENS:
            self._tokens.popitem(last=False)
        return self._next_token

    def _refuse(self, channel: ReplyChannel, place: "RequestId", reason: str, retry_after_ms: int = 0) -> None:
        self.counters.refused += 1
        self.counters.last_refusal = reason
        self._send(channel, FrameType.REPLY, self._replies.encode(place.busy(reason, retry_after_ms)))

    def on_refuse(self, refuse: Refuse) -> None:
        """Send a client the replica's refusal of its request."""
        known = self._tokens.pop(refuse.token, None)
        channel = None if known is None else known[0]()
        if known is not None and channel is not None:
            self._refuse(channel, known[1], refuse.reason, refuse.retry_after_ms)

    def answer(self, answers: Sequence[Answer]) -> None:
        """Send the replies of executed batches, with one write for each client."""
        was_idle = self.times.resume()
        frames: dict[bytes, list[bytes]] = {}
        for answer in answers:
            if answer.public_key in self._channels:
                frames.setdefault(answer.public_key, []).append(self._reply_frame(answer.reply))
        for public_key, buffers in frames.items():
            # A reply does not name the connection of its request, and a client may have several.
            for channel in self._channels[public_key]:
                channel.send(buffers)
        if was_idle:
            self.times.done()

    def _reply_frame(self, reply: AnyReply) -> bytes:
        """Return a reply as a frame; if it is too large, return an error for its client instead."""
        payload = self._replies.encode(reply)
        try:
            return frame_header(FrameType.REPLY, len(payload)) + payload
        except FrameTooLarge as error:
            self.counters.oversized += 1
            payload = self._replies.encode(request_id(reply).busy(str(error), 0))
            return frame_header(FrameType.REPLY, len(payload)) + payload

    def _send(self, channel: ReplyChannel, kind: FrameType, payload: bytes) -> None:
        channel.send([frame_header(kind, len(payload)) + payload])

    async def take_frames(self, channel: ReplyChannel, frames: Sequence[Frame]) -> None:
        """Handle client and administrative requests of a connection; the caller closes it on a WireError."""

        def reply(answer: AdminResponse) -> None:
            self._send(channel, FrameType.ADMIN_REPLY, self._answers.encode(answer))

        requests = [frame.payload for frame in frames if frame.type == FrameType.REQUEST]
        if requests:
            await self.take(channel, requests)
        for frame in frames:
            if frame.type == FrameType.ADMIN and self._on_admin is not None:
                await self._on_admin(self._asks.decode(frame.payload), reply, channel)
            elif frame.type != FrameType.REQUEST:
                raise WireError(f"a client does not send frames of type {frame.type}")


class RequestId(msgspec.Struct, frozen=True, gc=False):
    """Identifies a request to its client: session and first sequence, or the nonce of a read; empty for OpenSession."""

    session: SessionId = (0, 0)
    first: int = 0
    nonce: bytes = b""
    count: int = 0

    def busy(self, reason: str, retry_after_ms: int) -> Busy:
        """Return the refusal of the request."""
        return Busy(self.session, self.first, reason[:200], retry_after_ms, self.nonce, self.count)


def request_id(message: AnyRequest | AnyReply) -> RequestId:
    """Return the identifier of a request, from the request or from a reply to it."""
    match message:
        case OpenSession() | SessionOpened():
            return RequestId()
        case ReadRequest() | ReadReply():
            return RequestId(nonce=message.nonce)
    return RequestId(message.session, message.first, count=message.count)
