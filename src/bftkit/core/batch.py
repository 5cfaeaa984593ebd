"""Batches of client commands, the references by which engines order them, and their prices.

A batch body is a header followed by a blob. The header says which member made the batch in which epoch, gives it a
number, and has that member's signature. The blob is a msgpack array of client requests, which is not decoded before
execution.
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
"""Microseconds to store, to order and to execute a batch, without its requests. Estimated from a profile of a flood of
batches with one request."""

REQUEST_US = 80
"""Microseconds to verify, execute and answer one request, without its commands. Measured with reads that fail."""

STORED_BYTES_PER_US = 64
"""Bytes of a batch that are received, logged, decoded, executed and later deleted in one microsecond."""

COMMAND_BYTES = 128
"""A shorter command costs as much as one of this length: about what the simplest state machine needs for it."""

FULL_US = 10_000
"""Price of a full batch: about 120 requests, or 4,800 short commands, or 512 KiB."""

MAX_ENVELOPE_COMMANDS = 4_096
"""Most commands that a client may sign together. So many fit into a full batch."""

MAX_TIME_MS = 253_402_300_799_999
"""Latest time that a batch may have: the end of the year 9999, which is also that of `datetime`."""

MAX_READINGS = 50
"""Most clock readings that fit into the header of a batch."""

MAX_HEADER_BYTES = 10 * 1024 - 2
"""Maximum length of the encoded header of a batch. With the two bytes of its length, it takes 10 KiB of a frame."""

MAX_REFS = 1_024
"""Maximum number of batches at one position, for any engine."""

TimeMs = Annotated[int, Meta(ge=0, le=MAX_TIME_MS)]
"""Unix milliseconds that can be shown as a date; 0 for no time."""

ReadingMs = Annotated[int, Meta(ge=1, le=MAX_TIME_MS)]
"""What a wall clock shows, in Unix milliseconds."""

EncodedHeader = Annotated[bytes, Meta(max_length=MAX_HEADER_BYTES)]
"""A `BatchHeader` in its canonical encoding."""

_Count = Annotated[int, Meta(ge=0, lt=2**32)]  # `REF_BYTES` allows five bytes for each


# `gc=False` here and in the messages: these objects cannot be part of a reference cycle, so the garbage collector need
# not track the many thousands of them that a loaded replica holds.
class BatchRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The identity and size of a batch. Engines order these references, never the commands."""

    digest: Digest
    """SHA-256 over the other fields, 32 bytes."""
    origin: ReplicaIndex
    """The member that made the batch."""
    count: _Count
    """Number of commands in the batch, as its header states it; 0 in a batch that only fills a position."""
    size: _Count
    """Length of the blob in bytes."""
    control: bool = False
    """Whether the batch holds one reconfiguration command, which the replica itself interprets, and no client
    requests."""
    epoch: _Count = 0
    """The epoch in which it was made. No other one orders it."""
    number: Number = 0
    """Its place among the batches of its origin in that epoch, from 1. Each number takes effect once."""
    content: OptionalDigest = b""
    """SHA-256 over header and blob."""
    reads: bool = False
    """Whether the batch holds reads and nothing else. It changes no state, and gets no height."""
    time_ms: TimeMs = 0
    """The least of the clock readings in its header, in Unix milliseconds; 0 if it has none."""


Refs = Annotated[tuple[BatchRef, ...], Meta(max_length=MAX_REFS)]
"""The batches at one position."""


