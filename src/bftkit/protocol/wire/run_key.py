"""Run keys: what a node signs with while its member's key is with a signer (decision 0089).

The member's key certifies a key that the node has made for one run. A signature by that key carries the certificate::

    run key (32 bytes) | run number (8) | the member's signature of both (64) | the run key's signature (64)

So its verdict depends on the member's public key alone, and is the same on every replica at any time. It is valid only
for the bytes that `_PURPOSES` matches, which decide nothing in consensus.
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
    """A member's statement that a run key signs for it, in all its groups and epochs."""

    member_key: PublicKey
    """The public key that the configuration lists."""
    run_key: PublicKey
    """The public key of the node's run."""
    number: Number
    """Greater than in the member's earlier certificates. The signer chooses it, never the node."""
    signature: Signature = b""
    """The member's signature of `statement`."""

    def statement(self) -> bytes:
        """Return the bytes that the member's key signs."""
        return b"bftkit/run-key\x00" + canonical((self.member_key, self.run_key, self.number))

    def is_valid(self, verify: VerifySignature) -> bool:
        """Return whether the member's key has signed this."""
        return verify(self.member_key, self.statement(), self.signature)


class RunKey:
    """A `PrivateKey` that stands for the member's, for everything but votes."""

    def __init__(self, key: PrivateKey, certificate: RunCertificate) -> None:
        """Raise ValueError if the certificate is for another key. The caller has verified it."""
        if certificate.run_key != key.public_key:
            raise ValueError("the certificate is that of another run key")
        self.certificate: RunCertificate = certificate
        self.public_key: bytes = certificate.member_key
        """The member's key, with which others verify the signatures."""
        self._key = key
        self._head = _CERTIFICATE.pack(certificate.run_key, certificate.number, certificate.signature)

    def sign(self, statement: bytes, /) -> bytes:
        """Return a signature of `RUN_SIGNATURE_BYTES`; raise ValueError for bytes that need the member's own key."""
        if not _PURPOSES.match(statement):
            raise ValueError("a run key cannot sign this: it needs the member's own key")
        return self._head + self._key.sign(_covered(self._head, statement))


def is_signed_by_run_key(verify: VerifySignature, member_key: bytes, statement: bytes, signature: bytes) -> bool:
    """Return whether a run key of the member has signed these bytes, and may do so. `verify` gets both signatures."""
    certificate = certificate_in(member_key, signature)
    if certificate is None or not _PURPOSES.match(statement):
        return False
    head, own = signature[: _CERTIFICATE.size], signature[_CERTIFICATE.size :]
    return certificate.is_valid(verify) and verify(certificate.run_key, _covered(head, statement), own)


def certificate_in(member_key: bytes, signature: bytes) -> RunCertificate | None:
    """Return the certificate in a run key's signature, without verifying it; None for any other signature."""
    if len(signature) != RUN_SIGNATURE_BYTES:
        return None
    return RunCertificate(member_key, *_CERTIFICATE.unpack_from(signature))


def _covered(head: bytes, statement: bytes) -> bytes:
    # With the certificate: a peer that could exchange it for another one would give a batch a second digest.
    return b"bftkit/by-run-key\x00" + head + statement
