"""Tickets, by which the holder of a certificate gets a handshake slot during a connection flood.

A ticket contains the authority's signature of a grant, and the holder's signature, because grants are public. It is
sent in cleartext as ALPN protocol names (RFC 7301), so a listener can verify it before it keeps any state for the
connection. A ticket grants no permissions: an eavesdropper that replays it only competes for that ticket's slots.
"""

import re
from struct import Struct
from typing import Final, NamedTuple

from bftkit.core.authority import Authorities, Grant, grant_statement
from bftkit.core.statement import PrivateKey, VerifySignature

_FIELDS: Final = Struct("32s32s32s64s64s")
_LABEL: Final = b"bftkit/ticket\x00"
_NAMES: Final = re.compile(rb"bftkit/([0-9a-f]{224})\xe0([0-9a-f]{224})")
"""The two halves of a ticket, and the length byte between them. A protocol name has at most 255 bytes."""


class Ticket(NamedTuple):
    """A verified ticket."""

    authority: bytes
    digest: bytes
    """The digest of the grant."""


def ticket_names(grant: Grant, key: PrivateKey) -> list[str]:
    """Return the protocol names that carry a ticket, given a grant and its private key."""
    digest = grant.digest()
    text = _FIELDS.pack(grant.issuer, grant.public_key, digest, grant.signature, key.sign(_LABEL + digest)).hex()
    return [f"bftkit/{text[: _FIELDS.size]}", text[_FIELDS.size :]]


def ticket_in(first_bytes: bytes, cluster: str, authorities: Authorities, verify: VerifySignature) -> Ticket | None:
    """Return the ticket in the first bytes of a connection, or None unless a current authority has issued it."""
    if (found := _NAMES.search(first_bytes)) is None:
        return None
    issuer, key, digest, by_issuer, by_holder = _FIELDS.unpack(bytes.fromhex((found[1] + found[2]).decode()))
    name = next((each.name for each in authorities if issuer in each.keys), None)
    if name is None or not verify(issuer, grant_statement(cluster, key, digest), by_issuer):
        return None
    return Ticket(name.encode(), digest) if verify(key, _LABEL + digest, by_holder) else None
