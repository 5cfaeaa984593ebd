"""The format of a transaction that an end user signs and any client relays (decision 0118).

A transaction is UTF-8 text, so a wallet needs no encoding library. Each field has exactly one encoding, and the
arguments stay as they were signed. `docs/reference/transactions.md` specifies the format.
"""

import re
from hashlib import sha256
from typing import Self

import msgspec

from bftkit.errors import Rejected

TRANSACTION_LABEL = b"bftkit/transaction/1\n"
"""The first line of a transaction.

No other signed statement and no encoded call starts with these bytes.
"""

MAX_TRANSACTION_BYTES = 16_384
"""Maximum size of an encoded transaction, which bounds the work that an unknown key can cause."""

_KEY = re.compile("[0-9a-f]{64}"), "64 lowercase hexadecimal digits"
_LINES = {
    "cluster ID": _KEY,
    "signer": _KEY,
    "nonce": (re.compile("[!-~]{1,64}"), "1 to 64 visible ASCII characters"),
    "expiry": (re.compile("[1-9][0-9]{0,14}"), "Unix time in milliseconds"),
    "method": (re.compile(".{1,255}"), "1 to 255 characters"),
    "arguments": (re.compile(r"\{.*\}"), "a JSON object"),
    "signature": (re.compile("[0-9a-f]{128}"), "128 lowercase hexadecimal digits"),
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
            raise Rejected(f"transaction too large: {len(data):,} bytes, but the limit is {MAX_TRANSACTION_BYTES:,}")
        try:
            _, *lines = data.decode().split("\n")
        except UnicodeDecodeError:
            raise Rejected("malformed transaction: invalid UTF-8") from None
        if not data.startswith(TRANSACTION_LABEL) or len(lines) != len(_LINES):
            raise Rejected(
                f"malformed transaction: expected the line {TRANSACTION_LABEL.decode().strip()} and {len(_LINES)} "
                "more lines, without a final line break"
            )
        for line, (name, (pattern, expected)) in zip(lines, _LINES.items(), strict=True):
            if not pattern.fullmatch(line):
                raise Rejected(f"malformed transaction: the {name} must be {expected}")
        cluster_id, signer, nonce, expiry, method, arguments, signature = lines
        keys = bytes.fromhex(cluster_id), bytes.fromhex(signer)
        return cls(*keys, nonce, int(expiry), method, arguments, bytes.fromhex(signature))
