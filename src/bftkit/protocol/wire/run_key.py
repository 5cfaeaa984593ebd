"""Run keys: temporary keys that a node uses while an external signer holds the member key (decision 0089).

The member key certifies a key that the node generates for one run. Each run key signature embeds that certificate::

    run key (32 bytes) | run number (8) | the member's signature of both (64) | the run key's signature (64)

Verification therefore needs only the member's public key, and gives the same result on every replica at any time. A run
key may sign only statements that match `_PURPOSES`, none of which is a consensus vote.
"""

import re
import struct
from typing import Final

import msgspec

from bftkit.core.bounds import Number, PublicKey, Signature
from bftkit.core.ids import RUN_SIGNATURE_BYTES, canonical
from bftkit.core.statement import PrivateKey, VerifySignature

_CERTIFICATE: Final = struct.Struct(">32sQ64s")
_PURPOSES: Final = re.compile(
    rb"""
      bftkit/(batch|life|address|run)\x00   # a batch, a progress mark, an address record, commits for observers
    | bftkit/epoch\x00                      # a confirmation of the epoch
    | \x00\x10bftkit/handshake
    | bftkit/statement\x00 .{32}            # exactly `reading_statement`: no other content could prove a fault
      \x94\xa5clock\x00 ([\x00-\x7f] | \xcc. | \xcd.. | \xce.{4} | \xcf.{8}) \xc4\x20\x00{32} \Z
    """,
    re.DOTALL | re.VERBOSE,
)


class RunCertificate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A certificate that authorizes a temporary run key to sign for a member, in all epochs."""

    member_key: PublicKey
    """The member's public key, as listed in the configuration."""
    run_key: PublicKey
    """The temporary public key that the node generated at startup."""
    number: Number
    """The certificate's sequence number, which the external signer increases with each certificate."""
    signature: Signature = b""
    """The member's signature of `statement`."""

    def statement(self) -> bytes:
        """Return the bytes that the member's key signs."""
        return b"bftkit/run-key\x00" + canonical((self.member_key, self.run_key, self.number))

    def is_valid(self, verify: VerifySignature) -> bool:
        """Return whether this certificate is signed by the member key."""
        return verify(self.member_key, self.statement(), self.signature)


class RunKey:
    """A `PrivateKey` that signs on behalf of a member, for everything except votes."""

    def __init__(self, key: PrivateKey, certificate: RunCertificate) -> None:
        """Combine a run key with its verified certificate.

        Raises:
            ValueError: The certificate was not issued for `key`.
        """
        if certificate.run_key != key.public_key:
            raise ValueError("the certificate was issued for another run key; request a certificate for this key")
        self.certificate: RunCertificate = certificate
        self.public_key: bytes = certificate.member_key
        """The member's key, with which others verify the signatures."""
        self._key = key
        self._head = _CERTIFICATE.pack(certificate.run_key, certificate.number, certificate.signature)

    def sign(self, statement: bytes, /) -> bytes:
        """Sign a statement with the run key.

        Raises:
            ValueError: The statement requires the member's own key.
        """
        if not _PURPOSES.match(statement):
            raise ValueError("a run key cannot sign this statement; it requires the member's own key")
        return self._head + self._key.sign(_covered(self._head, statement))


def is_signed_by_run_key(verify: VerifySignature, member_key: bytes, statement: bytes, signature: bytes) -> bool:
    """Return whether a statement is one that run keys may sign, and was signed by a certified run key.

    `verify` is called for both the certificate and the statement.
    """
    certificate = certificate_in(member_key, signature)
    if certificate is None or not _PURPOSES.match(statement):
        return False
    head, own = signature[: _CERTIFICATE.size], signature[_CERTIFICATE.size :]
    return certificate.is_valid(verify) and verify(certificate.run_key, _covered(head, statement), own)


def certificate_in(member_key: bytes, signature: bytes) -> RunCertificate | None:
    """Return the unverified certificate in a run key's signature, or None for any other kind of signature."""
    if len(signature) != RUN_SIGNATURE_BYTES:
        return None
    return RunCertificate(member_key, *_CERTIFICATE.unpack_from(signature))


def _covered(head: bytes, statement: bytes) -> bytes:
    # Sign the certificate too. Otherwise a peer could swap it for another and give the same batch a second digest.
    return b"bftkit/by-run-key\x00" + head + statement
