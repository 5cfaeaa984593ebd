"""Authorities, which admit the nodes and clients of one organization, and the grants that they sign."""

import re
from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Name, Number, PublicKey, Signature
from bftkit.core.ids import MAX_MEMBERS, canonical, digest_of
from bftkit.core.statement import SignedBytes

CERTIFICATE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""The pattern for the names in a grant, and in the TLS certificate that carries the grant."""

CertificateRole = Literal["node", "observer", "client", "admin"]
"""The role in a grant, and in the TLS certificate that carries the grant."""


class Authority(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An organization's entry in the configuration of a group."""

    name: Name
    keys: Annotated[tuple[PublicKey, ...], Meta(min_length=1, max_length=2)]
    """The Ed25519 keys that sign grants and certificates: one key, or two while the older key is being replaced."""
    operators: Annotated[tuple[PublicKey, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """The keys in `Operators.keys` that belong to this organization."""


Authorities = Annotated[tuple[Authority, ...], Meta(max_length=MAX_MEMBERS)]


class Grant(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An authority's signed statement that a key may use a cluster under a name."""

    authority: Name
    issuer: PublicKey
    """The authority's key that signed the grant."""
    role: CertificateRole
    name: Name
    """The holder's name within its organization."""
    public_key: PublicKey
    """The holder's key, which is also the key of its TLS certificate."""
    expires_ms: Number
    """The end of the validity period, as Unix time in milliseconds."""
    is_reader: bool = False
    """Whether the holder may read blocks and proofs."""
    signature: Signature = b""

    @property
    def holder(self) -> str:
        """The holder's full name, such as ``acme/shop``."""
        return f"{self.authority}/{self.name}"

    def digest(self) -> bytes:
        """Return the grant's identifier, which covers every field except the signature."""
        return digest_of("grant", msgspec.structs.replace(self, signature=b""))

    def statement(self, cluster: str) -> bytes:
        """Return the bytes that the authority signs."""
        return grant_statement(cluster, self.public_key, self.digest())

    def claim(self, cluster: str) -> SignedBytes:
        """Return the key, the statement and the signature to verify."""
        return self.issuer, self.statement(cluster), self.signature

    def has_issuer_in(self, authorities: Iterable[Authority]) -> bool:
        """Return whether the issuer is a key of the named authority; the caller must still verify `claim`."""
        return any(each.name == self.authority and self.issuer in each.keys for each in authorities)


def grant_statement(cluster: str, public_key: bytes, digest: bytes) -> bytes:
    """Return the bytes that an authority signs, which certify the holder's key without revealing its name."""
    return b"bftkit/grant\x00" + canonical((cluster, public_key, digest))