class SignedReading(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What the wall clock of a member showed, in Unix milliseconds, with that member's signature."""

    signer: ReplicaIndex
    time_ms: ReadingMs
    signature: RunSignature


class BatchHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """First part of a batch body; `BatchRef` explains the fields."""

    epoch: _Count
    origin: ReplicaIndex
    count: _Count
    control: bool = False
    number: Number = 0
    # The digest covers it, so no member can pass on a batch with another signature than its origin gave it.
    signature: RunSignature = b""
    """The origin's signature of `batch_statement`; empty in an epoch that tolerates no Byzantine member."""
    reads: bool = False
    readings: Annotated[tuple[SignedReading, ...], Meta(max_length=MAX_READINGS)] = ()
    """Readings of f + 1 members, in the order of the members; none in a batch that does not advance the time."""


# Replica and engine only handle references. The node keeps the bodies, in memory or in its log.
class BatchBody(msgspec.Struct, frozen=True, gc=False):
    """A complete batch, as replicas send and store it."""

    ref: BatchRef
    header: bytes
    """Canonical encoding of `BatchHeader`."""
    blob: bytes | memoryview
    """Msgpack array of encoded client requests."""


class CommittedBatch(msgspec.Struct, frozen=True, gc=False):
    """The commands of one batch that are to be executed."""

    epoch: int
    height: int
    """Number of the batch among all executed batches of the group, from 1. It rises by one with each batch, across
    epochs."""
    commands: list[bytes]
    """The commands as clients submitted them, in the order in which to execute them."""
    clients: tuple[tuple[bytes, int], ...] = ()
    """Public key of each client, with the number of its successive commands; empty if the clients do not matter."""
    application_version: int = 1
    """Version of the application that is in force."""
    limits: Limits = Limits()
    """The limits that are in force."""
    time_ms: int = 0
    """The agreed time, in milliseconds since 1970."""
    parent: bytes = b""
    """Hash of the block before."""
    origin: str = ""
    """Name of the member that made the batch."""
    group: Any = None
    """The `GroupView` of the block, if the application governs or gets evidence in it."""


_SHORTEST_COMMAND_BYTES = 2
"""Length of an empty command in msgpack."""

_header_decoder = msgspec.msgpack.Decoder(BatchHeader)


def reading_statement(time_ms: int) -> Statement:
    """Return what a member signs whose wall clock shows a time."""
    # Each time is a slot of its own, with one content: no two readings prove a fault.
    return Statement("clock", 0, time_ms, ZERO_DIGEST)


def batch_statement(domain: bytes, header: BatchHeader, blob_digest: bytes) -> bytes:
    """Return the bytes that an origin signs; `domain` is `Genesis.domain()` of the epoch, `blob_digest` a SHA-256."""
    # No `Statement`: two of those for one slot prove a fault, but after a crash a correct origin may reuse a number.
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
    """Build a batch body from encoded client requests that hold `count` commands in all.

    `signer` is the epoch's domain, and the function that signs with the origin's key.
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
    """Compute the reference of a received or stored body.

    Raise ValueError if its header is not canonical or out of range.
    """
    try:
        parsed = _header_decoder.decode(header)
    except DECODE_ERRORS as error:
        raise ValueError(f"batch header: {error}") from error
    # Msgpack can encode one number in several ways. Replicas accept only the shortest one, so the
    # same header always has the same digest.
    if canonical(parsed) != header:
        raise ValueError("batch header is not in canonical form")
    return _body(parsed, header, blob)


def _body(fields: BatchHeader, header: bytes, blob: bytes | memoryview) -> BatchBody:
    # No length separates the two parts. The header is one msgpack array, which ends at a defined place, and
    # `parse_body` rejects any byte behind it. So no other header and blob have the same bytes when joined.
    content = sha256(header)
    content.update(blob)
    place = fields.epoch, fields.number
    time_ms = min([reading.time_ms for reading in fields.readings]) if fields.readings else 0
    rest = fields.origin, fields.count, len(blob), fields.control, *place, content.digest(), fields.reads, time_ms
    return BatchBody(BatchRef(sha256(canonical(rest)).digest(), *rest), header, blob)


def matches_digest(ref: BatchRef) -> bool:
    """Return whether the digest of a reference is that of its other fields. No body is needed to see that."""
    return ref.digest == sha256(canonical(msgspec.structs.astuple(ref)[1:])).digest()


def decode_header(header: bytes | memoryview) -> BatchHeader:
    """Return the fields of a batch's header; raise `DECODE_ERRORS` if it is malformed."""
    return _header_decoder.decode(header)


def array_header(length: int) -> bytes:
    """Return the msgpack header of an array with `length` items."""
    # The three array formats of msgpack: fixarray, array 16 and array 32. The shortest one that fits is the canonical
    # one.
    if length < 16:
        return bytes((0x90 | length,))
    if length < 65536:
        return b"\xdc" + length.to_bytes(2, "big")
    return b"\xdd" + length.to_bytes(4, "big")


def request_count(blob: bytes | memoryview) -> int:
    """Return how many client requests a valid batch has, without decoding them."""
    # The formats of `array_header`. A decoder accepts the longer ones for a short array, too.
    head = bytes(blob[:5])
    match head[0]:
        case 0xDC:
            return int.from_bytes(head[1:3], "big")
        case 0xDD:
            return int.from_bytes(head[1:5], "big")
    return head[0] & 0x0F


def most_commands(ref: BatchRef) -> int:
    """Return how many commands a batch may hold: its origin can claim any number, but each one needs space."""
    return min(ref.count, ref.size // _SHORTEST_COMMAND_BYTES)


def price_us(requests: int, commands: int, size: int) -> int:
    """Return the microseconds that a batch of `size` bytes costs each member, at the prices of this file."""
    return BATCH_US + requests * REQUEST_US + max(size, commands * COMMAND_BYTES) // STORED_BYTES_PER_US


def full_us(max_bytes: int) -> int:
    """Return the highest price of a batch where batches may have `max_bytes`: one request of that length must fit."""
    return max(FULL_US, price_us(1, 0, max_bytes))


def ref_problem(ref: BatchRef, members: int, max_bytes: int) -> str | None:
    """Return why a batch reference from a peer does not fit the group, or None."""
    # Engines use the origin as an index, see `PendingBatches.add`.
    if ref.origin >= members:
        return "a batch names an origin that is no member"
    if not 0 < ref.size <= max_bytes:
        return "a batch is empty or too large"
    return "a control batch says that it holds reads" if ref.control and ref.reads else None


def refs_problem(what: str, refs: Sequence[BatchRef], most: int, members: int, max_bytes: int) -> str | None:
    """Return why the batch references in a peer's message are malformed, or None.

    A message may name at most `most` batches, and none twice. `what` names the message in the returned text: "a
    proposal".
    """
    if len(refs) > most:
        return f"{what} names too many batches"
    if len(refs) > 1 and len({ref.digest for ref in refs}) != len(refs):
        return f"{what} names a batch twice"
    for ref in refs:
        problem = ref_problem(ref, members, max_bytes)
        if problem is not None:
            return problem
    return None
