"""Manage a cluster's private certificate authority, credential files and TLS contexts.

Every certificate names its owner in a URI, ``bftkit://<cluster>/<role>/<name>``. `peer_identity` reads it after the TLS
handshake; host names are not checked. TLS keys are ECDSA P-256, which every TLS library supports. The keys that sign
votes and commands are separate ones (Ed25519, `write_signing_key`).
"""

import ipaddress
import re
import ssl
from collections.abc import Sequence
from datetime import datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Final, Protocol, get_args

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from bftkit.core.authority import CertificateRole
from bftkit.errors import ConfigurationError, HandshakeRefused, TemporaryProblem
from bftkit.host.clock import SystemClock
from bftkit.host.network.hsm import TokenKey, create_token_key
from bftkit.host.storage.plain_file import create_file, read_private_file, replace_file
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.handshake import ChannelIdentity

AUTHORITY_FILE: Final = "authority.pem"
"""File name of the CA certificate, which is copied to every node and client."""
AUTHORITY_KEY_FILE: Final = "authority.key"
"""File name of the CA's private key, which only the operator holds."""
CERTIFICATE_FILE: Final = "certificate.pem"
"""File name of a node's, client's or operator's certificate."""
CERTIFICATE_KEY_FILE: Final = "certificate.key"
"""File name of the private key for `CERTIFICATE_FILE`."""

ROLES: Final[tuple[str, ...]] = get_args(CertificateRole)
"""The valid certificate roles."""
SERVER_ROLES: Final = ("node", "observer")
"""The certificate roles that may accept connections."""
AUTHORITY_DAYS: Final = 3650
"""Default validity period of a CA certificate, in days."""
CERTIFICATE_DAYS: Final = 825
"""Default validity period of a certificate, in days."""
CLOCK_SKEW: Final = timedelta(hours=1)
"""Margin by which certificates are backdated to allow for clock skew."""
LOOPBACK_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""Loopback hosts included in every certificate, for tools that require a host name or IP address."""

_URI_SCHEME: Final = "bftkit://"
_READER: Final = x509.UniformResourceIdentifier("urn:bftkit:reader")
"""The additional subject alternative name that allows a client to read blocks and proofs."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_TOKEN_LINES: Final = re.compile(r"(pkcs11:.*)(?:\npublic:([0-9a-f]{64}))?\n?")
_SEED_LINE: Final = re.compile(r"ed25519:([0-9a-f]{64})\n?")


