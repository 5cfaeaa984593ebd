"""Signed statements, and the messages that carry them.

A signature covers the domain of the epoch followed by the statement. The statement does not name its signer, so the
votes of all members for one proposal are equal bytes, and a certificate is one statement with many signatures.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

import msgspec

from bftkit.core.bounds import Digest, Name, Number
from bftkit.core.ids import ReplicaIndex, canonical

# Replicas use the same key in the handshake. The prefix prevents that a signature from there is valid as a vote.
_PREFIX = b"bftkit/statement\x00"

VerifySignature = Callable[[bytes, bytes, bytes], bool]
"""Return whether a signature is valid. Arguments: public key, signed bytes, signature. The verdict must be the same on
every replica, because execution depends on it."""


SignedBytes = tuple[bytes, bytes, bytes]
"""Public key, statement and signature: a claimed signature, valid or not."""


class PrivateKey(Protocol):
    """A key that signs, and need not reveal its secret: a `SigningKey`, or a key in an HSM."""

    @property
    def public_key(self) -> bytes:
        """The 32 bytes of the Ed25519 key that verifies its signatures."""

    def sign(self, statement: bytes, /) -> bytes:
        """Return the signature of some bytes."""


class Statement(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """What a signature of a member confirms.

    Kind, view and position form the *slot*. A correct member signs at most one content for a slot, so two signed
    contents for one slot prove equivocation.
    """

    kind: Name
    """Type of the vote, unique among those of the engine and the replica: "prepare", "checkpoint"."""
    view: Number
    """Term, view or round; 0 if the kind has none."""
    position: Number
    """Position in the log; 0 if the kind has none."""
    content: Digest
    """Digest of everything else that the member confirms, 32 bytes."""

    @property
    def slot(self) -> tuple[str, int, int]:
        """Return the slot, for which a correct member signs only one content."""
        return (self.kind, self.view, self.position)


def statement_bytes(domain: bytes, statement: Statement) -> bytes:
    """Return the bytes that a member signs; `domain` is `Genesis.domain()` of the epoch."""
    return _PREFIX + domain + canonical(statement)


class SignedMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of messages that their sender signs.

    A subclass has a last field `signature: Signature = b""`. An engine leaves it empty: the runtime holds the key, and
    signs the message when it performs the output.
    """

    def statement(self) -> Statement:
        """Return the statement that the sender signs."""
        # A defect of the engine, not of a peer: unsigned messages must not derive from this class.
        raise TypeError(f"{type(self).__name__} does not say what it states")


class MemberSignature(NamedTuple):
    """A signed statement in a message, before its signature is verified."""

    signer: ReplicaIndex
    statement: Statement
    signature: bytes
