"""Batches of client commands, the references that engines order, and the cost model for batches.

A batch body is a header followed by a blob. The header contains the epoch, the member that created the batch (its
*origin*), a sequence number, and the origin's signature. The blob is a msgpack array of client requests, which is not
decoded before execution.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Digest, Number, OptionalDigest, RunSignature
from bftkit.core.epoch import Limits
from bftkit.core.ids import DECODE_ERRORS, ZERO_DIGEST, ReplicaIndex, canonical
from bftkit.core.statement import Statement

REF_BYTES = 111
"""Upper limit for the encoded size of a reference that `ref_problem` accepts."""

BATCH_US = 150
"""Fixed cost of storing, ordering and executing a batch, in microseconds.

The value was measured with single-request batches.
"""

REQUEST_US = 80
"""Fixed cost of verifying, executing and answering a request, in microseconds.

The value was measured with reads that fail.
"""

STORED_BYTES_PER_US = 64
"""Number of batch bytes that a member can receive, log, decode, execute and delete per microsecond."""

COMMAND_BYTES = 128
"""Minimum size charged for a command, in bytes.

It approximates the execution cost in a trivial state machine.
"""

FULL_US = 10_000
"""Cost of a full batch in microseconds: about 120 requests, 4,800 short commands, or 512 KiB."""

MAX_ENVELOPE_COMMANDS = 4_096
"""Maximum number of commands that a client may sign in one request.

A full batch has room for this many short commands.
"""

MAX_TIME_MS = 253_402_300_799_999
"""Maximum timestamp of a batch: the end of the year 9999, which is the limit of `datetime`."""

MAX_READINGS = 50
"""Maximum number of clock readings in a batch header."""

MAX_HEADER_BYTES = 10 * 1024 - 2
"""Maximum size of an encoded batch header: 10 KiB, less the two-byte length prefix."""

MAX_REFS = 1_024
"""Maximum number of batches at one position, for any engine."""

TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
"""A Unix timestamp in milliseconds that `datetime` can represent, or 0 for no timestamp."""

ReadingMs = Annotated[int, Meta(ge=1, le=MAX_TIME_MS)]
"""A wall-clock reading, as a Unix timestamp in milliseconds."""

EncodedHeader = Annotated[bytes, Meta(max_length=MAX_HEADER_BYTES)]
"""A `BatchHeader` in its canonical encoding."""

_Count = Annotated[int, Meta(ge=0, lt=2**32)]  # `REF_BYTES` allows five bytes for each


# `gc=False` here and in the messages: these objects cannot be part of a reference cycle, so the garbage collector need
# not track the many thousands of them that a loaded replica holds.
class BatchRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The identity and size of a batch.

    Engines order these references, never the commands.
    """

    digest: Digest
    """SHA-256 over the other fields, 32 bytes."""
    origin: ReplicaIndex
    """The member that created the batch."""
    count: _Count
    """Number of commands declared in the header, or 0 for a batch that only fills a log position."""
    size: _Count
    """Length of the blob in bytes."""
    control: bool = False
    """Whether the batch contains a single reconfiguration command for the replica, instead of client requests."""
    epoch: _Count = 0
    """The epoch in which the batch was created, which is the only epoch that can order the batch."""
    number: Number = 0
    """Sequence number per origin and epoch, starting at 1.

    At most one batch with each number takes effect.
    """
    content: OptionalDigest = b""
    """SHA-256 digest of the batch's header and blob."""
    reads: bool = False
    """Whether the batch contains only reads.

    Such a batch changes no state and is not assigned a height.
    """
    time_ms: TimeMs = 0
    """The earliest clock reading in the header, in Unix milliseconds, or 0 if there are no readings."""


Refs = Annotated[tuple[BatchRef, ...], Meta(max_length=MAX_REFS)]
"""The batch references ordered at one log position."""


