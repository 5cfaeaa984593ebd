"""Batches of client commands, and the references by which engines order them.

A batch body is a header followed by a blob. The header names the replica that made the batch and the number of
commands; the blob is a msgpack array of client requests, which is not decoded before execution. The digest covers both,
so a reference whose digest matches a body describes that body correctly.
"""

from collections.abc import Sequence
from enum import Enum, auto
from hashlib import sha256

import msgspec

from bftkit.core.ids import DIGEST_BYTES, ReplicaIndex, canonical


# `gc=False` here and in the messages: these objects cannot be part of a reference cycle, so the garbage collector need
# not track the many thousands of them that a loaded replica holds.
class BatchRef(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The digest and size of a batch. Engines order these references, never the commands."""

    digest: bytes
    """SHA-256 over header and blob, 32 bytes."""
    origin: ReplicaIndex
    """The member that made the batch. The batch counts against the quota of this member."""
    count: int
    """Number of commands in the batch, as its header states it; 0 in a batch that only fills a position."""
    size: int
    """Length of the blob in bytes."""
    control: bool = False
    """Whether the batch holds one reconfiguration command, which the replica itself interprets, and no client
    requests."""


class BatchHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """First part of a batch body."""

    epoch: int
    """The epoch whose membership `origin` refers to."""
    origin: ReplicaIndex
    count: int
    control: bool = False
    number: int = 0
    """Counter of the origin, different for each of its batches, so that the same commands sent again form another
    batch."""


class Flaw(Enum):
    """Why the requests in a batch are invalid."""

    EVIDENT = auto()
    """Every member sees it: the batch is malformed, or a request is not signed by the key that it names."""
    IN_SESSION = auto()
    """Commands are not signed by the owner of their session. Only members that know the session see that."""


# Replica and engine only handle references. The node keeps the bodies, in memory or in its log.
class BatchBody(msgspec.Struct, frozen=True, gc=False):
    """A complete batch, as replicas send and store it."""

    ref: BatchRef
    header: bytes
    """Canonical encoding of `BatchHeader`."""
    blob: bytes | memoryview
    """Msgpack array of encoded client requests."""
    flaw: Flaw | None = None
    """What its receiver has found wrong with its requests. This is neither sent nor stored."""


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


_SHORTEST_COMMAND_BYTES = 2
"""Length of an empty command in msgpack."""

_header_decoder = msgspec.msgpack.Decoder(BatchHeader)


def batch_digest(header: bytes, blob: bytes | memoryview) -> bytes:
    """Return the digest of a batch body, without copying its blob."""
    # No length separates the two parts. The header is one msgpack array, which ends at a defined place, and
    # `parse_body` rejects any byte behind it. So no other header and blob have the same bytes when joined.
    state = sha256(header)
    state.update(blob)
    return state.digest()


def make_batch(
    epoch: int, origin: ReplicaIndex, envelopes: Sequence[bytes], count: int, *, control: bool = False, number: int = 0
) -> BatchBody:
    """Build a batch body from encoded client requests that hold `count` commands in all."""
    header = canonical(BatchHeader(epoch, origin, count, control, number))
    # The requests arrive encoded. An array header before them gives the same bytes as encoding the list, without
    # decoding what each client has signed.
    blob = array_header(len(envelopes)) + b"".join(envelopes)
    return BatchBody(BatchRef(batch_digest(header, blob), origin, count, len(blob), control), header, blob)


def parse_body(header: bytes, blob: bytes | memoryview) -> BatchBody:
    """Compute the reference of a received or stored body.

    Raise ValueError if its header is not canonical or out of range.
    """
    try:
        parsed = _header_decoder.decode(header)
    except msgspec.DecodeError as error:
        raise ValueError(f"batch header: {error}") from error
    # Msgpack can encode one number in several ways. Replicas accept only the shortest one, so the
    # same header always has the same digest.
    if canonical(parsed) != header:
        raise ValueError("batch header is not in canonical form")
    if parsed.origin < 0 or parsed.count < 0 or parsed.epoch < 0 or parsed.number < 0:
        raise ValueError("batch header is out of range")
    ref = BatchRef(batch_digest(header, blob), parsed.origin, parsed.count, len(blob), parsed.control)
    return BatchBody(ref, header, blob)


def decode_header(header: bytes | memoryview) -> BatchHeader:
    """Return the fields of a batch's header; raise msgspec.DecodeError if it is malformed."""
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


def ref_problem(ref: BatchRef, members: int, max_bytes: int) -> str | None:
    """Return why a batch reference from a peer is malformed, or None."""
    if len(ref.digest) != DIGEST_BYTES:
        return "a batch digest has the wrong length"
    # Engines use the origin as an index, see `PendingBatches.add`. There a large number from a Byzantine peer would
    # raise, and a negative one would put the batch into the queue of another member.
    if not 0 <= ref.origin < members:
        return "a batch names an origin that is no member"
    if ref.count < 0 or not 0 < ref.size <= max_bytes:
        return "a batch is empty or too large"
    return None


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
