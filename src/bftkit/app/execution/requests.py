"""Requests that clients sign, and replies of replicas.

A client opens a session with an ordered request; the id of the session is the place of that request in the log (height,
index). Commands have sequence numbers from 1 within their session, and an envelope carries a run of them under one
signature. Each sequence number executes at most once, and exactly once if the client repeats the envelope until it has
an answer.

A read changes nothing, so it may run more than once and needs no session.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import MAX_ENVELOPE_COMMANDS
from bftkit.core.bounds import MAX_RESULT_BYTES, Number, Payload, PublicKey, Signature, Text, clipped
from bftkit.core.epoch import Genesis, Limits
from bftkit.core.ids import DECODE_ERRORS, LARGEST_NUMBER, canonical
from bftkit.core.limits import excess
from bftkit.core.statement import SignedBytes

NONCE_BYTES = 16
"""Length of the nonces in client requests."""

MAX_HOLDER_BYTES = 256
"""Maximum length of the holder of a session."""

LAST_SEQUENCE = LARGEST_NUMBER // 2
"""Highest sequence number with which an envelope may begin. Its end is then still a `Number`, as the state needs."""

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Holder = Annotated[bytes, Meta(max_length=MAX_HOLDER_BYTES)]
Commands = Annotated[list[Payload], Meta(max_length=MAX_ENVELOPE_COMMANDS)]

SessionId = tuple[Number, Number]
"""Height of the batch that opened the session, and the request's index in it."""

OBSERVERS_HOLDER = b"(observers)"
"""The holder of all sessions that are opened through observers. A member cannot know the certificate of such a client,
and an observer must not fill the share of another name. No certificate has this one."""


class ClientRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of the entries of a batch."""


# The tags are part of the log and of the protocol with clients, so they must not change.
class OpenSession(ClientRequest, frozen=True, tag=0):
    """Open a session. The same key and nonce return the same session for as long as it is open."""

    public_key: PublicKey
    """Ed25519 key that identifies the client."""
    nonce: Nonce
    """16 random bytes. Another nonce opens another session."""
    signature: Signature
    holder: Holder = b""
    """The name in the client's certificate, in whose share the session counts. The member that takes the request
    compares it with the connection."""


class CloseSession(ClientRequest, frozen=True, tag=3):
    """Remove all that the state holds of the sessions with this key and nonce. The client never uses them again."""

    public_key: PublicKey
    nonce: Nonce
    signature: Signature


class SignedCommands(ClientRequest, frozen=True, tag=1):
    """An envelope: a run of commands of one session, under one signature."""

    session: SessionId
    first: Annotated[int, Meta(ge=1, le=LAST_SEQUENCE)]
    """Sequence number of the first command, from 1. The others follow without a gap."""
    count: Annotated[int, Meta(ge=1, le=MAX_ENVELOPE_COMMANDS)]
    acknowledged: Number
    """The client has the results of every sequence up to this one, so replicas may delete them."""
    commands: msgspec.Raw
    """The encoded `Commands`: the signature covers these bytes."""
    signature: Signature


class ReadRequest(ClientRequest, frozen=True, tag=2):
    """Read the application's state after everything up to this place in the log."""

    public_key: PublicKey
    """Ed25519 key of the client that receives the answer."""
    nonce: Nonce
    """16 random bytes, new for each read, which identify it."""
    request: Payload | None
    """Argument for the application's `query`. None for a barrier: its answer is the last height at which a session
    was used, in decimal digits. No later command has changed the state."""
    signature: Signature


AnyRequest = OpenSession | SignedCommands | ReadRequest | CloseSession
"""Every kind of entry of a batch; the codec's union."""


