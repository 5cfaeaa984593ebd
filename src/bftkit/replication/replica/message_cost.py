"""Estimate the CPU time that a message costs its receiver.

A member counts this cost against the sender's rate limit; the simulator adds it to virtual time. All figures are
medians measured on one AMD EPYC core with Python 3.11.
"""

from typing import Any

from bftkit.core.batch import BatchBody
from bftkit.replication.replica.messages import (
    ClockReading,
    ConfirmEpoch,
    FetchBodies,
    HistoryPage,
    OfferBodies,
    SnapshotChunk,
)

MESSAGE_US = 20
"""Microseconds to decode a message and validate its structure, excluding signatures.

Measured with PBFT votes that pass through `bftkit.replication.member.ingress` with a verifier that does nothing.
"""

LONE_MESSAGE_US = 40
"""Additional microseconds for a message that needs its own event loop iteration, as requests and responses do."""

DATA_BYTES_PER_US = 300
"""Bytes of raw data received per microsecond, including the socket, TLS, copying and SHA-256.

The value was measured on a node that was flooded with snapshot chunks.
"""

FIELD_BYTES_PER_US = 100
"""Bytes of structured fields decoded or encoded per microsecond, as measured with 64 PBFT commits."""

SIGNATURE_US = 50
"""Nominal cost of verifying one uncached Ed25519 signature, in microseconds.

Rate limits scale with the ratio of this value to the measured time.
"""


KNOWN_SIGNATURE_US = 10
"""Microseconds to find one signature in the verifier's cache, including the enclosing certificate.

Measured with PBFT view changes that hold 256 certificates.
"""


LISTED_US = 2
"""Cost of validating and looking up one batch listed in an offer or a fetch request, in microseconds.

The value was estimated with lists of 512 batches.
"""


def listed_us(message: Any) -> int:
    """Return the cost, in microseconds, of looking up the batches that a message lists."""
    match message:
        case OfferBodies():
            return LISTED_US * len(message.refs)
        case FetchBodies():
            return LISTED_US * len(message.digests)
    return 0


def signing_us(message: Any) -> int:
    """Return the cost, in microseconds, of signing the response to a clock reading or lease request."""
    return SIGNATURE_US if type(message) is ConfirmEpoch or (type(message) is ClockReading and message.asks) else 0


def data_length(message: Any) -> int:
    """Return the size of a message's raw data, which is cheaper to process than structured fields."""
    match message:
        case BatchBody():
            return len(message.blob)
        case SnapshotChunk() | HistoryPage():
            return len(message.data)
    return 0


def processing_us(fields: int, signatures: int = 0, known: int = 0, *, data: int = 0) -> int:
    """Return the cost of processing a message, in microseconds.

    Args:
        fields: Size of the structured fields, in bytes.
        signatures: Number of signatures that had to be verified.
        known: Number of signatures found in the verifier's cache.
        data: Size of the raw data, in bytes.
    """
    transfer = fields // FIELD_BYTES_PER_US + data // DATA_BYTES_PER_US
    return MESSAGE_US + transfer + signatures * SIGNATURE_US + known * KNOWN_SIGNATURE_US
