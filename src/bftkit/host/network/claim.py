"""The role that a client claims in its first bytes, which lets a listener classify it before the TLS handshake.

A claim is sent in cleartext as the TLS server name (RFC 6066 §3). It is unauthenticated and grants no permissions.
"""

import re
from hashlib import sha256
from typing import Final, NamedTuple

from bftkit.protocol.wire.handshake import LocalIdentity

CLAIM_WITHIN_BYTES: Final = 1_024
"""Number of bytes at the start of a connection that are searched for a role claim and a ticket."""
NO_ROOM_ALERT: Final = bytes([21, 3, 3, 0, 2, 2, 80])
"""The fatal TLS alert `internal_error` (RFC 8446 §6.2), sent to a client when no handshake slot is free."""
NO_ROOM: Final = "no room"
"""The refusal code (`HandshakeRefused.key`) for `NO_ROOM_ALERT`."""

_SERVER_NAME: Final = re.compile(rb"([0-9a-f]{16})\.(client|admin|observer)\.bftkit")


class Claim(NamedTuple):
    """A client's unauthenticated role, and a tag shared by all clients with the same credentials."""

    tag: bytes
    is_operator: bool


def server_name(local: LocalIdentity, credentials: bytes) -> str | None:
    """Return the TLS server name that carries a client's or observer's role claim, or None for a member.

    `credentials` identifies the local certificate and its authority.
    """
    if local.role == "peer":
        return None
    tag = sha256(credentials + local.genesis + local.cluster.encode()).hexdigest()[:16]
    return f"{tag}.{local.role}.bftkit"


def claim_in(first_bytes: bytes) -> Claim | None:
    """Return the role claim in the first bytes of a connection, or None if there is no claim."""
    found = _SERVER_NAME.search(first_bytes)
    return None if found is None else Claim(found[1], found[2] == b"admin")