class RefusalCode(IntEnum):
    """Why a replica refuses a request. The numbers are part of the protocol with clients."""

    INVALID = 0
    """No replica will ever serve the request: its form, size or signature is wrong, or it cannot have an answer."""
    UNCHECKABLE = 1
    """The state machine's `check` raised another exception than `Rejected`."""
    EXECUTED = 2
    """The commands were executed before, and their client has acknowledged the results."""
    READS_ARE_ORDERED = 3
    """The replica cannot find out whether its own state is recent: the read must go through the log."""
    OVERLOADED = 4
    """The replica has too much work."""
    UNAVAILABLE = 5
    """The replica cannot serve now: for example it stops, is frozen, lags, or has no vote."""
    UNKNOWN_SESSION = 6
    """The state does not show whether the commands were executed: their session was closed, or never existed."""
    SESSION_NOT_OPEN_YET = 7
    """The replica has not yet executed the batch that opens the session."""
    STALLED = 8
    """The event loop of the node is blocked, and another thread answers in its place."""
    NO_ANSWER = 9
    """Made by the client: the replica has not answered in time."""
    NOT_DIALLED = 10
    """Made by the client: it could not even connect to the replica's port."""
    STILL_READING = 11
    """No refusal: the state machine is busy with this query or an earlier one, and the answer will follow."""
    EVICTED = 14
    """The session was evicted, and none of the commands was executed in it or ever will be."""
    TOO_LONG = 15
    """The request is longer than the limits of the replica's epoch allow."""
    REVOKED = 16
    """Made by the client: the replica refuses its certificate, which the operators have revoked."""
    CHECKED = 17
    """A check of the application refuses a command in the present state. It may have passed in an earlier one."""


