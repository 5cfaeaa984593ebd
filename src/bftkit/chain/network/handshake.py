"""Authenticate both ends of a TLS 1.3 connection by their long-term keys, without a certificate authority.

Python's `ssl` cannot accept an unknown client certificate, so only the server presents one. The certificate has a
temporary key and no name. A record names it by its digest, so our own code parses no stranger's X.509.

1. Ahead of TLS, the client sends a *knock*: its record, and a signed counter. The server can check the knock without
   sending a byte or doing any work for TLS. A knock can be copied, so it only earns a handshake. It has a signature
   and no MAC, because the genesis is public and a key in an HSM can only sign, so two nodes share no secret.
2. Inside the channel, the server sends a nonce. The client signs that nonce and the server's certificate. A relay must
   present a certificate of its own, for which the signature is useless at any other server.
3. Only now does the server send its record. The record names the certificate, whose key TLS has proved.
4. Each side gives its verdict, the server first: an empty frame, or the newer record that has replaced the other's.
   The client sends no empty frame if it finds that it already has a connection to this server.

In steps 2 and 3, each side also announces the number of its protocol. Those steps and the knock must stay as they are
in every protocol, so that nodes of different releases can tell their operators why they refuse each other.
"""

import os
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from enum import IntEnum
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

from bftkit.chain.formats.encoding import encode
from bftkit.chain.formats.protocol_number import ANNOUNCEMENT, PROTOCOL_NUMBER, mismatch, split_announcement
from bftkit.chain.formats.validator_set import short
from bftkit.chain.key_calls import checked_signature
from bftkit.chain.network.address_book import RECORD, REPLACEMENT, Address, NodeRecord, Replacement, Routes
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.tls_stream import HANDSHAKE, TlsStream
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

SENTRY_LABEL: Final = "@"
"""What a ward names in place of an address when it dials its sentry."""

_LABEL_LENGTH: Final = 48  # a knock has room for a record with the longest address, and for this

_OP_NO_RX_CERTIFICATE_COMPRESSION: Final = 1 << 33  # since OpenSSL 3.2; `ssl` has no name for it


class Knock(WireStruct, frozen=True):
    """The first bytes of a client."""

    record: NodeRecord
    attempt: Number
    """Counts the client's dials in this run, so that the server recognizes a copy."""
    is_addressed: bool
    """Whether the signature covers the server's key. A client does not know who will answer at a seed."""
    address: Address
    """The label of what the client has dialled. A seed can pass the knock on, but not change this."""
    signature: Signature
    """The signature of the client's node key."""


KNOCK: Final[Codec[Knock]] = Codec(Knock)


def label_of(address: str) -> str:
    """Return what stands for an address in a knock."""
    return address if len(address) <= _LABEL_LENGTH else sha256(address.encode()).hexdigest()[:_LABEL_LENGTH]


def ward_label(key: bytes) -> str:
    """Return what a client names in place of an address when it dials a hidden node at one of its sentries."""
    return f"{SENTRY_LABEL}{key.hex()}"[:_LABEL_LENGTH]


class Way(IntEnum):
    """How a client has found its server. Of two connections between the same nodes, both keep the higher."""

    UNSIGNED = 0
    """At an address that the server has not signed, which may be a forwarder's."""
    SIGNED = 1
    """At the address in the server's record, or through one of its sentries."""
    TO_SENTRY = 2
    """At an address in the client's setting `sentries`. Only a server that lists the client answers there."""

    @classmethod
    def of(cls, dialled: str, server: NodeRecord) -> Way:
        """Return the way for what a client has dialled."""
        if dialled == SENTRY_LABEL:
            return cls.TO_SENTRY
        return cls.SIGNED if dialled == (server.address or ward_label(server.key)) else cls.UNSIGNED


class Session(NamedTuple):
    """An authenticated TLS connection."""

    stream: TlsStream
    record: NodeRecord
    """The peer's verified record."""
    is_outbound: bool
    way: Way
    sentry: str = ""
    """The address of this node's sentry through which, or to which, the connection runs."""


class Replaced(HandshakeRefused):
    """A peer has shown a newer record of this node's own key."""

    def __init__(self, replacement: Replacement) -> None:
        super().__init__("it knows a newer record of this node's key")
        self.replacement: Replacement = replacement


