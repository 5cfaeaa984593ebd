"""Signed statements, and the messages that carry them.

A signature covers the domain of the epoch followed by the statement. The statement does not name its signer, so the
votes of all members for one proposal are equal bytes, and a certificate is one statement with many signatures.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec

from bftkit.core.bounds import Digest, Name, Number
from bftkit.core.ids import MemberIndex, canonical

# Validators use the same key in the handshake. The prefix prevents a handshake signature from being replayed as a vote.
_PREFIX = b"bftkit/statement\x00"


VerifySignature = Callable[[bytes, bytes, bytes], bool]
"""A function that checks a signature, given the public key, the signed bytes and the signature.

The result must be the same on every node, because the validity of blocks depends on that result.
"""


SignedBytes = tuple[bytes, bytes, bytes]
"""A public key, the signed bytes, and a signature that may not have been verified yet."""


class PrivateKey(Protocol):
    """A signing key whose secret need not be accessible: a `SigningKey`, or a key in an HSM."""

    @property
    def public_key(self) -> bytes:
        """The raw 32-byte Ed25519 public key."""

    def sign(self, statement: bytes, /) -> bytes:
        """Sign a message.

        Args:
            statement: The bytes to sign.

        Returns:
            The signature.
        """


class Statement(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The claim that a member signs, such as a vote.

    Kind, view and position form the *slot*. A correct member signs at most one statement per slot, so two different
    signed statements for the same slot prove equivocation.

    Attributes:
        kind: The type of vote, such as "prepare" or "checkpoint".

            An engine cannot declare the kind "checkpoint", which the host signs.
        view: The term, view or round, or 0 if this kind of statement has none.
        position: The log position, or 0 if this kind of statement has none.
        content: The 32-byte digest of the value that the member votes for.
    """

    kind: Name
    view: Number
    position: Number
    content: Digest

    @property
    def slot(self) -> tuple[str, int, int]:
        """The kind, view and position.

        A correct member signs at most one statement per slot.
        """
        return (self.kind, self.view, self.position)


def statement_bytes(domain: bytes, statement: Statement) -> bytes:
    """Encode a statement for signing.

    Args:
        domain: The epoch's `EngineContext.domain`.
        statement: The statement to encode.

    Returns:
        The bytes that a member signs.
    """
    return _PREFIX + domain + canonical(statement)


class SignedMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of messages that their sender signs.

    A subclass has a last field `signature: Signature = b""`. An engine leaves it empty: the host holds the key, and
    signs the message when it performs the output.
    """

    def statement(self) -> Statement:
        """Return the `Statement` that the signature covers.

        Subclasses must override this method.

        Returns:
            The statement that the sender signs.

        Raises:
            TypeError: The subclass does not override this method.
        """
        # A defect of the engine, not of a peer: unsigned messages must not derive from this class.
        raise TypeError(f"{type(self).__name__} must override statement(), because it is a SignedMessage")


class MemberSignature(NamedTuple):
    """A signed statement in a message, before its signature is verified.

    Attributes:
        signer: The member that is claimed to have signed.
        statement: The statement that was signed.
        signature: The signature to verify.
    """

    signer: MemberIndex
    statement: Statement
    signature: bytes
