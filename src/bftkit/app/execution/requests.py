"""Signed client requests and the replicas' replies.

A client opens a session with an ordered request; the id of the session is the position of that request in the log
(height, index). Commands have sequence numbers from 1 within their session, and an envelope carries consecutive
commands under one signature. Each sequence number executes at most once, and exactly once if the client repeats the
envelope until it has an answer.

A read changes nothing, so it may run more than once and needs no session.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from hashlib import sha256
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.authority import Grant
from bftkit.core.batch import MAX_ENVELOPE_COMMANDS, TimeMs, cost_us, full_us
from bftkit.core.bounds import MAX_RESULT_BYTES, Name, Number, Payload, PublicKey, Signature, Text, clipped
from bftkit.core.epoch import Genesis, Limits
from bftkit.core.ids import DECODE_ERRORS, LARGEST_NUMBER, canonical
from bftkit.core.statement import PrivateKey, SignedBytes
from bftkit.errors import LIBRARY_CODES, CommandFailed, Rejected
from bftkit.protocol.error_classes import MAX_CODES, rebuild_rejection
from bftkit.protocol.error_codes import ErrorCode, Parameters, message_of, parameters_of
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL

NONCE_BYTES = 16
"""Length of the nonces in client requests."""

LAST_SEQUENCE = LARGEST_NUMBER // 2
"""Highest sequence number at which an envelope may start.

The limit ensures that all sequence numbers in the envelope fit in a `Number`.
"""

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Commands = Annotated[list[Payload], Meta(max_length=MAX_ENVELOPE_COMMANDS)]

SessionId = tuple[Number, Number]
"""A session id, consisting of the height and batch index of the request that opened the session."""


class Endorsement(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A holder's permission to open one session at the expense of its budget."""

    grant: Grant
    signed_ms: TimeMs
    """The client's wall clock, by which replicas recognize a replayed request."""
    signature: Signature = b""
    """The signature of the grant's key over `endorsement_statement`."""


