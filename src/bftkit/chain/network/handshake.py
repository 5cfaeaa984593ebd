"""Authenticate both ends of a TLS 1.3 connection by their long-term keys, without a certificate authority.

Python's `ssl` cannot accept an unknown client certificate, so only the server presents one. Inside the channel:

1. The server sends its record and a nonce. The record names the certificate, whose key TLS has just proved.
2. The client sends its record, and its node key's signature of that certificate and that nonce.

A relay must present a certificate of its own, for which the client's signature is useless at any other server. A
replayed signature has the wrong nonce.
"""

import os
import ssl
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from platform import python_version
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from msgspec.structs import replace

from bftkit.chain.network.address_book import NodeRecord
from bftkit.chain.network.tls_stream import ByteStream, TlsStream
from bftkit.chain.protocol.encoding import encode
from bftkit.core.bounds import Digest, Number, Signature, WireStruct
from bftkit.core.codec import Codec
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, HandshakeRefused, MalformedMessage
from bftkit.signatures import SigningKey, verify

MAX_HELLO_BYTES: Final = 1_024
"""Maximum size of an encoded `Hello`."""

_LENGTH_BYTES: Final = 2


class Hello(WireStruct, frozen=True):
    """The first message of each side."""

    network: Digest
    record: NodeRecord
    nonce: Digest
    """The server's random challenge, which the client repeats."""
    attempt: Number = 0
    """Counts the client's connections, so that both sides agree on which of two is the later one."""
    proof: Signature = b""
    """The client's signature of `proof_statement`."""
    is_direct: bool = True
    """Whether the client has dialled the address that the server has signed. Any other may be a forwarder."""


HELLO: Final[Codec[Hello]] = Codec(Hello)


class Session(NamedTuple):
    """An authenticated TLS connection."""

    stream: TlsStream
    record: NodeRecord
    """The peer's verified record."""
    is_outbound: bool
    attempt: int
    received: bytes
    """What the peer has sent after its hello."""
    is_direct: bool = True


class Identity:
    """A node's credentials for one run. The constructor blocks, because it signs with the long-term key."""

    def __init__(self, key: PrivateKey, network: bytes, address: str, serial: int) -> None:
        self.network: bytes = network
        self.node_key: SigningKey = SigningKey.generate()
        self.client_context: ssl.SSLContext = _context(ssl.PROTOCOL_TLS_CLIENT)
        self.server_context: ssl.SSLContext = _context(ssl.PROTOCOL_TLS_SERVER)
        self.server_context.num_tickets = 0  # a resumed session would not prove the certificate's key
        certificate = _install_certificate(self.server_context, self.node_key)
        record = NodeRecord(key.public_key, serial, self.node_key.public_key, certificate, address)
        self.record: NodeRecord = replace(record, signature=key.sign(record.statement(network)))
        self._attempts = 0

    async def connect(self, socket: ByteStream, expected: bytes | None = None, address: str | None = None) -> Session:
        """Perform the client's side of the handshake, with the node that has the expected key, or with any node.

        Raises:
            WireError: The server is not authentic, or belongs to another network.
        """
        stream = TlsStream(socket, self.client_context, server_side=False)
        await stream.handshake()
        presented = stream.getpeercert(True)
        certificate = sha256(presented if isinstance(presented, bytes) else b"").digest()
        hello, received = await read_hello(stream)
        # Any key may advertise another node's address. A proof would make that node drop its connection to this one.
        if expected not in (None, found := hello.record.key):
            raise HandshakeRefused(f"it has the key {found.hex()[:12]}, not the one of its record", "other-key")
        self._attempts = attempt = self._attempts + 1
        proof = self.node_key.sign(proof_statement(self.record, certificate, hello.nonce))
        # The reply precedes the checks, so that the server can report a mismatch too. It is valid for no other server.
        is_direct = address in (None, hello.record.address)
        await send_hello(stream, Hello(self.network, self.record, hello.nonce, attempt, proof, is_direct))
        self._check(hello)
        if hello.record.certificate != certificate:
            raise HandshakeRefused("its key has not certified its TLS certificate")
        return Session(stream, hello.record, True, attempt, received, is_direct)

    async def accept(self, socket: ByteStream) -> Session:
        """Perform the server's side of the handshake.

        Raises:
            WireError: The client is not authentic, or belongs to another network.
        """
        stream, nonce = TlsStream(socket, self.server_context, server_side=True), os.urandom(32)
        await stream.handshake()
        await send_hello(stream, Hello(self.network, self.record, nonce))
        hello, received = await read_hello(stream)
        self._check(hello)
        statement = proof_statement(hello.record, self.record.certificate, nonce)
        if not verify(hello.record.node_key, statement, hello.proof):
            raise HandshakeRefused("it has not proved its key for this connection")
        return Session(stream, hello.record, False, hello.attempt, received, hello.is_direct)

    def _check(self, hello: Hello) -> None:
        if hello.network != self.network:
            theirs, ours = hello.network.hex()[:12], self.network.hex()[:12]
            raise HandshakeRefused(f"its genesis has the hash {theirs}, but this node's has {ours}", "other-network")
        if not hello.record.is_signed(self.network):
            raise HandshakeRefused("its record has an invalid signature")


def proof_statement(client: NodeRecord, certificate: bytes, nonce: bytes) -> bytes:
    """Return what a client's node key signs, given the digest of the server's certificate and the server's nonce."""
    return encode("handshake", client, certificate, nonce)


async def send_hello(stream: TlsStream, hello: Hello) -> None:
    """Send a hello after its length."""
    data = HELLO.encode(hello)
    await stream.send(len(data).to_bytes(_LENGTH_BYTES) + data)


async def read_hello(stream: TlsStream) -> tuple[Hello, bytes]:
    """Return the peer's hello, and the bytes that have arrived after it."""
    data = b""
    while len(data) < (end := _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES])):
        if end > MAX_HELLO_BYTES:
            raise MalformedMessage("the hello is too long")
        data += await stream.receive(MAX_HELLO_BYTES)
    return HELLO.decode(data[_LENGTH_BYTES:end]), data[end:]


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # TLS still proves that the server holds its certificate's key. The server's record says whose certificate it is.
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    # Otherwise the peer chooses the key exchange, and one with ffdhe8192 blocks the event loop for about 0.1 s.
    try:
        context.set_ecdh_curve("X25519")
    except ssl.SSLError as error:
        raise ConfigurationError(
            f"Python {python_version()} with {ssl.OPENSSL_VERSION} cannot restrict TLS to X25519, which the default "
            "transport requires; use Python 3.11.7 or later with OpenSSL 3"
        ) from error
    return context


def _install_certificate(context: ssl.SSLContext, node_key: SigningKey) -> bytes:
    """Give a context a self-signed certificate, and return the certificate's digest."""
    key = Ed25519PrivateKey.from_private_bytes(node_key.seed())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "bftkit")])
    start, end = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end).sign(key, None)
    # `ssl` loads a key only from a file, so the key is encrypted with a password that stays in memory.
    password = os.urandom(32).hex().encode()
    encrypted = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    with TemporaryDirectory() as directory:
        path = Path(directory, "node.pem")
        path.write_bytes(encrypted + certificate.public_bytes(Encoding.PEM))
        context.load_cert_chain(path, password=password)
    return sha256(certificate.public_bytes(Encoding.DER)).digest()