class Reason(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The reason of a refusal: programs decide by `code`, people read `text`."""

    code: RefusalCode
    text: Text

    def __post_init__(self) -> None:
        # The text may quote a client or the application, and its receiver must be able to decode it.
        msgspec.structs.force_setattr(self, "text", clipped(self.text))

    @classmethod
    def invalid(cls, text: str) -> "Reason":
        """Return a reason for which no replica will ever serve a request."""
        return cls(RefusalCode.INVALID, text)

    @classmethod
    def unavailable(cls, text: str) -> "Reason":
        """Return a reason for which this replica cannot serve a request now."""
        return cls(RefusalCode.UNAVAILABLE, text)

    @classmethod
    def too_long(cls, what: str, size: int, limits: Limits, setting: str = "max_command_bytes") -> "Reason":
        """Return the reason for which a request is refused that exceeds a limit."""
        return cls(RefusalCode.TOO_LONG, excess(what, size, limits, setting))

    @property
    def is_temporary(self) -> bool:
        """Return whether another replica, or this one later, may serve the same request."""
        return self.code not in _FINAL


# An unknown session is not among them: the replica may lag behind the one that opened it.
_FINAL = (
    RefusalCode.INVALID,
    RefusalCode.TOO_LONG,
    RefusalCode.UNCHECKABLE,
    RefusalCode.CHECKED,
    RefusalCode.EXECUTED,
    RefusalCode.READS_ARE_ORDERED,
)

OVERLOADED = Reason(RefusalCode.OVERLOADED, "overloaded")
UNKNOWN_SESSION = Reason(RefusalCode.UNKNOWN_SESSION, "the session is not known")
EVICTED = Reason(RefusalCode.EVICTED, "the session was evicted before these commands")
SESSION_NOT_OPEN_YET = Reason(RefusalCode.SESSION_NOT_OPEN_YET, "the session is not open here yet")
READS_ARE_ORDERED = Reason(RefusalCode.READS_ARE_ORDERED, "the read must be ordered in the log")
STILL_READING = Reason(RefusalCode.STILL_READING, "the query is running")


class ReplyMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of replies to clients. All correct replicas return equal replies to one request."""


class SessionOpened(ReplyMessage, frozen=True, tag=0):
    """The session that an `OpenSession` request opened."""

    nonce: Nonce
    session: SessionId


class SessionClosed(ReplyMessage, frozen=True, tag=5):
    """The state holds nothing any more of the sessions that a `CloseSession` request named."""

    nonce: Nonce


class CommandFailure(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The result of a command or query that raised an exception."""

    kind: Text
    """Name of the exception's type; empty for `Rejected`."""
    reason: Text = ""
    """The reason that a `Rejected` gives, or the limit that a result has exceeded."""

    @property
    def exception(self) -> str:
        """Return the name of the exception's type."""
        return self.kind or "Rejected"

    def __len__(self) -> int:
        """Return an upper bound of the encoded length, as results are counted in bytes."""
        return 4 * (len(self.kind) + len(self.reason)) + 8


Result = Annotated[bytes, Meta(max_length=MAX_RESULT_BYTES)] | CommandFailure
"""What the execution of one command returns."""

Results = Annotated[tuple[Result, ...], Meta(max_length=MAX_ENVELOPE_COMMANDS)]
"""The results of one envelope."""


class Reply(ReplyMessage, frozen=True, tag=1):
    """Results of an envelope, and the height of the batch in which it was executed.

    There are fewer than `count`, and at least one, if they have reached the session's budget. The client then sends the
    other commands in an envelope of their own, under the same sequences.
    """

    session: SessionId
    first: Number
    count: Number
    height: Number
    results: Results


class Deferred(ReplyMessage, frozen=True, tag=7):
    """No command of an envelope was executed this time: the client must acknowledge earlier results first.

    It then signs the envelope again. A copy of the old one may still be executed in place of that.
    """

    session: SessionId
    first: Number
    count: Number
    acknowledged: Number
    """That of the envelope, so that the client can ignore what replicas say about an older copy."""


class Refusal(ReplyMessage, frozen=True, tag=2):
    """The replicated state refuses these commands for good: this request will never execute."""

    session: SessionId
    first: Number
    count: Number
    reason: Reason

    @property
    def executed(self) -> bool:
        """Return whether the commands were executed before, and their results are acknowledged and deleted."""
        return self.reason.code is RefusalCode.EXECUTED


class Busy(ReplyMessage, frozen=True, tag=3):
    """One replica did not accept a request. Another replica may accept it, or the same one later."""

    session: SessionId
    first: Number
    reason: Reason
    retry_after_ms: Number = 0
    nonce: Annotated[bytes, Meta(max_length=NONCE_BYTES)] = b""
    """Nonce of the refused read; empty for other requests."""
    count: Number = 0
    """Number of commands in the refused envelope, since another envelope may begin with the same sequence; 0 if
    unknown."""


class ReadReply(ReplyMessage, frozen=True, tag=4):
    """The application's answer to a `ReadRequest`."""

    nonce: Nonce
    height: Number
    """Height of the state that was read: the last one of the position at which the read was ordered."""
    answer: Result
    problem: Reason | None = None
    """Why there is no answer, equal on every replica; None if there is one."""


MAX_REQUESTS = 1_024
"""Most requests in one batch. Each has a signature, so this bounds the work that one batch causes."""


def missing_session_problem(session: SessionId, executed: int) -> Reason:
    """Return why a replica that has executed `executed` heights does not know a session."""
    return UNKNOWN_SESSION if session[0] <= executed else SESSION_NOT_OPEN_YET


AnyReply = SessionOpened | SessionClosed | Reply | Deferred | Refusal | Busy | ReadReply
"""Every kind of reply; the codec's union."""

_result: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(Result)
_Requests = Annotated[list[AnyRequest], msgspec.Meta(max_length=MAX_REQUESTS)]
_requests: msgspec.msgpack.Decoder[list[AnyRequest]] = msgspec.msgpack.Decoder(_Requests)
_request: msgspec.msgpack.Decoder[AnyRequest] = msgspec.msgpack.Decoder(AnyRequest)
_commands: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(Commands)


def encode_result(result: Result) -> bytes:
    """Encode the answer to a query, for a response to an `AdminRequest`."""
    return msgspec.msgpack.encode(result)


def decode_result(data: bytes) -> Result:
    """Decode the answer to a query; raise `DECODE_ERRORS` if it is malformed."""
    return _result.decode(data)


def client_domain(first: Genesis) -> bytes:
    """Return the prefix that binds a client's signature to one cluster and group, given by its first genesis.

    It is the same in all epochs: a request that was signed before a reconfiguration is still valid after it. No other
    cluster has it, not even one with the same name, because the keys of the first members are part of it.
    """
    # Not `Genesis.digest`: operators may write the next engine into the genesis file that a client reads.
    return sha256(b"bftkit/client\x00" + first.cluster_digest()).digest()


def open_session_statement(domain: bytes, public_key: bytes, nonce: bytes, holder: bytes = b"") -> bytes:
    """Return the bytes that a client signs to open a session."""
    # Each kind of request has its own label, so the signature of one is never valid for another kind.
    return b"bftkit/open\x00" + domain + canonical((public_key, nonce, holder))


def close_session_statement(domain: bytes, public_key: bytes, nonce: bytes) -> bytes:
    """Return the bytes that a client signs to close a session."""
    return b"bftkit/close\x00" + domain + canonical((public_key, nonce))


def envelope_statement(
    domain: bytes, session: SessionId, first: int, count: int, acknowledged: int, commands: bytes | memoryview
) -> bytes:
    """Return the bytes that a client signs for a run of commands; `commands` is their encoded array."""
    digest = sha256(commands).digest()
    return b"bftkit/envelope\x00" + domain + canonical((session, first, count, acknowledged, digest))


def read_statement(domain: bytes, public_key: bytes, nonce: bytes, request: bytes | None) -> bytes:
    """Return the bytes that a client signs for a read. They bind the nonce to the request."""
    digest = None if request is None else sha256(request).digest()
    return b"bftkit/read\x00" + domain + canonical((public_key, nonce, digest))


def request_statement(domain: bytes, request: AnyRequest) -> bytes:
    """Return the bytes that the signature of a request covers."""
    if isinstance(request, SignedCommands):
        commands = memoryview(request.commands)
        return envelope_statement(domain, request.session, request.first, request.count, request.acknowledged, commands)
    if isinstance(request, OpenSession):
        return open_session_statement(domain, request.public_key, request.nonce, request.holder)
    if isinstance(request, CloseSession):
        return close_session_statement(domain, request.public_key, request.nonce)
    return read_statement(domain, request.public_key, request.nonce, request.request)


def request_claims(
    requests: Iterable[AnyRequest], domain: bytes, owner_of: Callable[[SessionId], bytes | None]
) -> Iterator[SignedBytes]:
    """Yield the signatures to verify in requests, in the order of the requests.

    Commands of a session that is not known have no signer. Replicas refuse them for that reason alone.
    """
    for request in requests:
        signer = owner_of(request.session) if isinstance(request, SignedCommands) else request.public_key
        if signer is not None:
            yield signer, request_statement(domain, request), request.signature


def request_key(request: AnyRequest) -> bytes:
    """Return bytes that identify a request, so that a replica does not put the same one into two batches."""
    if isinstance(request, SignedCommands):
        # The commands are not part of the key: of two envelopes with the same sequences only one can execute. But one
        # that acknowledges more may execute where the other is deferred.
        return canonical((request.session, request.first, request.count, request.acknowledged))
    kind = b"o" if isinstance(request, OpenSession) else b"c" if isinstance(request, CloseSession) else b"r"
    return kind + request.public_key + request.nonce


def decode_request(data: bytes | memoryview) -> AnyRequest:
    """Decode one request from a client; raise `DECODE_ERRORS` if it is malformed."""
    return _request.decode(data)


def decode_batch(blob: bytes | memoryview) -> list[AnyRequest]:
    """Decode all requests of a batch; raise `DECODE_ERRORS` if it is malformed or has more than `MAX_REQUESTS`."""
    return _requests.decode(blob)


def open_batch(blob: bytes | memoryview, count: int, *, reads: bool = False) -> list[tuple[AnyRequest, list[bytes]]]:
    """Return the requests of a batch, each with its commands; a malformed batch has none.

    Requests other than envelopes have an empty list of commands. A batch is malformed if it does not hold `count`
    commands, if it has more than `MAX_REQUESTS`, or if the commands of any envelope are not a list of byte strings. A
    batch of `reads` must hold nothing else, and no other batch may hold one. All replicas must agree on that, because
    the batch is ordered already.
    """
    # Deep nesting may fail in either of the two decoders, depending on the interpreter. So both void the whole batch.
    try:
        requests = decode_batch(blob)
        commands = [
            decode_commands(request.commands) if isinstance(request, SignedCommands) else [] for request in requests
        ]
    except DECODE_ERRORS:
        return []
    # The node plans its work by the count in the reference, so a batch must not hold more commands than that.
    held = sum([request.count if isinstance(request, SignedCommands) else 1 for request in requests])
    is_one_kind = list(map(type, requests)).count(ReadRequest) == (len(requests) if reads else 0)
    return list(zip(requests, commands, strict=True)) if held == count and is_one_kind else []


def length_problem(envelope: SignedCommands, commands: list[bytes], limits: Limits) -> Reason | None:
    """Return the reason to refuse an envelope if one of its decoded commands is too long, else None."""
    # Most envelopes are so short as a whole that their commands need not be looked at.
    if len(envelope.commands) <= limits.max_command_bytes:
        return None
    longest = max(map(len, commands), default=0)
    return Reason.too_long("a command", longest, limits) if longest > limits.max_command_bytes else None


def decode_commands(commands: msgspec.Raw | bytes) -> list[bytes]:
    """Decode the commands of an envelope; raise `DECODE_ERRORS` if they are malformed."""
    return _commands.decode(commands)
