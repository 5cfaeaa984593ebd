"""Authenticate both ends of a TLS 1.3 connection by their long-term keys, without a certificate authority.

Python's `ssl` cannot accept an unknown client certificate, so only the server presents one. The certificate has a
temporary key and no name.

1. Ahead of TLS, the client sends a *knock*: its record, and a signed counter. The server can check the knock without
   sending a byte or doing any work for TLS. A knock can be copied, so it only earns a handshake.
2. Inside the channel, the server sends a nonce. The client signs that nonce and the server's certificate. A relay must
   present a certificate of its own, for which the signature is useless at any other server.
3. Only now does the server send its record. The record names the certificate, whose key TLS has proved.
4. The client confirms that it wants the connection. It may find that it already has one to this server.
"""

import os
import ssl
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from platform import python_version
from socket import socket
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from msgspec.structs import replace

from bftkit.chain.key_calls import checked_signature
from bftkit.chain.network.address_book import RECORD, Address, NodeRecord
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.tls_stream import HANDSHAKE, TlsStream
from bftkit.chain.protocol.encoding import encode
from bftkit.core.bounds import Number, Signature, WireStruct
from bftkit.core.codec import Codec
from bftkit.core.ids import SIGNATURE_BYTES
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.signatures import SigningKey, verify

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""Time limit for the knock, and then for the handshake, in seconds."""

KNOCK_BYTES: Final = 512
"""Size of a knock on the wire: two bytes for its length, its encoding, and padding."""

_OP_NO_RX_CERTIFICATE_COMPRESSION: Final = 1 << 33  # since OpenSSL 3.2; `ssl` has no name for it


class Knock(WireStruct, frozen=True):
    """The first bytes of a client."""

    record: NodeRecord
    attempt: Number
    """Counts the client's dials in this run, so that the server recognizes a copy."""
    is_addressed: bool
    """Whether the signature covers the server's key. A client does not know who will answer at a seed."""
    address: Address
    """The IP address and the port that the client has dialled. A seed can pass the knock on, but not change this."""
    signature: Signature
    """The signature of the client's node key."""


KNOCK: Final[Codec[Knock]] = Codec(Knock)


class Session(NamedTuple):
    """An authenticated TLS connection."""

    stream: TlsStream
    record: NodeRecord
    """The peer's verified record."""
    is_outbound: bool
    is_direct: bool
    """Whether the client has dialled the address that the server has signed. Any other may be a forwarder."""


