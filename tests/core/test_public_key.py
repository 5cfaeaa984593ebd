"""Keys of small order are not registered."""

import pytest

from bftkit.core.public_key import _FIELD_PRIME, _SMALL_ORDER_YS, public_key_problem
from bftkit.signatures import SigningKey, verify

ENCODINGS = [
    (y | sign << 255).to_bytes(32, "little")
    for y in (*sorted(_SMALL_ORDER_YS), _FIELD_PRIME, _FIELD_PRIME + 1)
    for sign in (0, 1)
]
"""All 14 encodings of the eight points of small order, the non-canonical ones included."""

IDENTITY = (1).to_bytes(32, "little")


@pytest.mark.parametrize("key", ENCODINGS, ids=bytes.hex)
def test_keys_of_small_order_are_refused(key):
    # A lenient verifier accepts R = identity and S = 0 for every statement.
    assert not verify(key, b"statement", IDENTITY + bytes(32))
    assert public_key_problem(key) == "the public key is a point of small order"


@pytest.mark.parametrize("length", [0, 31, 33])
def test_keys_of_another_length_are_refused(length):
    assert public_key_problem(bytes(length)) == f"a public key must be 32 bytes, not {length}"


def test_generated_keys_are_accepted():
    assert all(public_key_problem(SigningKey.generate().public_key) is None for _ in range(20))
