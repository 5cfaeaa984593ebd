"""The transactions of a replicated class, and the payload of a block.

::

    transaction   signature (64 bytes) | msgpack array: key, number, nonce, commands
    payload       msgpack array of transactions, or empty

The signature covers a label, the hash of the genesis, and the SHA-256 digest of the array.
"""

from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from bftkit.chain import Genesis
from bftkit.core.bounds import Number, Payload, PublicKey, WireStruct
from bftkit.core.ids import DECODE_ERRORS, SIGNATURE_BYTES
from bftkit.core.statement import PrivateKey
from bftkit.errors import KeyUnavailable, TransactionRejected
from bftkit.signatures import SigningKey, verify

MAX_COMMANDS: Final = 1_024
"""Maximum number of commands in a transaction."""
MAX_TRANSACTION_BYTES: Final = 1 << 20
"""Length of the longest transaction that a `Mempool` takes."""
NONCE_BYTES: Final = 16
COMMAND_OVERHEAD_BYTES: Final = 5
"""The longest encoding of a command's length."""
_OVERHEAD_BYTES: Final = 160
"""An upper bound on the length of a transaction, apart from its commands."""
_LABEL: Final = b"bftkit/replicated/transaction/1\x00"


class Transaction(WireStruct, frozen=True):
    """The commands that one node has collected."""

    key: PublicKey
    """The validator that has signed the transaction, which is the `caller()` of its commands."""
    number: Number
    """A block may contain the transaction only if the key's earlier transactions have lower numbers."""
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    """Random bytes, so that a restarted node cannot mistake an old transaction for its new one."""
    commands: Annotated[tuple[Payload, ...], Meta(min_length=1, max_length=MAX_COMMANDS)]


_decode_transaction = msgspec.msgpack.Decoder(Transaction).decode
_decode_payload = msgspec.msgpack.Decoder(list[bytes]).decode


def command_room(genesis: Genesis) -> int:
    """Return the number of bytes that the commands of one transaction may take, each with its overhead."""
    return min(MAX_TRANSACTION_BYTES, genesis.max_payload_bytes // 2) - _OVERHEAD_BYTES


def _signed_bytes(genesis_hash: bytes, body: bytes) -> bytes:
    return _LABEL + genesis_hash + sha256(body).digest()


def sign(transaction: Transaction, key: PrivateKey, genesis_hash: bytes) -> bytes:
    """Encode and sign a transaction for one chain.

    Raises:
        Exception: The key has failed, or has returned a wrong signature.
    """
    body = msgspec.msgpack.encode(transaction)
    signature = bytes(key.sign(data := _signed_bytes(genesis_hash, body)))
    if type(key) is not SigningKey and not verify(key.public_key, data, signature):
        raise KeyUnavailable("its signature does not match its public key")
    return signature + body


def decode(data: bytes) -> Transaction:
    """Decode a transaction without verifying its signature.

    Raises:
        TransactionRejected: The transaction is malformed.
    """
    try:
        return _decode_transaction(data[SIGNATURE_BYTES:])
    except DECODE_ERRORS as error:
        raise TransactionRejected(f"it is malformed: {error}") from None


def check(genesis_hash: bytes, signers: frozenset[bytes], max_command_bytes: int, data: bytes) -> Transaction:
    """Decode a transaction, and make all checks that need no state. Worker processes run this function.

    Raises:
        TransactionRejected: The transaction is malformed or too long, or no validator has signed it for this chain.
    """
    transaction = decode(data)
    if transaction.key not in signers:
        raise TransactionRejected("its key is not that of a validator")
    if any(len(command) > max_command_bytes for command in transaction.commands):
        raise TransactionRejected("one of its commands is too long")
    if not verify(transaction.key, _signed_bytes(genesis_hash, data[SIGNATURE_BYTES:]), data[:SIGNATURE_BYTES]):
        raise TransactionRejected("its signature is invalid")
    return transaction


def encode_payload(transactions: list[bytes]) -> bytes:
    """Return the payload of a block."""
    return msgspec.msgpack.encode(transactions) if transactions else b""


def decode_payload(payload: bytes) -> list[bytes]:
    """Return the transactions of a block.

    Raises:
        TransactionRejected: The payload is malformed.
    """
    try:
        return _decode_payload(payload) if payload else []
    except DECODE_ERRORS as error:
        raise TransactionRejected(f"the payload is malformed: {error}") from None
