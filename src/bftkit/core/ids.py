"""Digests, the canonical encoding, protocol versions, and basic size limits."""

from hashlib import sha256
from typing import Annotated, Any

import msgspec

DIGEST_BYTES = 32
"""Length of a SHA-256 digest."""

SIGNATURE_BYTES = 64
"""Length of an Ed25519 signature."""

RUN_SIGNATURE_BYTES = 168
"""Length of a run key's signature, with its certificate (see `bftkit.protocol.wire.run_key`)."""


PUBLIC_KEY_BYTES = 32
"""Length of an Ed25519 public key."""

PROTOCOL_VERSION = 4
"""Latest wire protocol version.

A connection uses the highest version that both ends support.
"""

OLDEST_PROTOCOL_VERSION = 4
"""Oldest supported wire protocol version.

It must not exceed the previous release's `PROTOCOL_VERSION`.
"""

STATEMENT_VERSION = 1
"""Version of signed statements, and of the rules for valid signatures (see `bftkit.protocol.wire.auth`).

It is part of every statement of a member. Signatures outlive connections and releases, so it is not negotiated."""

ZERO_DIGEST = bytes(DIGEST_BYTES)
"""The all-zero digest, used as the initial value of a hash chain."""

MAX_MEMBERS = 256
"""Maximum number of members in a group.

The same limit applies to its learners, and to its operators.
"""

MAX_REPLICAS = 2 * MAX_MEMBERS
"""Maximum number of members and learners together."""

ReplicaIndex = Annotated[int, msgspec.Meta(ge=0, lt=MAX_REPLICAS)]
"""A replica's zero-based index in an epoch's membership.

The index may change between epochs.
"""

DECODE_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)
"""All exceptions that msgspec raises for malformed input.

Catching `DecodeError` alone misses invalid UTF-8, out-of-range dates and excessive nesting.
"""

# Sort sets and dictionaries, whose iteration order may differ between replicas.
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def canonical(value: Any) -> bytes:
    """Encode a value as deterministic msgpack.

    Args:
        value: Any value that msgspec can encode.

    Returns:
        The encoding, which is identical on every replica.
    """
    return _encoder.encode(value)


def digest_of(label: str, value: Any) -> bytes:
    """Hash a value with domain separation.

    Args:
        label: The kind of value. Values with different labels never share a digest.
        value: Any value that `canonical` accepts.

    Returns:
        The SHA-256 digest.
    """
    return sha256(_encoder.encode((label, value))).digest()


LARGEST_NUMBER = 2**53
"""Exclusive upper bound of terms, views, rounds and positions, so that no arithmetic on them exceeds 64 bits."""
