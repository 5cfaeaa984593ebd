"""The encoding of everything that a chain hashes or signs, specified in `docs/reference/chain-format.md`.

It is simpler than msgpack, so that a verifier in another language needs no library.
"""

from functools import cache
from hashlib import sha256
from typing import Any

import msgspec


def encode(label: str, *values: Any) -> bytes:
    """Encode a label, which separates the uses of a key or hash, followed by values.

    An integer is eight big-endian bytes. Bytes and UTF-8 strings follow their length, and the items of a tuple follow
    their number. A Struct is its fields in order.
    """
    parts = [_encoded_label(label)]
    _append(parts, values)
    return b"".join(parts)


@cache
def _encoded_label(label: str) -> bytes:
    parts: list[bytes] = []
    _append(parts, (f"bftkit/chain/{label}",))
    return b"".join(parts)


def hash_of(label: str, *values: Any) -> bytes:
    """Return the SHA-256 digest of `encode(label, *values)`."""
    return sha256(encode(label, *values)).digest()


def labelled_bytes(label: str, data: bytes) -> bytes:
    """Return what a validator's key signs for its application. It has a fixed length, which any signer takes."""
    if type(label) is not str:
        raise TypeError(f"a label must be a str, not {type(label).__name__}")
    return encode("application", sha256(label.encode()).digest(), sha256(data).digest())


def optional(value: Any) -> tuple[Any, ...]:
    """Return a value that may be None as a tuple of at most one item, which can be encoded."""
    return () if value is None else (value,)


def _append(parts: list[bytes], values: tuple[Any, ...]) -> None:
    for value in values:
        if isinstance(value, bytes):
            parts += len(value).to_bytes(8), value
        elif isinstance(value, int):
            parts.append(value.to_bytes(8))
        elif isinstance(value, str):
            data = value.encode()
            parts += len(data).to_bytes(8), data
        elif isinstance(value, tuple):
            parts.append(len(value).to_bytes(8))
            _append(parts, value)
        else:
            _append(parts, msgspec.structs.astuple(value))