class Identity:
    """A node's credentials for one run. The constructor blocks, because it signs with the long-term key.

    Args:
        key: The long-term key.
        network: The hash of the genesis.
        address: The address for the record.
        serial: The serial for the record.
        replacement_of: Returns the newer record that has replaced a peer's record, or None.
    """

    def __init__(
        self,
        key: PrivateKey,
        network: bytes,
        address: str,
        serial: int,
        replacement_of: Callable[[NodeRecord], Replacement | None] = lambda _: None,
    ) -> None:
        self._replacement_of = replacement_of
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
        label = label_of(address)
        signature = self.node_key.sign(encode("knock", self._attempts, server, label))
        data = KNOCK.encode(Knock(self.record, self._attempts, bool(server), label, signature))
        return (len(data).to_bytes(2) + data).ljust(KNOCK_BYTES, b"\0")

    def routes(self, number: int, addresses: tuple[str, ...]) -> Routes:
        """Sign the addresses of this node's sentries."""
        unsigned = Routes(self.record, number, addresses)
        return replace(unsigned, signature=self.node_key.sign(unsigned.statement()))

    def check(self, knock: Knock, server: bytes) -> None:
        """Raise `HandshakeRefused` unless a knock's key has made it for this network and for a server."""
        self._check_record(knock.record)
        statement = encode("knock", knock.attempt, server if knock.is_addressed else b"", knock.address)
        if not verify(knock.record.node_key, statement, knock.signature):
            raise HandshakeRefused("its knock is forged, or is meant for a node with another key", "other-key")

    async def connect(self, client: socket, budget: Budget, address: str, expected: bytes = b"") -> Session:
        """Perform the client's steps up to the confirmation, with the node that has the expected key, or with any.

        Raises:
            WireError: The server is not authentic, has another network or protocol, or either record is replaced.
        """
        with budget:
            stream = TlsStream(client, self.client_context, budget, self.knock(expected, address))
        nonce = await stream.receive()
        with budget:
            certificate = sha256(stream.tls.getpeercert(True) or b"").digest()
            proof = self.node_key.sign(proof_statement(self.record, certificate, nonce))
            stream.write(HANDSHAKE, proof + ANNOUNCEMENT + address.encode())
        protocol, data = split_announcement(await stream.receive())
        with budget:
            record = RECORD.decode(data)
            self._check_record(record)
        if record.certificate != certificate:
            raise HandshakeRefused("its key has not certified its TLS certificate")
        if expected not in (b"", record.key):
            raise HandshakeRefused(f"it has the key {record.key.hex()[:12]}, not the one of its record", "other-key")
        _check_protocol(record, protocol)
        self._check_twin(record)
        verdict = await stream.receive()
        with budget:
            self._check_verdict(verdict)
            self._refuse_if_replaced(stream, record)
        return Session(stream, record, is_outbound=True, way=Way.of(address, record))

    async def accept(self, client: socket, budget: Budget, record: NodeRecord) -> Session:
        """Perform the server's steps, with a client whose knock has contained this record.

        Raises:
            WireError: The client is not authentic, has another network or protocol, or either record is replaced.
        """
        await budget.wait()
        with budget:
            self._check_record(record)
            stream = TlsStream(client, self.server_context, budget)
            nonce = os.urandom(32)
        await stream.complete_tls()
        stream.write(HANDSHAKE, nonce)
        data = await stream.receive()
        with budget:
            proof = data[:SIGNATURE_BYTES]
            protocol, address = split_announcement(data[SIGNATURE_BYTES:])
            if not verify(record.node_key, proof_statement(record, self.record.certificate, nonce), proof):
                raise HandshakeRefused("it has not proved its key for this connection")
            stream.write(HANDSHAKE, ANNOUNCEMENT + RECORD.encode(self.record))
            _check_protocol(record, protocol)
            self._check_twin(record)
            self._refuse_if_replaced(stream, record)
            stream.write(HANDSHAKE, b"")
        verdict = await stream.receive()
        with budget:
            self._check_verdict(verdict)
        return Session(stream, record, is_outbound=False, way=Way.of(address.decode("latin-1"), self.record))

    def _check_record(self, record: NodeRecord) -> None:
        if not record.is_signed(self.network):
            reason = f"it has another genesis than {self.network.hex()[:12]}, or a forged record"
            raise HandshakeRefused(reason, "other-network")

    def _check_twin(self, record: NodeRecord) -> None:
        if record.key == self.record.key and record != self.record:
            raise HandshakeRefused("it has this node's key; never run two nodes with one key", "own-key")

    def _refuse_if_replaced(self, stream: TlsStream, record: NodeRecord) -> None:
        """Refuse a node key that is no longer valid. Its rightful holder needs the newer record to sign a valid one."""
        if (replacement := self._replacement_of(record)) is not None:
            stream.write(HANDSHAKE, REPLACEMENT.encode(replacement))
            raise HandshakeRefused(
                f"it has an old node key of {short(record.key)}; that node has lost its data and its time, runs "
                "twice, or has had the node key stolen",
                "old-node-key",
            )

    def _check_verdict(self, verdict: bytes) -> None:
        """Raise `Replaced` if the peer proves that this node's record is no longer valid."""
        if verdict:
            replacement = REPLACEMENT.decode(verdict)
            self._check_record(replacement.record)
            if not replacement.record.replaces(self.record):
                raise HandshakeRefused("it refuses this node's record, but shows no newer one")
            raise Replaced(replacement)


def decode_knock(data: bytes) -> Knock:
    """Return the knock in a client's first bytes, or raise `MalformedMessage`."""
    return KNOCK.decode(data[2 : 2 + int.from_bytes(data[:2])])


def _check_protocol(peer: NodeRecord, number: int) -> None:
    if number != PROTOCOL_NUMBER:
        raise HandshakeRefused(f"the node {short(peer.key)} {mismatch(number)}", "other-protocol")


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
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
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
    start = datetime(2000, 1, 1, tzinfo=UTC)
    end = datetime(9999, 12, 31, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end).sign(key, None)
    # `ssl` loads a key only from a file, so the key is encrypted with a password that stays in memory.
    password = os.urandom(32).hex().encode()
    encrypted = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    with TemporaryDirectory() as directory:
        path = Path(directory, "node.pem")
        path.write_bytes(encrypted + certificate.public_bytes(Encoding.PEM))
        context.load_cert_chain(path, password=password)
    return certificate.public_bytes(Encoding.DER)