class ClientRequest(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class for the client requests in a batch."""


# The tags are part of the log and of the protocol with clients, so they must not change.
class OpenSession(ClientRequest, frozen=True, tag=0):
    """A request to open a session.

    While the session is open, a request with the same key and nonce returns the same session.
    """

    public_key: PublicKey
    """Ed25519 key that identifies the client."""
    nonce: Nonce
    """16 random bytes that distinguish sessions with the same key."""
    signature: Signature
    endorsement: Endorsement | None = None
    """Identifies the holder; None in a group without authorities."""


class CloseSession(ClientRequest, frozen=True, tag=3):
    """A request to delete the session and tombstones with this key and nonce.

    The client must not reuse the nonce afterwards.
    """

    public_key: PublicKey
    nonce: Nonce
    signature: Signature


class SignedCommands(ClientRequest, frozen=True, tag=1):
    """An envelope: consecutive commands from one session, covered by a single signature."""

    session: SessionId
    first: Annotated[int, Meta(ge=1, le=LAST_SEQUENCE)]
    """Sequence number of the first command, counted from 1 within the session."""
    count: Annotated[int, Meta(ge=1, le=MAX_ENVELOPE_COMMANDS)]
    acknowledged: Number
    """The sequence number up to which the client has received all results.

    Replicas may delete those results.
    """
    commands: msgspec.Raw
    """The encoded `Commands`, exactly as the client signed them."""
    signature: Signature


class ReadRequest(ClientRequest, frozen=True, tag=2):
    """Query the application's state as of this request's position in the log."""

    public_key: PublicKey
    """Ed25519 key of the client that receives the answer."""
    nonce: Nonce
    """16 random bytes that uniquely identify the read."""
    request: Payload | None
    """The argument for the application's `query` method, or None for a barrier.

    A barrier's answer is empty; only the height in its reply matters.
    """
    signature: Signature


class RevokeGrant(ClientRequest, frozen=True, tag=4):
    """An authority's request to revoke one of its grants, which any client may deliver.

    The request is idempotent. Replicas answer with an empty `ReadReply`.
    """

    public_key: PublicKey
    """Ed25519 key of the client that receives the answer."""
    nonce: Nonce
    grant: Grant
    signature: Signature
    """The signature of the client, so that no other party can cause a reply to it."""
    issuer_signature: Signature
    """The signature of the grant's issuer over `revocation_statement`."""


AnyRequest = OpenSession | SignedCommands | ReadRequest | CloseSession | RevokeGrant
"""The union of all request types that a batch can contain."""


class RefusalCode(IntEnum):
    """Why a replica refuses a request.

    The numbers are part of the protocol with clients.
    """

    INVALID = 0
    """No replica will ever serve the request, because it is malformed, badly signed, or cannot be answered."""
    EXECUTED = 2
    """The commands were already executed, and their client has acknowledged the results."""
    READS_ARE_ORDERED = 3
    """The replica cannot confirm that its state is current, so the read must go through the log."""
    OVERLOADED = 4
    """The replica is overloaded."""
    UNAVAILABLE = 5
    """The replica cannot serve right now, for example because it is stopping, frozen, lagging or not a voter."""
    UNKNOWN_SESSION = 6
    """The outcome of the commands is unknown, because their session was closed or never existed."""
    SESSION_NOT_OPEN_YET = 7
    """The replica has not yet executed the batch that opens the session."""
    STALLED = 8
    """The node's event loop is blocked, so the watchdog thread replied instead."""
    NO_ANSWER = 9
    """The replica did not answer in time (generated by the client)."""
    NOT_DIALLED = 10
    """The client could not connect to the replica (generated by the client)."""
    STILL_READING = 11
    """The query is still queued or running.

    This code is a progress notice rather than a refusal, so the answer will follow.
    """
    EVICTED = 14
    """The session was evicted before any of these commands ran, so they will never run in that session."""
    TOO_LONG = 15
    """The request exceeds a size limit of the replica's current epoch."""
    REVOKED = 16
    """The replica reported that the client's certificate is revoked (generated by the client)."""
    NOT_ADMITTED = 18
    """The grant has expired or is revoked, or its issuer is not a current key of its authority."""
    QUERY_TOO_SLOW = 19
    """The node interrupted the query. Retrying it elsewhere would only occupy further nodes."""


class Reason(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Why a request was refused, as a machine-readable `code` and a human-readable `text`."""

    code: RefusalCode
    message: Text
    """An `ErrorCode` if there are `parameters`, and otherwise one replica's own explanation."""
    parameters: Parameters | None = None

    def __post_init__(self) -> None:
        # The message may quote a client or the application, and its receiver must be able to decode it.
        msgspec.structs.force_setattr(self, "message", clipped(self.message))

    @property
    def text(self) -> str:
        """Return the explanation."""
        return self.message if self.parameters is None else message_of(self.message, self.parameters)

    def error(self) -> Rejected:
        """Return the exception that reports a permanent refusal to the caller."""
        error = Rejected(self.text)
        if self.parameters is not None:
            error.code, error.parameters = self.message, self.parameters
        return error

    @classmethod
    def of(cls, code: RefusalCode, error: ErrorCode, *values: str | int) -> "Reason":
        """Return a refusal reason that is identical in all releases, for a reply that clients compare."""
        return cls(code, error.value, parameters_of(*values))

    @classmethod
    def invalid(cls, text: str) -> "Reason":
        """Return the refusal reason for a request that no replica will ever serve."""
        return cls(RefusalCode.INVALID, text)

    @classmethod
    def unavailable(cls, text: str) -> "Reason":
        """Return the refusal reason for a request that this replica is temporarily unable to serve."""
        return cls(RefusalCode.UNAVAILABLE, text)

    @classmethod
    def too_long(cls, error: ErrorCode, size: int, limits: Limits) -> "Reason":
        """Return the refusal reason for a command or query that exceeds `max_command_bytes`."""
        return cls.of(RefusalCode.TOO_LONG, error, size, limits.max_command_bytes)

    @property
    def is_temporary(self) -> bool:
        """Return whether a retry, on this replica or another, may succeed."""
        return self.code not in _FINAL

    @property
    def counts_against_client(self) -> bool:
        """Return whether the request was invalid or beyond a limit, rather than sent at a bad time."""
        return self is OVERLOADED or self.code in (
            RefusalCode.INVALID,
            RefusalCode.TOO_LONG,
            RefusalCode.QUERY_TOO_SLOW,
        )


# UNKNOWN_SESSION is not final: the replica may lag behind the one that opened the session.
_FINAL = (
    RefusalCode.INVALID,
    RefusalCode.TOO_LONG,
    RefusalCode.EXECUTED,
    RefusalCode.QUERY_TOO_SLOW,
    RefusalCode.READS_ARE_ORDERED,
)

OVERLOADED = Reason(RefusalCode.OVERLOADED, "overloaded")
UNKNOWN_SESSION = Reason(RefusalCode.UNKNOWN_SESSION, "the session is not known")
EVICTED = Reason.of(RefusalCode.EVICTED, ErrorCode.EVICTED_BEFORE)
SESSION_NOT_OPEN_YET = Reason(RefusalCode.SESSION_NOT_OPEN_YET, "the session is not open here yet")
READS_ARE_ORDERED = Reason.of(RefusalCode.READS_ARE_ORDERED, ErrorCode.READS_ARE_ORDERED)
QUERY_TOO_SLOW = Reason.of(RefusalCode.QUERY_TOO_SLOW, ErrorCode.QUERY_INTERRUPTED)
STILL_READING = Reason(RefusalCode.STILL_READING, "the query is running")


class ReplyMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class for replies to clients.

    All correct replicas return identical replies to the same ordered request.
    """


class SessionOpened(ReplyMessage, frozen=True, tag=0):
    """The reply to an `OpenSession` request, which carries the session id."""

    nonce: Nonce
    session: SessionId


class SessionRefused(ReplyMessage, frozen=True, tag=8):
    """The reply to an `OpenSession` request that was ordered, but opened no session."""

    nonce: Nonce
    signed_ms: TimeMs
    """The request's timestamp, which lets the client ignore replies to an older request."""
    reason: Reason
    fresh_ms: TimeMs | None = None
    """The timestamp with which to sign the request again, or None if the grant was refused."""


class SessionClosed(ReplyMessage, frozen=True, tag=5):
    """Confirms that the sessions named by a `CloseSession` request were deleted."""

    nonce: Nonce


class CommandFailure(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The result of a command or query that returned no value.

    Branch on `code`, and display `reason`. Blocks hash the fields, so they never contain a message of the library.
    """

    kind: Text
    """The `CommandFailed.kind` of an unexpected exception, or empty for `Rejected`."""
    text: Text = ""
    """The reason that the application passed to `Rejected`."""
    codes: Annotated[tuple[Name, ...], Meta(max_length=MAX_CODES)] = ()
    """The codes of a rejection, the most specific first."""
    parameters: Parameters = ()
    """The names and numbers in the message of an `ErrorCode`."""

    @property
    def exception(self) -> str:
        """Return the name of the exception's type, which is "Rejected" for all rejections."""
        return self.kind or "Rejected"

    @property
    def code(self) -> str:
        """Return the `Rejected.code` or the `CommandFailed.kind` that the caller receives."""
        return self.codes[0] if self.codes else self.exception

    @property
    def reason(self) -> str:
        """Return the human-readable explanation, which is empty for an unexpected exception."""
        return message_of(self.code, self.parameters) if self.code.startswith(LIBRARY_CODES) else self.text

    def __str__(self) -> str:
        return f"{self.code}: {self.reason}" if self.reason else self.code

    def __len__(self) -> int:
        """Return an upper bound on the encoded size, for the session's result budget."""
        return sum(4 * len(each) + 3 for each in (self.kind, self.text, *self.codes, *self.parameters)) + 3


def error_of(failure: CommandFailure) -> Rejected | CommandFailed:
    """Return the exception that reports a failure to the caller."""
    if failure.kind:
        return CommandFailed(failure.kind, failure.reason)
    error = rebuild_rejection(failure.codes, failure.reason or failure.code)
    error.parameters = failure.parameters
    return error


Result = Annotated[bytes, Meta(max_length=MAX_RESULT_BYTES)] | CommandFailure
"""The outcome of one command: its return value or a failure."""

Results = Annotated[tuple[Result, ...], Meta(max_length=MAX_ENVELOPE_COMMANDS)]
"""The results of one envelope."""


class Reply(ReplyMessage, frozen=True, tag=1):
    """Results of an envelope, and the height of the batch in which it was executed.

    If the session's result budget ran out, there are fewer than `count` results, but at least one. The client then
    resends the remaining commands in a new envelope with their original sequence numbers.
    """

    session: SessionId
    first: Number
    count: Number
    height: Number
    results: Results


class Deferred(ReplyMessage, frozen=True, tag=7):
    """The envelope was not executed, because the client must first acknowledge earlier results.

    The client then signs and sends the envelope again. A delayed copy of the original may still execute instead.
    """

    session: SessionId
    first: Number
    count: Number
    acknowledged: Number
    """The envelope's `acknowledged` value, which lets the client ignore replies to an older copy."""


class Refusal(ReplyMessage, frozen=True, tag=2):
    """A permanent refusal by the replicated state, which guarantees that the request will never execute."""

    session: SessionId
    first: Number
    count: Number
    reason: Reason

    @property
    def executed(self) -> bool:
        """Whether the commands were already executed and their results deleted after acknowledgement."""
        return self.reason.code is RefusalCode.EXECUTED


class Busy(ReplyMessage, frozen=True, tag=3):
    """A reply indicating that a single replica did not accept a request.

    The client may try another replica, or the same replica later.
    """

    session: SessionId
    first: Number
    reason: Reason
    retry_after_ms: Number = 0
    nonce: Annotated[bytes, Meta(max_length=NONCE_BYTES)] = b""
    """Nonce of the refused read, or empty for other requests."""


class ReadReply(ReplyMessage, frozen=True, tag=4):
    """The application's answer to a `ReadRequest`."""

    nonce: Nonce
    height: Number
    """Height of the state that was read, which is the last height at the read's log position."""
    answer: Result
    problem: Reason | None = None
    """Why the read was refused, or None if it was answered.

    The reason is the same on every replica.
    """


MAX_REQUESTS = 1_024
"""Maximum number of requests in a batch.

This bounds the signature verification work per batch.
"""


def missing_session_problem(session: SessionId, executed: int) -> Reason:
    """Return the refusal reason for an unknown session, given the replica's last `executed` height."""
    return UNKNOWN_SESSION if session[0] <= executed else SESSION_NOT_OPEN_YET


AnyReply = SessionOpened | SessionRefused | SessionClosed | Reply | Deferred | Refusal | Busy | ReadReply
"""The union of all reply types."""

_result: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(Result)
_Requests = Annotated[list[AnyRequest], msgspec.Meta(max_length=MAX_REQUESTS)]
_requests: msgspec.msgpack.Decoder[list[AnyRequest]] = msgspec.msgpack.Decoder(_Requests)
_request: msgspec.msgpack.Decoder[AnyRequest] = msgspec.msgpack.Decoder(AnyRequest)
_commands: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(Commands)


def encode_result(result: Result) -> bytes:
    """Encode the answer to a query, for a response to an `AdminRequest`."""
    return msgspec.msgpack.encode(result)


def decode_result(data: bytes) -> Result:
    """Decode the answer to a query.

    Raises:
        DECODE_ERRORS: `data` is malformed.
    """
    return _result.decode(data)


def client_domain(first: Genesis) -> bytes:
    """Return the prefix that binds client signatures to the cluster whose first genesis is `first`.

    The prefix is the same in all epochs, so a signed request remains valid across a reconfiguration. It covers the
    initial members' keys, so even two clusters with the same name have different prefixes.
    """
    # Not `Genesis.digest`: operators may write the next engine into the genesis file that a client reads.
    return sha256(b"bftkit/client\x00" + first.cluster_digest()).digest()


def open_session_statement(
    domain: bytes, public_key: bytes, nonce: bytes, endorsement: Endorsement | None = None
) -> bytes:
    """Return the bytes that a client signs to open a session.

    They cover the grant, so that another holder cannot take the session into its own budget and then evict it.
    """
    endorsed = None if endorsement is None else (endorsement.grant.digest(), endorsement.signed_ms)
    # Each kind of request has its own label, so the signature of one is never valid for another kind.
    return b"bftkit/open\x00" + domain + canonical((public_key, nonce, endorsed))


def endorsement_statement(opening: bytes) -> bytes:
    """Return the bytes that a holder signs, given the `open_session_statement`."""
    return b"bftkit/endorse\x00" + opening


def revocation_statement(domain: bytes, grant: Grant) -> bytes:
    """Return the bytes that an issuer signs to revoke a grant."""
    return b"bftkit/revoke\x00" + domain + grant.digest()


def close_session_statement(domain: bytes, public_key: bytes, nonce: bytes) -> bytes:
    """Return the bytes that a client signs to close a session."""
    return b"bftkit/close\x00" + domain + canonical((public_key, nonce))


def envelope_statement(
    domain: bytes, session: SessionId, first: int, count: int, acknowledged: int, commands: bytes | memoryview
) -> bytes:
    """Return the bytes that a client signs for an envelope, given the encoded array of `commands`."""
    digest = sha256(commands).digest()
    return b"bftkit/envelope\x00" + domain + canonical((session, first, count, acknowledged, digest))


def read_statement(domain: bytes, public_key: bytes, nonce: bytes, request: bytes | None) -> bytes:
    """Return the bytes that a client signs for a read, which bind the nonce to the query."""
    digest = None if request is None else sha256(request).digest()
    return b"bftkit/read\x00" + domain + canonical((public_key, nonce, digest))


def request_statement(domain: bytes, request: AnyRequest) -> bytes:
    """Return the bytes that the signature of a request covers."""
    if isinstance(request, SignedCommands):
        commands = memoryview(request.commands)
        return envelope_statement(domain, request.session, request.first, request.count, request.acknowledged, commands)
    if isinstance(request, OpenSession):
        return open_session_statement(domain, request.public_key, request.nonce, request.endorsement)
    if isinstance(request, RevokeGrant):
        return b"bftkit/deliver\x00" + domain + canonical((request.public_key, request.nonce, request.grant.digest()))
    if isinstance(request, CloseSession):
        return close_session_statement(domain, request.public_key, request.nonce)
    return read_statement(domain, request.public_key, request.nonce, request.request)


def request_claims(
    requests: Iterable[AnyRequest], domain: bytes, cluster: str, owner_of: Callable[[SessionId], bytes | None]
) -> Iterator[SignedBytes]:
    """Yield the (public key, statement, signature) triples to verify for the requests, in order.

    Envelopes of unknown sessions are skipped: their signer is unknown, and replicas refuse them anyway.
    """
    for request in requests:
        signer = owner_of(request.session) if isinstance(request, SignedCommands) else request.public_key
        if signer is not None:
            yield signer, request_statement(domain, request), request.signature
        if type(request) is not SignedCommands:
            yield from authority_claims(request, domain, cluster)


def authority_claims(request: AnyRequest, domain: bytes, cluster: str) -> tuple[SignedBytes, ...]:
    """Return the signatures that link a request to an issuer, which are verified in addition to the client's.

    They do not depend on the state, so a correct member's batch stays valid if the grant is revoked in the meantime.
    """
    if isinstance(request, RevokeGrant):
        return ((request.grant.issuer, revocation_statement(domain, request.grant), request.issuer_signature),)
    if isinstance(request, OpenSession) and (endorsement := request.endorsement) is not None:
        grant, statement = endorsement.grant, endorsement_statement(request_statement(domain, request))
        return grant.claim(cluster), (grant.public_key, statement, endorsement.signature)
    return ()


def request_weight(request: AnyRequest) -> int:
    """Return the number of signatures in a request, each of which counts as one request in the cost of a batch."""
    if isinstance(request, OpenSession) and request.endorsement is not None:
        return 3
    return 2 if isinstance(request, RevokeGrant) else 1


def is_overweight(requests: list[AnyRequest], count: int, size: int, limits: Limits) -> bool:
    """Return whether the signatures for grants raise the cost of a batch above that of a full batch.

    Replicas order a batch without decoding it, so until then they count one signature for each request.
    """
    extra = sum([request_weight(each) - 1 for each in requests if type(each) in (OpenSession, RevokeGrant)])
    return extra > 0 and cost_us(len(requests) + extra, count, size) > full_us(limits.max_batch_bytes)


def sign_opening(
    domain: bytes, key: PrivateKey, nonce: bytes, holder: tuple[Grant, PrivateKey] | None, signed_ms: int
) -> OpenSession:
    """Build the request that opens a session for `key`, given the holder's grant and private key."""
    if holder is None:
        return OpenSession(key.public_key, nonce, key.sign(open_session_statement(domain, key.public_key, nonce)))
    grant, holder_key = holder
    statement = open_session_statement(domain, key.public_key, nonce, Endorsement(grant, signed_ms))
    endorsement = Endorsement(grant, signed_ms, holder_key.sign(endorsement_statement(statement)))
    return OpenSession(key.public_key, nonce, key.sign(statement), endorsement)


def sign_revocation(domain: bytes, key: PrivateKey, nonce: bytes, grant: Grant, issuer: PrivateKey) -> RevokeGrant:
    """Build the request with which the client that has `key` delivers a revocation."""
    request = RevokeGrant(key.public_key, nonce, grant, b"", issuer.sign(revocation_statement(domain, grant)))
    return msgspec.structs.replace(request, signature=key.sign(request_statement(domain, request)))


def request_key(request: AnyRequest) -> bytes:
    """Return a request's deduplication key, which keeps a replica from batching the request twice."""
    if isinstance(request, SignedCommands):
        # The commands are not part of the key: of two envelopes with the same sequences only one can execute. But one
        # that acknowledges more may execute where the other is deferred.
        return canonical((request.session, request.first, request.count, request.acknowledged))
    if isinstance(request, OpenSession):
        return b"o" + request.public_key + request.nonce + (request.signature if request.endorsement else b"")
    kind = b"v" if isinstance(request, RevokeGrant) else b"c" if isinstance(request, CloseSession) else b"r"
    return kind + request.public_key + request.nonce


def decode_request(data: bytes | memoryview) -> AnyRequest:
    """Decode one request from a client.

    Raises:
        DECODE_ERRORS: `data` is malformed.
    """
    return _request.decode(data)


def decode_batch(blob: bytes | memoryview) -> list[AnyRequest]:
    """Decode all requests of a batch.

    Raises:
        DECODE_ERRORS: The batch is malformed or has more than `MAX_REQUESTS` requests.
    """
    return _requests.decode(blob)


def open_batch(blob: bytes | memoryview, count: int, *, reads: bool = False) -> list[tuple[AnyRequest, list[bytes]]]:
    """Decode a batch into (request, commands) pairs, or return an empty list if the batch is malformed.

    Only envelopes have commands. A batch is malformed if it does not hold `count` commands, exceeds `MAX_REQUESTS`, or
    has an envelope whose commands are not a list of byte strings. If `reads` is true, the batch must contain only
    reads; otherwise it must contain none. All replicas must reach the same verdict, because the batch is already
    ordered.
    """
    # Deep nesting may fail in either of the two decoders, depending on the interpreter. So a failure in either
    # invalidates the whole batch.
    opened: list[tuple[AnyRequest, list[bytes]]] = []
    held = 0
    try:
        for request in decode_batch(blob):
            if (type(request) is ReadRequest) != reads:
                return []
            if type(request) is SignedCommands:
                opened.append((request, _commands.decode(request.commands)))
                held += request.count
            else:
                opened.append((request, []))
                held += 1
    except DECODE_ERRORS:
        return []
    # The node plans its work by the count in the reference, so a batch must not hold more commands than that.
    return opened if held == count else []


def contents_problem(envelope: SignedCommands, commands: list[bytes], limits: Limits) -> Reason | None:
    """Return a refusal reason if the count is wrong, a command is too long or a transaction is not alone."""
    if len(commands) != envelope.count:
        return Reason.of(RefusalCode.INVALID, ErrorCode.WRONG_COUNT, envelope.count, len(commands))
    # A batch is charged for one signature per request, and not for one per command.
    may_mix = envelope.count > 1 and TRANSACTION_LABEL in bytes(envelope.commands)
    if may_mix and any(command.startswith(TRANSACTION_LABEL) for command in commands):
        return Reason.of(RefusalCode.INVALID, ErrorCode.TRANSACTION_NOT_ALONE)
    # Fast path: if the whole envelope is within the limit, so is every command.
    if len(envelope.commands) <= limits.max_command_bytes:
        return None
    longest = max(map(len, commands))
    return Reason.too_long(ErrorCode.COMMAND_TOO_LARGE, longest, limits) if longest > limits.max_command_bytes else None


def decode_commands(commands: msgspec.Raw | bytes) -> list[bytes]:
    """Decode the commands of an envelope.

    Raises:
        DECODE_ERRORS: `commands` is malformed.
    """
    return _commands.decode(commands)
