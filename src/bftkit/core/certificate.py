"""Quorum certificates: one statement with the signatures of many members."""

from collections.abc import Iterator, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Bitmap
from bftkit.core.ids import MAX_MEMBERS, SIGNATURE_BYTES, MemberIndex
from bftkit.core.quorum import Quorum
from bftkit.core.statement import MemberSignature, Statement

SchemeSignature = Annotated[bytes, Meta(max_length=96)]
"""A signature in a certificate.

An engine may use a scheme other than Ed25519, such as BLS12-381.
"""


class QuorumCertificate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Proof that a quorum of members signed one statement.

    Attributes:
        statement: The statement that the members signed.
        bitmap: The set of signers, encoded in ceil(n / 8) bytes.

            If member i signed, bit i % 8 of byte i // 8 is set, counting from the least significant bit.
        signatures: One signature for each set bit, in the order of the members.
    """

    statement: Statement
    bitmap: Bitmap
    signatures: Annotated[tuple[SchemeSignature, ...], Meta(max_length=MAX_MEMBERS)]

    @classmethod
    def of(cls, statement: Statement, signatures: Mapping[MemberIndex, bytes], members: int) -> QuorumCertificate:
        """Build a certificate from verified signatures.

        Args:
            statement: The signed statement.
            signatures: The signatures by member index.
            members: Number of members in the group.

        Returns:
            A certificate with all the given signatures.
        """
        signers = sorted(signatures)
        mask = 0
        for signer in signers:
            mask |= 1 << signer
        bitmap = mask.to_bytes((members + 7) // 8, "little")
        return cls(statement, bitmap, tuple([signatures[signer] for signer in signers]))

    @property
    def signers(self) -> tuple[MemberIndex, ...]:
        """Return the indices of the members that signed, in ascending order."""
        mask = int.from_bytes(self.bitmap, "little")
        return tuple([index for index in range(mask.bit_length()) if mask >> index & 1])

    def claims(self) -> Iterator[MemberSignature]:
        """Iterate over the signatures to verify.

        Call `certificate_problem` first.

        Yields:
            Each signature with its signer and the statement.
        """
        for signer, signature in zip(self.signers, self.signatures, strict=True):
            yield MemberSignature(signer, self.statement, signature)


def signers_problem(certificate: QuorumCertificate, quorum: Quorum) -> str | None:
    """Check that a certificate's signers are members and form a quorum.

    Args:
        certificate: The certificate to validate.
        quorum: The group's voting powers.

    Returns:
        An error message, or None if the signers hold enough power.
    """
    return _power_problem(certificate, quorum.powers, quorum.quorum)


def certificate_problem(certificate: QuorumCertificate, quorum: Quorum) -> str | None:
    """Check that a certificate has one Ed25519 signature from each member of a quorum.

    The caller must still verify the signatures.

    Args:
        certificate: The certificate to validate.
        quorum: The group's voting powers.

    Returns:
        An error message, or None if the certificate is well-formed.
    """
    return _power_problem(certificate, quorum.powers, quorum.quorum) or _signatures_problem(certificate)


def _power_problem(certificate: QuorumCertificate, powers: tuple[int, ...], threshold: int) -> str | None:
    members = len(powers)
    if len(certificate.bitmap) != (members + 7) // 8:
        return "the signer bitmap has the wrong length for this group"
    mask = int.from_bytes(certificate.bitmap, "little")
    # No key exists to verify the signatures for the padding bits of the last byte.
    if mask >> members:
        return "a signer is not a member"
    total = 0
    for power in powers:
        total += power * (mask & 1)
        mask >>= 1
    if total >= threshold:
        return None
    if max(powers, default=1) == 1:
        return f"the certificate has {total} signatures, but needs {threshold}"
    return f"the certificate's signers have voting power {total:,}, but need {threshold:,}"


def _signatures_problem(certificate: QuorumCertificate) -> str | None:
    # `claims` would raise if the numbers of signers and signatures differed.
    if len(certificate.signatures) != int.from_bytes(certificate.bitmap, "little").bit_count():
        return "the number of signatures does not match the number of signers"
    if not set(map(len, certificate.signatures)) <= {SIGNATURE_BYTES}:
        return "a signature has the wrong length"
    return None
