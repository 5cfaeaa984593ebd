"""The format of a transaction that an end user signs and any client relays (decision 0118).

A transaction is UTF-8 text, so a wallet needs no encoding library. Each field has exactly one encoding, and the
arguments stay as they were signed. `docs/reference/transactions.md` specifies the format.
"""

import re
from hashlib import sha256
from typing import Self

import msgspec

from bftkit.protocol.error_codes import ErrorCode, rejection

TRANSACTION_LABEL = b"bftkit/transaction/2\n"
"""The first line of a transaction.

No other signed statement and no encoded call starts with these bytes.
"""

MAX_TRANSACTION_BYTES = 16_384
"""Maximum size of an encoded transaction, which bounds the work that an unknown key can cause."""

_KEY = re.compile("[0-9a-f]{64}")
_LINES = {
    ErrorCode.MALFORMED_CLUSTER_ID: _KEY,
    ErrorCode.MALFORMED_SIGNER: _KEY,
    ErrorCode.MALFORMED_NONCE: re.compile("[!-~]{1,64}"),
    ErrorCode.MALFORMED_EXPIRY: re.compile("[1-9][0-9]{0,14}"),
    ErrorCode.MALFORMED_METHOD: re.compile(".{1,255}"),
    ErrorCode.MALFORMED_ARGUMENTS: re.compile(r"\{.*\}"),
    ErrorCode.MALFORMED_SIGNATURE: re.compile("[0-9a-f]{128}"),
}


class SignedTransaction(msgspec.Struct, frozen=True, gc=False):
    """A call to an open command, signed by an end user."""

    cluster_id: bytes
    """The 32-byte ID of the only cluster that accepts the transaction."""
    signer: bytes
    """The Ed25519 public key that `caller()` returns."""
    nonce: str
    """A value that distinguishes the signer's transactions."""
    expires_ms: int
    """The agreed time from which the transaction is refused, in milliseconds since 1970."""
    method: str
    arguments: str
    """The arguments by name, as a JSON object on one line."""
    signature: bytes = b""

    @property
    def statement(self) -> bytes:
        """The bytes that the signature covers."""
        lines = self.cluster_id.hex(), self.signer.hex(), self.nonce, self.expires_ms, self.method, self.arguments
        return TRANSACTION_LABEL + "".join([f"{line}\n" for line in lines]).encode()

    @property
    def hash(self) -> bytes:
        """The SHA-256 of `statement`, which identifies the transaction regardless of its signature."""
        return sha256(self.statement).digest()

    def encode(self) -> bytes:
        """Encode the transaction for a relay.

        Returns:
            The statement, followed by the signature in hexadecimal digits.
        """
        return self.statement + self.signature.hex().encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode a transaction without verifying its signature or parsing its arguments.

        Args:
            data: The encoded transaction.

        Returns:
            The transaction, whose `encode` method returns `data`.

        Raises:
            Rejected: The transaction is malformed.
        """
        if len(data) > MAX_TRANSACTION_BYTES:
            raise rejection(ErrorCode.TRANSACTION_TOO_LARGE, len(data), MAX_TRANSACTION_BYTES)
        try:
            _, *lines = data.decode().split("\n")
        except UnicodeDecodeError:
            lines = []
        if not data.startswith(TRANSACTION_LABEL) or len(lines) != len(_LINES):
            raise rejection(ErrorCode.MALFORMED_TRANSACTION, TRANSACTION_LABEL.decode().strip(), len(_LINES))
        for line, (code, pattern) in zip(lines, _LINES.items(), strict=True):
            if not pattern.fullmatch(line):
                raise rejection(code)
        cluster_id, signer, nonce, expiry, method, arguments, signature = lines
        keys = bytes.fromhex(cluster_id), bytes.fromhex(signer)
        return cls(*keys, nonce, int(expiry), method, arguments, bytes.fromhex(signature))