class CertificateAuthority:
    """A cluster's certificate authority.

    The repr omits the private key.
    """

    __slots__ = ("certificate", "cluster_id", "key")

    def __init__(self, cluster_id: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self.cluster_id: str = cluster_id
        """The cluster that the authority issues certificates for."""
        self.certificate: x509.Certificate = certificate
        """The authority's self-signed certificate."""
        self.key: ec.EllipticCurvePrivateKey = key
        """The private key that signs certificates."""

    def __repr__(self) -> str:
        return f"<CertificateAuthority of {self.cluster_id!r}>"


class Credentials:
    """A certificate, its private key and the CA certificate.

    The repr omits the private key.
    """

    __slots__ = ("authority_pem", "certificate_pem", "key_pem")

    def __init__(self, certificate_pem: bytes, key_pem: bytes, authority_pem: bytes) -> None:
        self.certificate_pem: bytes = certificate_pem
        """The certificate, in PEM format."""
        self.key_pem: bytes = key_pem
        """The private key, in PEM format."""
        self.authority_pem: bytes = authority_pem
        """The issuing CA's certificate, in PEM format."""

    def __repr__(self) -> str:
        return f"<Credentials {certificate_digest(self.certificate_pem).hex()[:16]}>"


class CredentialFiles(msgspec.Struct, frozen=True):
    """Paths of validated credentials, and the identity in the certificate."""

    certificate: Path
    """Path of the certificate."""
    key: Path
    """Path of the certificate's private key."""
    authority: Path
    """Path of the cluster's CA certificate."""
    cluster_id: str
    """The cluster ID in the certificate."""
    role: str
    """The role in the certificate."""
    name: str
    """The owner's name in the certificate."""
    digest: bytes
    """SHA-256 digest of the certificate's signed part, which is sent during the handshake."""
    expires_at: datetime
    """When the certificate expires."""


class TLSObject(Protocol):
    """The method of `ssl.SSLObject` and `ssl.SSLSocket` that `peer_identity` needs."""

    def getpeercert(self, binary_form: bool = False, /) -> object:
        """Return the peer's certificate, in DER format if `binary_form` is true."""


# --- Issuing -------------------------------------------------------------------------------------------------------


def create_authority(
    cluster_id: str, *, now: datetime | None = None, valid_days: int = AUTHORITY_DAYS
) -> CertificateAuthority:
    """Create a private certificate authority for a cluster.

    Tests can pass `now` to override the current time.
    """
    _check_name("cluster", cluster_id)
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, f"bftkit {cluster_id}")])
    builder = (
        _dated(x509.CertificateBuilder(), now, valid_days)
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        # The authority may issue only leaf certificates, not intermediate CAs (RFC 5280 §4.2.1.9).
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(authority=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return CertificateAuthority(cluster_id, builder.sign(key, hashes.SHA256()), key)


def issue(
    authority: CertificateAuthority,
    role: CertificateRole,
    name: str,
    *,
    hosts: Sequence[str] = (),
    now: datetime | None = None,
    valid_days: int = CERTIFICATE_DAYS,
    is_reader: bool = False,
) -> Credentials:
    """Issue a certificate with a new private key.

    `hosts` lists additional host names or IP addresses to include. If `is_reader` is true, the certificate allows a
    client to read blocks and proofs. Tests can pass `now` to override the current time.
    """
    if role not in ROLES:
        raise ConfigurationError(f"unknown certificate role {role!r}; choose from {', '.join(ROLES)}")
    _check_name(role, name)
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if role in SERVER_ROLES:
        # Only nodes may be TLS servers, so that a client's certificate cannot be used to impersonate one.
        usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
    uri = x509.UniformResourceIdentifier(f"{_URI_SCHEME}{authority.cluster_id}/{role}/{name}")
    names = [uri, *([_READER] if is_reader else []), *map(_host_name, dict.fromkeys((*LOOPBACK_HOSTS, *hosts)))]
    builder = (
        _dated(x509.CertificateBuilder(), now, valid_days)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(authority.certificate.subject)
        .public_key(key.public_key())
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            # RFC 5280 §4.2.1.1 requires it, and OpenSSL rejects a certificate without it under `VERIFY_X509_STRICT`.
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key()),
            critical=False,
        )
    )
    certificate = builder.sign(authority.key, hashes.SHA256())
    return Credentials(_pem(certificate), _private_pem(key), _pem(authority.certificate))


# --- Files ---------------------------------------------------------------------------------------------------------


def write_authority(authority: CertificateAuthority, directory: Path) -> None:
    """Write a CA's certificate and private key without overwriting existing files."""
    write_private_file(directory / AUTHORITY_KEY_FILE, _private_pem(authority.key))
    create_file(directory / AUTHORITY_FILE, _pem(authority.certificate), 0o644)


def read_authority(directory: Path) -> CertificateAuthority:
    """Read the files written by `write_authority`.

    Raises:
        ConfigurationError: A file is unreadable or invalid.
    """
    certificate = _read_certificate(directory / AUTHORITY_FILE)
    path = directory / AUTHORITY_KEY_FILE
    try:
        key = serialization.load_pem_private_key(read_private_file(path), None)
    except (ValueError, TypeError):
        raise ConfigurationError(f"{path} does not contain an unencrypted private key") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
        raise ConfigurationError(f"{path} does not match the certificate {directory / AUTHORITY_FILE}")
    organization = certificate.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    cluster_id = str(organization[0].value).removeprefix("bftkit ") if organization else ""
    _check_name("cluster", cluster_id)
    return CertificateAuthority(cluster_id, certificate, key)


def write_credentials(credentials: Credentials, directory: Path) -> None:
    """Write a certificate, its private key and the CA certificate without overwriting existing files."""
    write_private_file(directory / CERTIFICATE_KEY_FILE, credentials.key_pem)
    create_file(directory / CERTIFICATE_FILE, credentials.certificate_pem, 0o644)
    create_file(directory / AUTHORITY_FILE, credentials.authority_pem, 0o644)


