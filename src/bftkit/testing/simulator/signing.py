"""Signature schemes for simulations, using either fast fake signatures or real Ed25519.

Fake signatures cannot be forged, because a registry records which key signed which statement and accepts only those
pairs.
"""

from hashlib import blake2b, sha256
from typing import Protocol

from bftkit.signatures import SigningKey, verify


def key_of(name: str) -> SigningKey:
    """Return the Ed25519 key that is derived from a name."""
    return SigningKey(sha256(b"simulated key\x00" + name.encode()).digest())


class Signatures(Protocol):
    """The signing and verification interface that simulations use in place of real keys."""

    def public_key(self, name: str) -> bytes:
        """Return the public key that is deterministically derived from `name`."""
        ...

    def sign(self, public_key: bytes, statement: bytes) -> bytes:
        """Sign a statement with the private key that matches `public_key`.

        The caller must own that key.
        """
        ...

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether this key signed this statement."""
        ...


class SignatureRegistry:
    """Fast simulated signatures, which are valid only if this registry issued them."""

    def __init__(self) -> None:
        self._signed: dict[tuple[bytes, bytes], bytes] = {}

    def public_key(self, name: str) -> bytes:
        """Return the simulated public key for a name."""
        return sha256(name.encode()).digest()

    def sign(self, public_key: bytes, statement: bytes) -> bytes:
        """Sign a statement with the private key that matches `public_key`.

        The caller must own that key.
        """
        signed = self._signed.get((public_key, statement))
        if signed is None:
            # Anyone can compute this tag. It is valid only because it is in the registry, see `verify`.
            signed = blake2b(statement, digest_size=64, key=public_key).digest()
            self._signed[public_key, statement] = signed
        return signed

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether this key signed this statement."""
        return self._signed.get((public_key, statement)) == signature

    def __len__(self) -> int:
        return len(self._signed)


class RealSignatures:
    """Real Ed25519 signatures with keys derived from names."""

    def __init__(self) -> None:
        self._keys: dict[bytes, SigningKey] = {}
        self._verified: dict[tuple[bytes, bytes, bytes], bool] = {}

    def public_key(self, name: str) -> bytes:
        """Return the public key for a name."""
        key = key_of(name)
        self._keys[key.public_key] = key
        return key.public_key

    def sign(self, public_key: bytes, statement: bytes) -> bytes:
        """Sign a statement with the private key that matches `public_key`."""
        return self._keys[public_key].sign(statement)

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether a signature is valid, caching the result."""
        question = (public_key, statement, signature)
        verdict = self._verified.get(question)
        if verdict is None:
            verdict = self._verified[question] = verify(public_key, statement, signature)
        return verdict