class Identity:
    """A node's credentials for one run. The constructor blocks, because it signs with the long-term key."""

    def __init__(self, key: PrivateKey, network: bytes, address: str, serial: int) -> None:
        self.network: bytes = network
        self.node_key: SigningKey = SigningKey.generate()
        self.client_context: ssl.SSLContext = _context(ssl.PROTOCOL_TLS_CLIENT)
        self.server_context: ssl.SSLContext = _context(ssl.PROTOCOL_TLS_SERVER)
        self.server_context.num_tickets = 0  # a resumed session would not prove the certificate's key
        certificate = sha256(_install_certificate(self.server_context, self.node_key)).digest()
        record = NodeRecord(key.public_key, serial, self.node_key.public_key, certificate, address)
        self.record: NodeRecord = replace(record, signature=checked_signature(key, record.statement(network)))
        self._attempts = 0

    def knock(self, server: bytes = b"", address: str = "") -> bytes:
        """Return a new knock for the server with this key, or for any server, which the client dials at an address."""
        self._attempts += 1
        signature = self.node_key.sign(encode("knock", self._attempts, server, address))
        data = KNOCK.encode(Knock(self.record, self._attempts, bool(server), address, signature))
        return (len(data).to_bytes(2) + data).ljust(KNOCK_BYTES, b"\0")

    def check(self, knock: Knock) -> None:
        """Raise `HandshakeRefused` unless a knock's key has made it for this network and this server."""
        self._check_record(knock.record)
        statement = encode("knock", knock.attempt, self.record.key if knock.is_addressed else b"", knock.address)
        if not verify(knock.record.node_key, statement, knock.signature):
            raise HandshakeRefused("its knock is forged, or is meant for a node with another key", "other-key")

    async def connect(self, client: socket, budget: Budget, address: str, expected: bytes = b"") -> Session:
        """Perform the client's steps up to the confirmation, with the node that has the expected key, or with any.

        Raises:
            WireError: The server is not authentic, or belongs to another network.
        """
        with budget:
            stream = TlsStream(client, self.client_context, budget, self.knock(expected, address))
        nonce = await stream.receive()
        with budget:
            certificate = sha256(stream.tls.getpeercert(True) or b"").digest()
            proof = self.node_key.sign(proof_statement(self.record, certificate, nonce))
            stream.write(HANDSHAKE, proof + address.encode())
        data = await stream.receive()
        with budget:
            self._check_record(record := RECORD.decode(data))
        if record.certificate != certificate:
            raise HandshakeRefused("its key has not certified its TLS certificate")
        if expected not in (b"", record.key):
            raise HandshakeRefused(f"it has the key {record.key.hex()[:12]}, not the one of its record", "other-key")
        self._check_twin(record)
        return Session(stream, record, True, address == record.address)

    async def accept(self, client: socket, budget: Budget, record: NodeRecord) -> Session:
        """Perform the server's steps, with a client whose knock has contained this record.

        Raises:
            WireError: The client is not authentic, or belongs to another network.
        """
        await budget.wait()
        with budget:
            self._check_record(record)
            stream, nonce = TlsStream(client, self.server_context, budget), os.urandom(32)
        await stream.complete_tls()
        stream.write(HANDSHAKE, nonce)
        data = await stream.receive()
        with budget:
            proof, address = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
            if not verify(record.node_key, proof_statement(record, self.record.certificate, nonce), proof):
                raise HandshakeRefused("it has not proved its key for this connection")
            stream.write(HANDSHAKE, RECORD.encode(self.record))
        self._check_twin(record)
        await stream.receive()
        return Session(stream, record, False, address == self.record.address.encode())

    def _check_record(self, record: NodeRecord) -> None:
        if not record.is_signed(self.network):
            reason = f"it has another genesis than {self.network.hex()[:12]}, or a forged record"
            raise HandshakeRefused(reason, "other-network")

    def _check_twin(self, record: NodeRecord) -> None:
        if record.key == self.record.key and record != self.record:
            raise HandshakeRefused("it has this node's key; never run two nodes with one key", "own-key")


def proof_statement(client: NodeRecord, certificate: bytes, nonce: bytes) -> bytes:
    """Return what a client's node key signs, given the digest of the server's certificate and the server's nonce."""
    return encode("handshake", client, certificate, nonce)


def mutual_context(protocol: int, shared: SigningKey) -> ssl.SSLContext:
    """Return the settings of a client or a server that proves a key, and accepts only a peer with the same key."""
    context = _context(protocol)
    context.load_verify_locations(cadata=_install_certificate(context, shared))
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0
    return context


def _context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # TLS still proves that the server holds its certificate's key. The server's record says whose certificate it is.
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.options |= _OP_NO_RX_CERTIFICATE_COMPRESSION  # compression would evade `MAX_STEP_BYTES`
    # Otherwise the peer chooses the key exchange, and one with ffdhe8192 blocks the event loop for about 0.1 s.
    try:
        context.set_ecdh_curve("X25519")
    except ssl.SSLError as error:
        raise ConfigurationError(
            f"Python {python_version()} with {ssl.OPENSSL_VERSION} cannot restrict TLS to X25519, which the default "
            "transport requires; use a build of Python with OpenSSL 3 or later"
        ) from error
    return context


def _install_certificate(context: ssl.SSLContext, node_key: SigningKey) -> bytes:
    """Give a context a self-signed certificate, and return the certificate in DER."""
    key = Ed25519PrivateKey.from_private_bytes(node_key.seed())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "-")])
    start, end = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end).sign(key, None)
    # `ssl` loads a key only from a file, so the key is encrypted with a password that stays in memory.
    password = os.urandom(32).hex().encode()
    encrypted = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    with TemporaryDirectory() as directory:
        path = Path(directory, "node.pem")
        path.write_bytes(encrypted + certificate.public_bytes(Encoding.PEM))
        context.load_cert_chain(path, password=password)
    return certificate.public_bytes(Encoding.DER)