def read_credentials(directory: Path, *, now: datetime | None = None) -> CredentialFiles:
    """Validate the credentials in a directory.

    All files must exist, the key file must be private, and the certificate must be valid.

    Args:
        directory: The directory of a node, client or operator.
        now: The time at which the certificate must be valid; defaults to the current time.

    Returns:
        The file paths and the identity in the certificate.

    Raises:
        ConfigurationError: Any check fails.
    """
    return credential_files(
        directory / CERTIFICATE_FILE, directory / CERTIFICATE_KEY_FILE, directory / AUTHORITY_FILE, now=now
    )


def credential_files(path: Path, key: Path, authority: Path, *, now: datetime | None = None) -> CredentialFiles:
    """Validate a certificate, its private key file and the CA certificate.

    The certificate must be valid at `now`, which defaults to the current time.

    Raises:
        ConfigurationError: A file is unreadable or invalid, or the certificate has expired.
    """
    certificate = _read_certificate(path)
    check_private_file(key)
    _read_certificate(authority)
    try:
        cluster_id, role, name = _identity(certificate)
    except HandshakeRefused as refusal:
        raise ConfigurationError(f"{path}: {refusal.reason}") from None
    now = now or SystemClock().wall_time()
    if now > certificate.not_valid_after_utc:
        raise ConfigurationError(
            f"certificate {path} expired on {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC; renew it"
        )
    if now < certificate.not_valid_before_utc:
        raise TemporaryProblem(
            f"certificate {path} is not valid before {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC; check the "
            "system clock"
        )
    return CredentialFiles(
        certificate=path,
        key=key,
        authority=authority,
        cluster_id=cluster_id,
        role=role,
        name=name,
        digest=_digest(certificate),
        expires_at=certificate.not_valid_after_utc,
    )


def certificate_owner(path: Path) -> tuple[str, str]:
    """Return the role and name in a certificate file, even if the certificate has expired.

    Raises:
        ConfigurationError: The file is unreadable or invalid.
    """
    try:
        return _identity(_read_certificate(path))[1:]
    except HandshakeRefused as refusal:
        raise ConfigurationError(f"{path}: {refusal.reason}") from None


def is_reader_certificate(path: Path) -> bool:
    """Return whether a certificate grants the right to read blocks and proofs.

    Raises:
        ConfigurationError: The file is unreadable or invalid.
    """
    return _is_reader(_read_certificate(path))


def certificate_expiry(path: Path) -> datetime:
    """Return the expiry time of the certificate in a file.

    Raises:
        ConfigurationError: The file is unreadable or invalid.
    """
    return _read_certificate(path).not_valid_after_utc


def certificate_file_digest(path: Path) -> bytes:
    """Return the SHA-256 digest of a certificate's signed part.

    Raises:
        ConfigurationError: The file is unreadable or invalid.
    """
    return _digest(_read_certificate(path))


def write_signing_key(path: Path, key: SigningKey | TokenKey) -> None:
    """Write a signing key, or a reference to a key in a PKCS#11 token.

    An existing file is never overwritten.

    Args:
        path: The file to create, readable only by its owner.
        key: The key to store.
    """
    write_private_file(path, _key_text(key))


def _key_text(key: SigningKey | TokenKey) -> bytes:
    if isinstance(key, TokenKey):
        return f"{key.uri}\npublic:{key.public_key.hex()}\n".encode()
    return f"ed25519:{key.seed().hex()}\n".encode()


def read_private_key(path: Path) -> SigningKey | TokenKey:
    """Read a file written by `write_signing_key`.

    A PKCS#11 token is not accessed until the first signature, unless the file omits the public key.

    Raises:
        ConfigurationError: The file is unreadable or malformed. The message never contains a secret.
    """
    text = read_private_file(path).decode("ascii", "replace")
    if match := _SEED_LINE.fullmatch(text):
        return SigningKey(bytes.fromhex(match[1]))
    if match := _TOKEN_LINES.fullmatch(text):
        try:
            return TokenKey(match[1], bytes.fromhex(match[2] or ""))
        except ConfigurationError as error:
            raise type(error)(f"{path}: {error}") from error
    raise ConfigurationError(f"{path} does not contain a signing key (expected ed25519: and 64 hex digits)")


