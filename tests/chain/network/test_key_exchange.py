"""A peer cannot choose an expensive key exchange, or compress its certificates."""

import os
import ssl
import subprocess
import sys

import pytest

from bftkit import SigningKey
from bftkit.chain.network.handshake import Identity
from bftkit.errors import ConfigurationError

X25519, P_256, P_521, X448, FFDHE8192 = (group.to_bytes(2) for group in (0x1D, 0x17, 0x19, 0x1E, 0x104))
HANDSHAKE, ALERT = 0x16, 0x15

PROGRAM = """
import contextlib, ssl, sys
from bftkit import SigningKey
from bftkit.chain.network.handshake import Identity

identity, incoming, outgoing = Identity(SigningKey.generate(), bytes(32), "", 1), ssl.MemoryBIO(), ssl.MemoryBIO()
incoming.write(hello := sys.stdin.buffer.read())
context = identity.server_context if hello else identity.client_context
with contextlib.suppress(ssl.SSLError):
    context.wrap_bio(incoming, outgoing, server_side=bool(hello)).do_handshake()
sys.stdout.buffer.write(outgoing.read())
"""


def first_flight(hello: bytes) -> bytes:
    """Return a node's answer to a ClientHello or, for empty bytes, its own. A system's settings could hide a group."""
    defaults = os.environ | {"OPENSSL_CONF": os.devnull}
    command = [sys.executable, "-c", PROGRAM]
    return subprocess.run(command, input=hello, env=defaults, capture_output=True, check=True).stdout


def vector(width: int, data: bytes) -> bytes:
    return len(data).to_bytes(width) + data


def extension(kind: int, data: bytes) -> bytes:
    return kind.to_bytes(2) + vector(2, data)


def hello_for(group: bytes) -> bytes:
    """Return a ClientHello without a key share. A server that accepts the group answers with a HelloRetryRequest."""
    extensions = {43: vector(1, b"\3\4"), 10: vector(2, group), 13: vector(2, b"\x08\x07"), 51: vector(2, b"")}
    body = b"\3\3" + bytes(33) + vector(2, b"\x13\1") + b"\1\0"
    body += vector(2, b"".join(extension(kind, data) for kind, data in extensions.items()))
    return b"\x16\3\1" + vector(2, b"\1" + vector(3, body))


@pytest.mark.full
@pytest.mark.parametrize("group", [X25519, P_256, P_521, X448, FFDHE8192], ids=bytes.hex)
def test_a_server_accepts_only_x25519(group):
    assert first_flight(hello_for(group))[0] == (HANDSHAKE if group == X25519 else ALERT)


@pytest.mark.full
def test_a_client_offers_only_x25519():
    assert extension(10, vector(2, X25519)) in first_flight(b"")


def test_a_client_accepts_no_compressed_certificates():
    """Only some builds of OpenSSL can compress, so the ClientHello would not show that on every machine."""
    assert Identity(SigningKey.generate(), bytes(32), "", 1).client_context.options >> 33 & 1


def test_a_python_that_cannot_restrict_the_groups_is_refused(monkeypatch):
    def unknown_group(self, name):
        raise ssl.SSLError("unknown group")

    monkeypatch.setattr(ssl.SSLContext, "set_ecdh_curve", unknown_group)
    with pytest.raises(ConfigurationError, match="cannot restrict TLS to X25519"):
        Identity(SigningKey.generate(), bytes(32), "", 1)
