"""Validate Ed25519 public keys."""

from typing import Final

from bftkit.core.ids import PUBLIC_KEY_BYTES

_FIELD_PRIME: Final = 2**255 - 19
# Two of the four points of order 8 have this y coordinate, the other two its negative.
_Y_OF_ORDER_8: Final = 0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826
_SMALL_ORDER_YS: Final = frozenset({0, 1, _FIELD_PRIME - 1, _Y_OF_ORDER_8, _FIELD_PRIME - _Y_OF_ORDER_8})
"""The y coordinates of the eight points of order 1, 2, 4 and 8."""

SMALL_ORDER_KEYS: Final = frozenset(
    (sign << 255 | encoded).to_bytes(PUBLIC_KEY_BYTES, "little")
    for y in _SMALL_ORDER_YS
    for encoded in range(y, 1 << 255, _FIELD_PRIME)
    for sign in (0, 1)
)
"""All encodings of those points. A key is y in little-endian order, with the sign of x in the highest bit, and a value
of p or more stands for y mod p (RFC 8032 §5.1.2)."""


def public_key_problem(public_key: bytes) -> str | None:
    """Return why a public key cannot be registered, or None if it can.

    A signature by a small-order key is valid for many statements, so it commits its owner to none of them (Chalkias,
    Garillot and Nikolaenko, "Taming the many EdDSAs", 2020). Any other 32 bytes are accepted: if they do not encode a
    curve point, no signature will verify against them.
    """
    if len(public_key) != PUBLIC_KEY_BYTES:
        return f"a public key must be {PUBLIC_KEY_BYTES} bytes, not {len(public_key)}"
    return "the public key is a point of small order" if bytes(public_key) in SMALL_ORDER_KEYS else None
