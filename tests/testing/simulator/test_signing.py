"""Signatures of simulated members."""

from bftkit.core.ids import SIGNATURE_BYTES
from bftkit.signatures import verify
from bftkit.testing.simulator.signing import RealSignatures, SignatureRegistry

KEY, OTHER = b"k" * 32, b"o" * 32


def test_only_what_was_signed_verifies():
    registry = SignatureRegistry()
    signature = registry.sign(KEY, b"statement")
    assert len(signature) == SIGNATURE_BYTES
    assert registry.verify(KEY, b"statement", signature)
    assert not registry.verify(KEY, b"another", signature)
    assert not registry.verify(OTHER, b"statement", signature)
    assert not registry.verify(KEY, b"statement", bytes(64))


def test_the_right_bytes_do_not_verify_unless_they_were_signed():
    one, other = SignatureRegistry(), SignatureRegistry()
    assert not one.verify(KEY, b"statement", other.sign(KEY, b"statement"))
    assert not one.verify(KEY, b"statement", b"")


def test_signing_again_gives_the_same_bytes():
    registry = SignatureRegistry()
    assert registry.sign(KEY, b"statement") == registry.sign(KEY, b"statement")
    assert len(registry) == 1


def test_each_name_has_its_own_key():
    registry = SignatureRegistry()
    assert registry.public_key("one") == SignatureRegistry().public_key("one") != registry.public_key("other")


def test_real_signatures_are_ed25519():
    real = RealSignatures()
    key, other = real.public_key("one"), real.public_key("other")
    signature = real.sign(key, b"statement")
    assert verify(key, b"statement", signature)
    assert real.verify(key, b"statement", signature)
    assert real.verify(key, b"statement", signature)
    assert not real.verify(other, b"statement", signature)
    assert not real.verify(key, b"another", signature)
    assert RealSignatures().public_key("one") == key
