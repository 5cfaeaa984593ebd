"""The processor time that a message costs its receiver.

The node's rate limiter charges it to the sender; the simulator adds `processing_us` to virtual time. All figures are
medians of one core of an AMD EPYC with Python 3.11.
"""

from typing import Any

from bftkit.core.batch import BatchBody, BatchRef, most_commands, request_count
from bftkit.execution.requests import MAX_REQUESTS
from bftkit.replica.messages import FetchBodies, OfferBodies, SnapshotChunk

MESSAGE_US = 20
"""Microseconds to decode a message and to check its form, without its signatures. Measured with PBFT votes that pass
through `bftkit.member.ingress` with a verifier that does nothing."""

LONE_MESSAGE_US = 40
"""Microseconds more for a message that the node handles, or sends, in a turn of its own: each request and each
answer."""

DATA_BYTES_PER_US = 300
"""Bytes of raw data received in one microsecond: the socket, TLS, copies and SHA-256. Measured on a node that is
flooded with chunks."""

FIELD_BYTES_PER_US = 100
"""Bytes of small fields decoded, or collected and encoded, in one microsecond. Measured with 64 commits of PBFT."""

SIGNATURE_US = 50
"""Microseconds to verify one Ed25519 signature that is not in the verifier's cache. Measured with
ed25519-zebra."""


KNOWN_SIGNATURE_US = 10
"""Microseconds to find one signature in the verifier's cache, with the certificate around it. Measured with PBFT view
changes that hold 256 certificates."""


REQUEST_US = 30
"""Microseconds to execute one request and to answer it, without the state machine. Measured with reads that fail."""

BATCH_US = 150
"""Microseconds to store, to order and to execute one batch, without its requests. Estimated from a profile of a flood
of batches with one request."""

STORED_BYTES_PER_US = 64
"""Bytes of a batch that are received, logged, decoded and later deleted in one microsecond, with the snapshots that
they bring about. Estimated from the throughput that batches of the greatest length take from a busy group."""

COMMAND_BYTES = 128
"""A shorter command costs as much as one of this length: about what the simplest state machine needs for it."""

DEAREST_BATCH_US = 100_000
"""Highest price of a batch, and the greatest debt for one. A faulty member never pays more for it, so a correct
leader that proposes its batches could not afford a higher price."""

LISTED_US = 2
"""Microseconds to check and to look up one batch in an offer or a request. Estimated with lists of 512."""

SHORT_BYTES = 65_536
"""Greatest length of a short message: a vote, a proposal, a request or its answer, but never a batch."""


def batch_us(body: BatchBody, discount: int = 1) -> int:
    """Return the microseconds to verify, store and execute a received batch; `discount` divides its length."""
    return _batch_us(body.ref, request_count(body.blob), discount)


def most_batch_us(ref: BatchRef) -> int:
    """Return the highest price of a batch with this reference: each of its commands may be a request."""
    return _batch_us(ref, most_commands(ref), 1)


def _batch_us(ref: BatchRef, requests: int, discount: int) -> int:
    # A batch that claims more requests is malformed, and has no effect.
    requests = min(requests, MAX_REQUESTS)
    stored = max(ref.size, most_commands(ref) * COMMAND_BYTES) // discount
    return min(BATCH_US + requests * (SIGNATURE_US + REQUEST_US) + stored // STORED_BYTES_PER_US, DEAREST_BATCH_US)


def listed_us(message: Any) -> int:
    """Return the microseconds for the batches that a message lists."""
    match message:
        case OfferBodies():
            return LISTED_US * len(message.refs)
        case FetchBodies():
            return LISTED_US * len(message.digests)
    return 0


def data_length(message: Any) -> int:
    """Return how many bytes of a message are raw data, which cost less than its fields."""
    match message:
        case BatchBody():
            return len(message.blob)
        case SnapshotChunk():
            return len(message.data)
    return 0


def processing_us(fields: int, signatures: int = 0, known: int = 0, *, data: int = 0) -> int:
    """Return the microseconds for a message with this many signatures that had to be verified.

    `known` is the number of other signatures, which the receiver had verified before. The message has `data` bytes of
    raw data and `fields` other bytes.
    """
    transfer = fields // FIELD_BYTES_PER_US + data // DATA_BYTES_PER_US
    return MESSAGE_US + transfer + signatures * SIGNATURE_US + known * KNOWN_SIGNATURE_US
