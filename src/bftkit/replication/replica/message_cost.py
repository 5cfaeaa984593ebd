"""The processor time that a message costs its receiver.

A member charges it to the sender's account; the simulator adds it to virtual time. All figures are
medians of one core of an AMD EPYC with Python 3.11.
"""

from typing import Any

from bftkit.core.batch import BatchBody
from bftkit.replication.replica.messages import ClockReading, ConfirmEpoch, FetchBodies, OfferBodies, SnapshotChunk

MESSAGE_US = 20
"""Microseconds to decode a message and to check its form, without its signatures. Measured with PBFT votes that pass
through `bftkit.replication.member.ingress` with a verifier that does nothing."""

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


LISTED_US = 2
"""Microseconds to check and to look up one batch in an offer or a request. Estimated with lists of 512."""


def listed_us(message: Any) -> int:
    """Return the microseconds for the batches that a message lists."""
    match message:
        case OfferBodies():
            return LISTED_US * len(message.refs)
        case FetchBodies():
            return LISTED_US * len(message.digests)
    return 0


def signing_us(message: Any) -> int:
    """Return the microseconds for the signature with which a request for a clock reading or a lease is answered."""
    return SIGNATURE_US if type(message) is ConfirmEpoch or (type(message) is ClockReading and message.asks) else 0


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
