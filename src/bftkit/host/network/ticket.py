"""Tickets, by which the holder of a certificate gets a handshake slot during a connection flood.

A ticket contains the authority's signature of a grant, and the holder's signature, because grants are public. It is
sent in cleartext as ALPN protocol names (RFC 7301), so a listener can verify it before it keeps any state for the
connection. A ticket grants no permissions. The holder signs the time and the recipient, so a copy competes for the
holder's slots only briefly, and only at that recipient.
"""

import re
from struct import Struct
from time import time
from typing import Final, NamedTuple

from bftkit.core.authority import Authorities, Grant, grant_statement
from bftkit.core.ids import canonical
from bftkit.core.statement import PrivateKey, VerifySignature

VALID_S: Final = 300
"""Maximum difference between the time in a ticket and the recipient's wall clock."""

_FIELDS: Final = Struct(">32s32s32s64sq?64s")
_NAMES: Final = re.compile(rb"bftkit/([0-9a-f]{233})\xe9([0-9a-f]{233})")
"""The two halves of a ticket, and the length byte between them. A protocol name has at most 255 bytes."""


class HandshakeTicket(NamedTuple):
    """A verified ticket."""

    authority: bytes
    account: str
    """The name under which the ticket's slots and failures are counted."""


def ticket_names(grant: Grant, key: PrivateKey, recipient: str = "") -> list[str]:
    """Return the protocol names that carry a new ticket. Without a `recipient`, the ticket is valid at any node."""
    digest, time_s = grant.digest(), int(time())
    signature = key.sign(_statement(digest, time_s, recipient))
    text = _FIELDS.pack(
        grant.issuer, grant.public_key, digest, grant.signature, time_s, bool(recipient), signature
    ).hex()
    return [f"bftkit/{text[: _FIELDS.size]}", text[_FIELDS.size :]]


def ticket_in(
    first_bytes: bytes, cluster: str, own_name: str, authorities: Authorities, verify: VerifySignature
) -> HandshakeTicket | None:
    """Return the ticket in the first bytes of a connection, or None unless it is valid here and now."""
    if (found := _NAMES.search(first_bytes)) is None:
        return None
    fields = bytes.fromhex((found[1] + found[2]).decode())
    issuer, key, digest, by_issuer, time_s, is_addressed, by_holder = _FIELDS.unpack(fields)
    name = next((each.name for each in authorities if issuer in each.keys), None)
    if name is None or abs(time() - time_s) > VALID_S:
        return None
    if not verify(issuer, grant_statement(cluster, key, digest), by_issuer):
        return None
    recipient = own_name if is_addressed else ""
    if not verify(key, _statement(digest, time_s, recipient), by_holder):
        return None
    # Another authority can sign the same digest, and any node can copy a ticket that has no recipient.
    return HandshakeTicket(name.encode(), f"{name}/{digest.hex()}/{recipient}")


def _statement(digest: bytes, time_s: int, recipient: str) -> bytes:
    return b"bftkit/ticket\x00" + canonical((digest, time_s, recipient))
