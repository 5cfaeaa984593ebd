"""Digests, canonical encoding, and the bounds of numbers from peers."""

from hashlib import sha256
from typing import Annotated, Any

import msgspec

DIGEST_BYTES = 32
"""Length of a SHA-256 digest."""

SIGNATURE_BYTES = 64
"""Length of an Ed25519 signature."""

RUN_SIGNATURE_BYTES = 168
"""Length of a run key's signature, with its certificate; see `bftkit.protocol.wire.run_key`."""


PUBLIC_KEY_BYTES = 32
"""Length of an Ed25519 public key."""

PROTOCOL_VERSION = 3
"""Newest version of the messages on a connection. Its two ends use the highest version that both speak."""

OLDEST_PROTOCOL_VERSION = 3
"""Oldest version that this release speaks: at most the newest one of the published release before it."""

STATEMENT_VERSION = 1
"""Version of signed statements, and of the rules for valid signatures (ZIP-215, see `bftkit.protocol.wire.auth`).

It is part of every statement of a member. Signatures outlive connections and releases, so it is not negotiated."""

ZERO_DIGEST = bytes(DIGEST_BYTES)
"""First value of a hash chain."""

MAX_MEMBERS = 256
"""Maximum number of members in a group. The same limit applies to its learners, and to its operators."""

MAX_REPLICAS = 2 * MAX_MEMBERS
"""Maximum number of members and learners together."""

MAX_GROUPS = 256
"""Maximum number of groups in a sharded cluster."""

ReplicaIndex = Annotated[int, msgspec.Meta(ge=0, lt=MAX_REPLICAS)]
"""Index of a replica in the membership of one epoch, from 0. It may have another index in the next epoch."""

DECODE_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)
"""What msgspec raises for malformed bytes: invalid UTF-8, the year 10000 and deep nesting give no `DecodeError`."""

# Sets and dictionaries have no order that is the same on every replica. "deterministic" sorts them.
_encoder = msgspec.msgpack.Encoder(order="deterministic")


def canonical(value: Any) -> bytes:
    """Encode a Struct, list, number, string or bytes as msgpack, the same bytes on every replica."""
    return _encoder.encode(value)


def digest_of(label: str, value: Any) -> bytes:
    """Return the SHA-256 of a value with its label, so that values of different kinds never share a digest."""
    return sha256(_encoder.encode((label, value))).digest()


LARGEST_NUMBER = 2**53
"""Exclusive upper bound of terms, views, rounds and positions, so that no arithmetic on them exceeds 64 bits."""