class SignedReading(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A member's signed wall-clock reading, in Unix milliseconds."""

    signer: ReplicaIndex
    time_ms: ReadingMs
    signature: RunSignature


class BatchHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The header that precedes the blob in a batch body.

    See `BatchRef` for the fields that both types share.
    """

    epoch: _Count
    origin: ReplicaIndex
    count: _Count
    control: bool = False
    number: Number = 0
    # The digest covers the signature, so a member that relays a batch cannot replace it.
    signature: RunSignature = b""
    """The origin's signature over `batch_statement`, or empty in a crash-tolerant epoch."""
    reads: bool = False
    readings: Annotated[tuple[SignedReading, ...], Meta(max_length=MAX_READINGS)] = ()
    """Clock readings from f + 1 members, sorted by index, or empty if the batch does not advance the agreed time."""


# Replica and engine only handle references. The node keeps the bodies, in memory or in its log.
class BatchBody(msgspec.Struct, frozen=True, gc=False):
    """A complete batch, as replicas send and store it."""

    ref: BatchRef
    header: bytes
    """Canonical encoding of `BatchHeader`."""
    blob: bytes | memoryview
    """Msgpack array of encoded client requests."""


class CommittedBatch(msgspec.Struct, frozen=True, gc=False):
    """A committed batch, decoded for execution."""

    epoch: int
    height: int
    """The batch's block height.

    Heights start at 1, increase by one per batch, and continue across epochs.
    """
    commands: list[bytes]
    """The commands as clients submitted them, in the order in which to execute them."""
    clients: tuple[tuple[bytes, int], ...] = ()
    """The senders of `commands`, as pairs of public key and number of consecutive commands.

    The tuple is empty if the application does not need the senders.
    """
    application_version: int = 1
    """The active application version."""
    limits: Limits = Limits()
    """The group's current limits."""
    time_ms: int = 0
    """The agreed time, in milliseconds since 1970."""
    parent: bytes = b""
    """Hash of the previous block."""
    origin: str = ""
    """Name of the member that created the batch."""
    group: Any = None
    """The block's `GroupView`, if the application governs the group or receives evidence in this block."""
    holders: tuple[str, ...] = ()
    """The session holder for each entry of `clients`, or an empty tuple if the holders have no names."""


_SHORTEST_COMMAND_BYTES = 2
"""Length of an empty command in msgpack."""

_header_decoder = msgspec.msgpack.Decoder(BatchHeader)


def reading_statement(time_ms: int) -> Statement:
    """Build the statement for a clock reading.

    Args:
        time_ms: The wall-clock time in Unix milliseconds.

    Returns:
        The statement that the member signs.
    """
    # Each timestamp has its own slot with a fixed content, so two readings never count as equivocation.
    return Statement("clock", 0, time_ms, ZERO_DIGEST)


def batch_statement(domain: bytes, header: BatchHeader, blob_digest: bytes) -> bytes:
    """Encode a batch for signing.

    Args:
        domain: The epoch's `Genesis.domain()`.
        header: The batch header; its signature is ignored.
        blob_digest: The SHA-256 of the blob.

    Returns:
        The bytes that the origin signs.
    """
    # This is not a `Statement`, because a correct origin may reuse a number after a crash, which would then look like
    # equivocation.
    fields = header.origin, header.count, header.control, header.number, blob_digest, header.reads, header.readings
    return b"bftkit/batch\x00" + domain + canonical(fields)


def make_batch(  # noqa: PLR0913  # the fields of a header
    epoch: int,
    origin: ReplicaIndex,
    envelopes: Sequence[bytes],
    count: int,
    *,
    control: bool = False,
    reads: bool = False,
    number: int = 1,
    readings: tuple[SignedReading, ...] = (),
    signer: tuple[bytes, Callable[[bytes], bytes]] | None = None,
) -> BatchBody:
    """Build a batch from encoded client requests.

    Args:
        epoch: The current epoch.
        origin: The member that creates the batch.
        envelopes: The msgpack-encoded requests.
        count: Total number of commands in the requests.
        control: Whether the batch contains a reconfiguration command.
        reads: Whether the batch contains only reads.
        number: The origin's sequence number for the batch.
        readings: Signed clock readings that prove the batch's timestamp.
        signer: The epoch's domain and the origin's signing function, or None for an unsigned batch.

    Returns:
        The batch body, including its reference.
    """
    fields = BatchHeader(epoch, origin, count, control, number, reads=reads, readings=readings)
    # The requests arrive encoded. An array header before them gives the same bytes as encoding the list, without
    # decoding what each client has signed.
    blob = array_header(len(envelopes)) + b"".join(envelopes)
    if signer is not None:
        domain, sign = signer
        fields = msgspec.structs.replace(fields, signature=sign(batch_statement(domain, fields, sha256(blob).digest())))
    return _body(fields, canonical(fields), blob)


def parse_body(header: bytes, blob: bytes | memoryview) -> BatchBody:
    """Parse a received or stored batch and compute its reference.

    Args:
        header: The encoded `BatchHeader`.
        blob: The encoded requests, which are hashed but not decoded.

    Returns:
        The batch body.

    Raises:
        ValueError: The header is malformed, out of range, or not canonically encoded.
    """
    try:
        parsed = _header_decoder.decode(header)
    except DECODE_ERRORS as error:
        raise ValueError(f"malformed batch header: {error}") from error
    # Msgpack can encode one number in several ways. Replicas accept only the shortest one, so the
    # same header always has the same digest.
    if canonical(parsed) != header:
        raise ValueError("batch header is not in canonical form")
    return _body(parsed, header, blob)


def _body(fields: BatchHeader, header: bytes, blob: bytes | memoryview) -> BatchBody:
    # No separator is needed: the header is a self-delimiting msgpack array and `parse_body` rejects trailing bytes, so
    # the concatenation is unambiguous.
    content = sha256(header)
    content.update(blob)
    place = fields.epoch, fields.number
    time_ms = min([reading.time_ms for reading in fields.readings]) if fields.readings else 0
    rest = fields.origin, fields.count, len(blob), fields.control, *place, content.digest(), fields.reads, time_ms
    return BatchBody(BatchRef(sha256(canonical(rest)).digest(), *rest), header, blob)


def matches_digest(ref: BatchRef) -> bool:
    """Check that a batch reference's digest matches its other fields.

    Args:
        ref: The reference to check.

    Returns:
        Whether its digest matches its other fields.
    """
    return ref.digest == sha256(canonical(msgspec.structs.astuple(ref)[1:])).digest()


def decode_header(header: bytes | memoryview) -> BatchHeader:
    """Decode a batch header without checking that it is canonical.

    Args:
        header: The encoded header.

    Returns:
        The decoded fields.

    Raises:
        msgspec.DecodeError: The header is malformed. Catch all of `DECODE_ERRORS` for untrusted input.
    """
    return _header_decoder.decode(header)


def array_header(length: int) -> bytes:
    """Encode the header of a msgpack array.

    Args:
        length: Number of items in the array.

    Returns:
        The shortest valid header.
    """
    # The three array formats of msgpack: fixarray, array 16 and array 32. The shortest one that fits is the canonical
    # one.
    if length < 16:
        return bytes((0x90 | length,))
    if length < 65536:
        return b"\xdc" + length.to_bytes(2, "big")
    return b"\xdd" + length.to_bytes(4, "big")


def request_count(blob: bytes | memoryview) -> int:
    """Count the client requests in a batch without decoding them.

    Args:
        blob: The blob of a valid batch.

    Returns:
        The number of requests.
    """
    # The formats of `array_header`. A decoder accepts the longer ones for a short array, too.
    head = bytes(blob[:5])
    match head[0]:
        case 0xDC:
            return int.from_bytes(head[1:3], "big")
        case 0xDD:
            return int.from_bytes(head[1:5], "big")
    return head[0] & 0x0F


def max_commands(ref: BatchRef) -> int:
    """Bound the number of commands in a batch, because a Byzantine origin can declare any count.

    Args:
        ref: The batch's reference.

    Returns:
        The declared count, capped at the number of commands that fit in the blob.
    """
    return min(ref.count, ref.size // _SHORTEST_COMMAND_BYTES)


def cost_us(requests: int, commands: int, size: int) -> int:
    """Estimate the CPU time that each member spends on a batch.

    Args:
        requests: Number of requests in the batch.
        commands: Total number of commands in those requests.
        size: Size of the blob in bytes.

    Returns:
        The cost in microseconds.
    """
    return BATCH_US + requests * REQUEST_US + max(size, commands * COMMAND_BYTES) // STORED_BYTES_PER_US


def full_us(max_bytes: int) -> int:
    """Compute the maximum allowed cost of a batch, which always admits one request of the maximum size.

    Args:
        max_bytes: The group's `Limits.max_batch_bytes`.

    Returns:
        The cost in microseconds.
    """
    return max(FULL_US, cost_us(1, 0, max_bytes))


def ref_problem(ref: BatchRef, members: int, max_bytes: int) -> str | None:
    """Validate a batch reference received from a peer.

    Args:
        ref: The reference to validate.
        members: Number of members in the group.
        max_bytes: Maximum size of a batch in bytes.

    Returns:
        An error message, or None if the reference is valid.
    """
    # Engines use the origin as an index, see `PendingBatches.add`.
    if ref.origin >= members:
        return f"batch origin {ref.origin} is not a member"
    if not 0 < ref.size <= max_bytes:
        return f"a batch is empty or too large: {ref.size} bytes, expected 1 to {max_bytes}"
    return "a control batch cannot contain reads" if ref.control and ref.reads else None


def refs_problem(what: str, refs: Sequence[BatchRef], max_refs: int, members: int, max_bytes: int) -> str | None:
    """Validate the batch references in a peer's message, and reject duplicates.

    Args:
        what: How the error should describe the message, such as "a proposal".
        refs: The references to validate.
        max_refs: Maximum number of references.
        members: Number of members in the group.
        max_bytes: Maximum size of a batch in bytes.

    Returns:
        An error message, or None if all references are valid.
    """
    if len(refs) > max_refs:
        return f"{what} refers to too many batches: {len(refs)}, the maximum is {max_refs}"
    if len(refs) > 1 and len({ref.digest for ref in refs}) != len(refs):
        return f"{what} refers to the same batch twice"
    for ref in refs:
        problem = ref_problem(ref, members, max_bytes)
        if problem is not None:
            return problem
    return None