def read_signing_key(path: Path) -> SigningKey:
    """Read a node's or client's key.

    Keys in a PKCS#11 token are rejected, as they would block the event loop.

    Args:
        path: A file written by `write_signing_key`.

    Returns:
        The signing key.

    Raises:
        ConfigurationError: The file is unreadable, malformed or not private, or refers to a token.
    """
    key = read_private_key(path)
    if isinstance(key, TokenKey):
        raise ConfigurationError(
            f"cannot use {path}: only a signer or an operator command can use a key in a PKCS#11 token"
        )
    return key


def names_token_key(path: Path) -> bool:
    """Return whether a file refers to a key in a PKCS#11 token, without accessing the token."""
    try:
        return path.read_bytes().startswith(b"pkcs11:")
    except OSError:
        return False


def move_key_to_token(path: Path, uri: str) -> TokenKey:
    """Import a key into a PKCS#11 token and, after a test signature, replace the key file with a reference."""
    key = read_private_key(path)
    if isinstance(key, TokenKey):
        raise ConfigurationError(f"cannot move the key in {path}: it is already in a token")
    moved = create_token_key(uri, key.seed())
    replace_file(path, _key_text(moved))
    return moved


def write_private_file(path: Path, content: bytes) -> None:
    """Durably create a file that only its owner can access.

    The parent directory is created if it is missing.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    create_file(path, content, 0o600)


def check_private_file(path: Path) -> None:
    """Raise `ConfigurationError` if a private file is missing or unreadable, or other users may read it."""
    read_private_file(path)


# --- TLS -----------------------------------------------------------------------------------------------------------


def server_context(files: CredentialFiles) -> ssl.SSLContext:
    """Return a TLS 1.3 server context that requires a client certificate from the cluster's CA."""
    return _context(ssl.PROTOCOL_TLS_SERVER, files)


def client_context(files: CredentialFiles) -> ssl.SSLContext:
    """Return a TLS 1.3 client context that requires a server certificate from the cluster's CA."""
    return _context(ssl.PROTOCOL_TLS_CLIENT, files)


def peer_identity(tls: TLSObject, cluster_id: str) -> ChannelIdentity:
    """Return the identity in the peer's certificate.

    Raises:
        HandshakeRefused: The certificate is missing or malformed, or belongs to another cluster.
    """
    der = tls.getpeercert(True)
    if not isinstance(der, bytes):
        raise HandshakeRefused("the peer presented no certificate")
    try:
        certificate = x509.load_der_x509_certificate(der)
        cluster, role, name = _identity(certificate)
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        raise HandshakeRefused("invalid peer certificate: cannot parse it as X.509") from None
    if cluster != cluster_id:
        raise HandshakeRefused(
            f"cluster mismatch: the certificate belongs to cluster {cluster!r}; this is cluster {cluster_id!r}"
        )
    return ChannelIdentity(role, name, _digest(certificate), _is_reader(certificate))


def certificate_digest(certificate_pem: bytes) -> bytes:
    """Return the digest that identifies a certificate, as in `ChannelIdentity`."""
    return _digest(x509.load_pem_x509_certificate(certificate_pem))


def _digest(certificate: x509.Certificate) -> bytes:
    """Return the SHA-256 of the certificate's signed part (TBSCertificate)."""
    # Exclude the signature: ECDSA is malleable, so the holder could change the digest without any key.
    return sha256(certificate.tbs_certificate_bytes).digest()


def fingerprint(der: bytes) -> str:
    """Return a prefix of a certificate's SHA-256, which identifies an authority in error messages."""
    return sha256(der).hexdigest()[:16]


_VERIFY_REASONS: Final = {
    9: "the other side's certificate is not valid yet; are both clocks right?",
    10: "the other side's certificate has expired; renew it (or set the clock)",
    18: "the other side's certificate is self-signed, not issued by this cluster's authority",
    19: "the other side's certificate was issued by another authority",
    20: "the other side's certificate was issued by another authority",
    21: "the other side's certificate was issued by another authority",
    7: "the other side's certificate was issued by another authority",
    26: "the other side's certificate was not issued for this end of a connection",
    79: "the other side's certificate was not issued by a certificate authority",
}
"""Explanations of common OpenSSL errors, by X509_V_ERR_* number (x509_vfy.h)."""
_ALERT_REASONS: Final = {
    "CERTIFICATE_EXPIRED": "the other side reports that this side's certificate has expired (or is not valid yet)",
    "UNKNOWN_CA": "the other side does not know the authority of this side's certificate",
    "CERTIFICATE_REQUIRED": "the other side requires a certificate",
    "UNSUPPORTED_CERTIFICATE": "the other side does not accept this side's certificate at this end of a connection",
    "BAD_CERTIFICATE": "the other side rejected this side's certificate; is its clock right?",
    "PROTOCOL_VERSION": "the other side does not speak TLS 1.3",
    "UNSUPPORTED_PROTOCOL": "the other side does not speak TLS 1.3",
    "WRONG_VERSION_NUMBER": "the other side does not speak TLS: it has `insecure = true`, or is another program",
}


