"""What a client says about itself in its first bytes, so that a port can sort it before it spends work on TLS.

A claim travels as the server name of TLS (RFC 6066 §3), in the clear. It proves nothing, and grants no right.
"""

import re
from hashlib import sha256
from typing import Final, NamedTuple

from bftkit.protocol.wire.handshake import LocalIdentity

CLAIM_WITHIN_BYTES: Final = 1_024
"""How many of a connection's first bytes are searched."""
NO_ROOM_ALERT: Final = bytes([21, 3, 3, 0, 2, 2, 80])
"""The answer to a claim that gets no place: the fatal alert `internal_error` (RFC 8446 §6.2)."""
NO_ROOM: Final = "no room"
"""The `key` of the refusal that this alert causes."""

_SERVER_NAME: Final = re.compile(rb"([0-9a-f]{16})\.(client|admin|observer)\.bftkit")


class Claim(NamedTuple):
    """The unproved role of a client, and a tag that all clients with the same files have."""

    tag: bytes
    is_operator: bool


def server_name(local: LocalIdentity, credentials: bytes) -> str | None:
    """Return the claim of a client or observer, else None; `credentials` stand for its certificate and authority."""
    if local.role == "peer":
        return None
    tag = sha256(credentials + local.genesis + local.cluster.encode()).hexdigest()[:16]
    return f"{tag}.{local.role}.bftkit"


def claim_in(first_bytes: bytes) -> Claim | None:
    """Return the claim in the first bytes of a connection, if there is one."""
    found = _SERVER_NAME.search(first_bytes)
    return None if found is None else Claim(found[1], found[2] == b"admin")