def tls_refusal(error: ssl.SSLError) -> HandshakeRefused:
    """Convert a TLS handshake error to a refusal with a human-readable reason."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = _VERIFY_REASONS.get(error.verify_code)
        return HandshakeRefused(reason or f"the other side's certificate is not accepted: {error.verify_message}")
    for part, reason in _ALERT_REASONS.items():
        # OpenSSL adds a prefix to the name of the alert, as in TLSV1_ALERT_UNKNOWN_CA.
        if part in (error.reason or ""):
            return HandshakeRefused(reason)
    return HandshakeRefused(f"TLS failed: {error.reason or type(error).__name__}")


# --- Parts ---------------------------------------------------------------------------------------------------------


def _context(protocol: int, files: CredentialFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The URI in the certificate identifies the other side; host names and addresses may change.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.options |= ssl.OP_NO_COMPRESSION | ssl.OP_NO_RENEGOTIATION
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Without tickets there is no session resumption, which would skip the check of the certificate.
        context.num_tickets = 0
    check_private_file(files.key)
    try:
        # With an empty passphrase, an encrypted key is an error; without one, OpenSSL would prompt on the terminal.
        context.load_cert_chain(files.certificate, files.key, password="")
        context.load_verify_locations(files.authority)
    except (ssl.SSLError, OSError) as error:
        reason = getattr(error, "reason", None) or error.strerror
        if reason == "KEY_VALUES_MISMATCH":
            raise ConfigurationError(
                f"private key {files.key} does not match the certificate {files.certificate}"
            ) from error
        raise ConfigurationError(
            f"cannot load {files.certificate}, {files.key} or {files.authority}: {reason}"
        ) from error
    return context


def _identity(certificate: x509.Certificate) -> tuple[str, str, str]:
    """Return the cluster, role and name from a certificate's bftkit URI.

    Raises:
        HandshakeRefused: The certificate does not contain exactly one valid bftkit URI.
    """
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        raise HandshakeRefused("invalid certificate: missing subject alternative name") from None
    uris = [uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if uri.startswith(_URI_SCHEME)]
    # With two such names, the owner would depend on which of them a program reads.
    parts = uris[0].removeprefix(_URI_SCHEME).split("/") if len(uris) == 1 else []
    if len(parts) != 3 or parts[1] not in ROLES or not all(map(_NAME.fullmatch, parts)):
        raise HandshakeRefused(
            f"invalid certificate: expected exactly one URI of the form {_URI_SCHEME}<cluster>/<role>/<name>"
        )
    return parts[0], parts[1], parts[2]


def _is_reader(certificate: x509.Certificate) -> bool:
    names = (each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName))
    return any(_READER in each for each in names)


def _check_name(what: str, name: str) -> None:
    if _NAME.fullmatch(name) is None:
        raise ConfigurationError(
            f"invalid {what} name {name!r}: use 1 to 64 letters, digits or ._-, starting with a letter or digit"
        )


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _dated(builder: x509.CertificateBuilder, now: datetime | None, valid_days: int) -> x509.CertificateBuilder:
    start = now or SystemClock().wall_time()
    return (
        builder.serial_number(x509.random_serial_number())
        .not_valid_before(start - CLOCK_SKEW)
        .not_valid_after(start + timedelta(days=valid_days))
    )


def _key_usage(*, authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=authority,
        crl_sign=authority,
        encipher_only=False,
        decipher_only=False,
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _private_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except OSError as error:
        raise ConfigurationError(f"cannot read {path}: {error.strerror}") from error
    except ValueError:
        raise ConfigurationError(f"{path} does not contain a certificate in PEM format") from None
