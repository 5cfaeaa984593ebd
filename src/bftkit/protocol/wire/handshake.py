"""The sans-I/O handshake, in which each side proves its identity and is matched to a cluster member.

It runs over an established channel: mutual TLS, or a plain socket in tests and with an explicit insecure setting. TLS
proves possession of a certificate. The handshake binds the consensus key to that channel, as each side signs both
hellos, and each hello names the digest of the certificate that its sender presented::

    initiator                     responder
        HELLO  ─────────────────────▶
               ◀───────────────────── HELLO, PROOF
        PROOF  ─────────────────────▶
    REFUSE, from either side at any time, ends it with a reason; a responder adds its PROOF to a revocation

The pattern is SIGMA (Krawczyk, CRYPTO 2003) without the key exchange, which TLS has done: sign both nonces and both
identities. The caller supplies the nonces. `Handshake._check_channel` matches the certificate to the claimed name, and
`Handshake._check_member` matches the name and the signing key to a member.

Each hello begins with the range of protocol versions that its sender speaks, and both sides use the highest common one.
The signatures cover both ranges, so an attacker cannot force an older version.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Annotated, Final, Literal

import msgspec

from bftkit.core.authority import Authority, CertificateRole, Grant
from bftkit.core.bounds import Number
from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, RUN_SIGNATURE_BYTES, SIGNATURE_BYTES
from bftkit.core.membership import Member
from bftkit.core.public_key import public_key_problem
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, HandshakeRefused, MalformedMessage, WireError
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import Frame, FrameType, frame_header
from bftkit.protocol.wire.run_key import certificate_in
from bftkit.protocol.wire.sanitize import printable
from bftkit.protocol.wire.shared_settings import (
    PROGRAM_SETTING,
    SHOWN_VALUE_BYTES,
    SKIP_SETTING,
    differences,
    differing_keys,
)

NONCE_BYTES: Final = 32
"""Size of a handshake nonce in bytes."""
MAX_CONFIG_KEYS: Final = 128
"""Maximum number of settings in a hello."""
# Two strings of this length fit in a 4 KiB REFUSE frame, even at four bytes per character.
REASON_CHARACTERS: Final = 400
"""Maximum length of the reason in a REFUSE frame."""

Role = Literal["peer", "observer", "client", "admin"]
"""The role in which a party connects: peer (member or learner), observer, client or operator."""

CERTIFICATE_ROLES: Final[Mapping[str, CertificateRole]] = {
    "peer": "node",
    "observer": "observer",
    "client": "client",
    "admin": "admin",
}
"""The TLS certificate role required for each connection role."""
_REPLICAS: Final = frozenset({"peer"})

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
_Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_OptionalDigest = Annotated[bytes, msgspec.Meta(max_length=32)]
_Setting = tuple[
    Annotated[str, msgspec.Meta(min_length=1, max_length=64)],
    Annotated[bytes, msgspec.Meta(max_length=SHOWN_VALUE_BYTES)],
]


class ChannelIdentity(msgspec.Struct, frozen=True):
    """The identity in the other side's TLS certificate."""

    grant: Grant
    """The grant in the certificate; its signature is valid, but its issuer may be any key."""
    certificate_digest: bytes
    """SHA-256 of the certificate's signed part."""


class PeerIdentity(msgspec.Struct, frozen=True):
    """The authenticated identity of the other side."""

    role: str
    """The peer's `Role`."""
    name: str
    """The peer's name."""
    public_key: bytes
    """The peer's public signing key."""
    epoch: int
    """The peer's epoch at the time it connected."""
    protocol: int = PROTOCOL_VERSION
    """The negotiated protocol version, which is the highest that both sides support."""
    certificate_digest: bytes = b""
    """SHA-256 of the signed part of the peer's certificate, or empty on an insecure channel."""
    grant: Grant | None = None
    """The grant in the peer's certificate, or None on an insecure channel."""

    @property
    def holder(self) -> str:
        """The peer's name including its authority, or the name that it claims on an insecure channel."""
        return self.name if self.grant is None else self.grant.holder

    @property
    def is_reader(self) -> bool:
        """Whether the peer's grant includes the right to read blocks and proofs."""
        return self.grant is not None and self.grant.is_reader


class HelloMessage(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """The first message that each side sends in the handshake."""

    cluster: _Name
    """The cluster that the sender belongs to."""
    genesis: _OptionalDigest
    """Digest of the cluster's first epoch, or empty if a client does not know it."""
    role: Role
    """The role in which the sender connects."""
    name: _Name
    """The sender's name."""
    epoch: Number
    """The sender's current epoch."""
    config_digest: _OptionalDigest
    """Digest of all consensus-critical settings in the sender's epoch."""
    config: Annotated[tuple[_Setting, ...], msgspec.Meta(max_length=MAX_CONFIG_KEYS)]
    """The settings as sorted (name, value) pairs, so that a refusal can report which ones differ."""
    nonce: _Digest
    """Random bytes, new for each handshake."""
    certificate_digest: _OptionalDigest
    """SHA-256 of the signed part of the sender's certificate, or empty bytes on an insecure channel."""
    public_key: _Digest
    """The key that signs the sender's proof."""


class ProofMessage(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """The handshake message that carries the sender's signature over both hellos."""

    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES, max_length=RUN_SIGNATURE_BYTES)]
    """Signature by the key in the sender's hello, or by a run key that this key has certified."""


class RefuseMessage(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """A message that explains why the sender is closing the connection."""

    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARACTERS)]
    """A human-readable explanation."""
    key: Annotated[str, msgspec.Meta(max_length=REASON_CHARACTERS)] = ""
    """An optional machine-readable refusal code, or a description of the settings that differ."""


class LocalIdentity(msgspec.Struct, frozen=True):
    """The local party's identity and settings, used to build its hello."""

    cluster: str
    """The cluster that this side belongs to."""
    role: Role
    """The role in which this side connects."""
    name: str
    """The local party's name."""
    key: PrivateKey
    """The key that signs this side's handshake proof."""
    nonce: bytes
    """`NONCE_BYTES` random bytes, new for each handshake."""
    genesis: bytes = b""
    """Digest of the cluster's first epoch, or empty if a client does not know it."""
    epoch: int = 0
    """This side's current epoch."""
    config_digest: bytes = b""
    """Digest of this side's consensus-critical settings."""
    config: tuple[tuple[str, bytes], ...] = ()
    """The consensus-critical settings, as returned by `shown_settings`."""
    certificate_digest: bytes = b""
    """SHA-256 of the signed part of this side's certificate, or empty on an insecure channel."""
    protocols: tuple[int, int] = (OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION)
    """The oldest and newest supported protocol versions."""
    newer_keys: tuple[PrivateKey, ...] = ()
    """Keys that later epochs may list for this member, newest first.

    A handshake uses only `key`.
    """
    revoked: frozenset[bytes] = frozenset()
    """The digests of the revoked grants, which this side refuses."""
    authorities: tuple[Authority, ...] = ()
    """The authorities in `epoch`, whose grants this side accepts."""
    replicas: tuple[Member, ...] = ()
    """The members and learners that this side knows, each of which must present a grant from its own authority."""
    accepts_strangers: bool = False
    """Whether this side accepts any certificate from a party that claims a later epoch.

    Such a party is not authenticated, so the connection may only be used to fetch signed epochs and addresses.
    """

    def for_introduction(self) -> "LocalIdentity":
        """Return a copy with `accepts_strangers` set."""
        return msgspec.structs.replace(self, accepts_strangers=True)

    def in_epoch(self, config: EpochConfig) -> "LocalIdentity":
        """Return a copy that trusts the authorities and replicas of the given epoch."""
        replicas = config.members + config.learners
        return msgspec.structs.replace(self, epoch=config.epoch, authorities=config.authorities, replicas=replicas)


# The codecs accept only canonical encodings, so signing a hello's bytes is equivalent to signing its content.
_HELLO: Codec[HelloMessage] = Codec(HelloMessage)
_PROOF: Codec[ProofMessage] = Codec(ProofMessage)
_REFUSE: Codec[RefuseMessage] = Codec(RefuseMessage)
_DOMAIN: Final = b"bftkit/handshake"
_VERSION_BYTES: Final = 2
_FIRST_UPGRADABLE: Final = 4
"""The first protocol version from which a running cluster can be upgraded."""
OTHER_GENESIS: Final = "another genesis"
"""Text that appears in a refusal's reason when the two sides have different genesis digests."""
OTHER_ROLE: Final = "role"
"""Refusal `key` used when a client connects to the member port, or vice versa."""
REVOKED: Final = "revoked"
"""Refusal `key` used for a revoked certificate."""
UNTRUSTED: Final = "authority"
"""Refusal `key` used when a certificate is not from the right authority of the refusing side's epoch."""
WRONG_KEY: Final = "public_key"
"""Refusal `key` used when a member presents a public key other than its registered one."""


def revocation_problem(revoked: frozenset[bytes], grant: Grant | None) -> str | None:
    """Return a refusal reason if a grant's digest is in `revoked`, or None otherwise.

    A member's connections are exempt, because only a reconfiguration may remove a member.
    """
    if revoked and grant is not None and grant.role != "node" and grant.digest() in revoked:
        return f"the authority {grant.authority} has revoked the certificate of {grant.name!r}"
    return None


def grant_problem(local: LocalIdentity, grant: Grant) -> str | None:
    """Return why a correctly signed grant is not valid in the local epoch, or None if it is valid."""
    if not grant.has_issuer_in(local.authorities):
        return (
            f"unknown authority: the certificate of {grant.holder} was issued by key {grant.issuer.hex()[:16]}, "
            f"which is not a key of {grant.authority} in epoch {local.epoch}"
        )
    for replica in local.replicas if grant.role == "node" else ():
        if replica.name == grant.name and replica.authority != grant.authority:
            return f"authority mismatch: {replica.name} belongs to {replica.authority}, not to {grant.authority}"
    return None


def trust_problem(local: LocalIdentity, grant: Grant, public_key: bytes, epoch: int) -> str | None:
    """Return why a party with this grant, signing key and epoch is not trusted, or None if it is.

    A member in a later epoch may have a certificate from a key that this side can only learn by catching up. Its
    consensus key identifies such a member.
    """
    known = ((each.authority, each.name, each.public_key) for each in local.replicas)
    if grant.role == "node" and epoch > local.epoch and (grant.authority, grant.name, public_key) in known:
        return None
    return grant_problem(local, grant)


def peer_trust_problem(local: LocalIdentity, peer: PeerIdentity) -> str | None:
    """Return why an open connection must end now that the epoch has changed, or None if it may stay open."""
    return None if peer.grant is None else trust_problem(local, peer.grant, peer.public_key, peer.epoch)


def refuse_frame(reason: str, key: str = "") -> bytes:
    """Return a frame that tells the other side why this side is closing the connection."""
    return _frame(FrameType.REFUSE, _REFUSE.encode(RefuseMessage(reason[:REASON_CHARACTERS], key[:REASON_CHARACTERS])))


class Handshake:
    """The state machine for one side of a handshake.

    Send the frames that `start` and each `receive` return, in order, until `finished` is true. Then `result` is the
    identity of the other side, or raises `HandshakeRefused`. The last frame of a side that refuses holds the reason.
    """

    def __init__(
        self,
        local: LocalIdentity,
        *,
        initiator: bool,
        members: Mapping[str, bytes],
        channel: ChannelIdentity | None,
        accepted_roles: frozenset[str] = frozenset({"peer"}),
        expected_name: str | None = None,
        checks_members: bool = True,
        newest_runs: dict[bytes, int] | None = None,
    ) -> None:
        """Prepare a handshake.

        Args:
            local: This side's identity.
            initiator: Whether this side opened the connection.
            members: Public keys of the allowed peers, by name. During a reconfiguration, this includes the next epoch's
                members.
            channel: The identity in the other side's certificate, or None on an insecure channel.
            accepted_roles: The roles in which the other side may connect.
            expected_name: The member that an initiator dialled.
            checks_members: Whether a peer must be in `members`. A client that verifies every reply may disable this.
            newest_runs: The highest run number seen for each member key, shared by all handshakes on a port.

        Raises:
            ConfigurationError: `local` does not produce a valid hello.
        """
        self._local = local
        self._initiator = initiator
        self._members = members
        self._channel = channel
        self._accepted_roles = accepted_roles
        self._expected_name = expected_name
        self._checks_members = checks_members
        self._newest_runs = {} if newest_runs is None else newest_runs
        self._own_hello = _encode_hello(local)
        self._remote: HelloMessage | None = None
        # The digests of both hellos. Their nonces are new each time, so a recorded proof is of no use in another
        # handshake.
        self._transcript = b""
        self._protocol = 0
        self._revocation: HandshakeRefused | None = None
        """The responder's report of a revocation, which takes effect with its proof."""
        self._result: PeerIdentity | None = None
        self.failure: WireError | None = None
        """The error that ended the handshake, or None if it has not failed."""
        self.is_key_refused: bool = False
        """Whether the other side refused the connection because the local key is not the registered key."""

    @property
    def finished(self) -> bool:
        """Return whether the handshake has succeeded or failed."""
        return self._result is not None or self.failure is not None

    @property
    def result(self) -> PeerIdentity:
        """The authenticated identity of the other side.

        Raises:
            WireError: The handshake has failed or has not finished.
        """
        if self.failure is not None:
            raise self.failure
        if self._result is None:
            raise WireError("the handshake has not finished; wait until `finished` is true")
        return self._result

    def start(self) -> list[bytes]:
        """Return the opening HELLO frame for the initiator, or no frames for the responder."""
        return [_frame(FrameType.HELLO, self._own_hello)] if self._initiator else []

    def receive(self, frame: Frame) -> list[bytes]:
        """Handle a received frame and return the frames to send."""
        # Check this before `finished`: the initiator finishes when it sends its PROOF, which the responder may still
        # refuse.
        if frame.type is FrameType.REFUSE:
            self._on_refuse(_remote_refusal(frame))
            return []
        # Ignore frames that were already in flight when this side refused.
        if self.finished:
            return []
        try:
            if frame.type is FrameType.HELLO and self._remote is None:
                return self._on_hello(bytes(frame.payload))
            if frame.type is FrameType.PROOF and self._remote is not None:
                return self._on_proof(self._remote, bytes(frame.payload))
        except HandshakeRefused as refusal:
            return self._fail(refusal)
        except MalformedMessage as error:
            return self._fail(HandshakeRefused(f"malformed {frame.type.name}: {error}"))
        return self._fail(HandshakeRefused(f"unexpected {frame.type.name} frame during the handshake"))

    def _on_refuse(self, received: HandshakeRefused) -> None:
        # If this side has refused before, its own reason is the cause and stays.
        if self.failure is not None:
            return
        # A client stops permanently once enough members report its revocation. A certificate does not identify them,
        # because a removed authority key can issue one for each member.
        if received.key == REVOKED and self._result is None:
            if self._initiator and self._remote is not None:
                self._revocation = received
                return
            received = HandshakeRefused(received.reason)
        self.failure, self._result, self.is_key_refused = received, None, received.key == WRONG_KEY

    def _fail(self, refusal: HandshakeRefused) -> list[bytes]:
        self.failure = refusal
        return [refuse_frame(refusal.reason, refusal.key)]

    def _on_hello(self, payload: bytes) -> list[bytes]:
        self._protocol = _common_protocol(self._local, payload)
        remote = _decode_hello(payload)
        self._check(remote)
        self._remote = remote
        # Both sides must sign the same bytes, so the initiator's hello is always first.
        pair = (self._own_hello, payload) if self._initiator else (payload, self._own_hello)
        self._transcript = b"".join(sha256(hello).digest() for hello in pair)
        refusal = []
        if self._channel is not None and (problem := revocation_problem(self._local.revoked, self._channel.grant)):
            refusal = self._fail(HandshakeRefused(problem, REVOKED))
        if self._initiator:
            return refusal
        # The responder has both nonces and can sign immediately, which saves a round trip.
        return [_frame(FrameType.HELLO, self._own_hello), *refusal, self._proof()]

    def _on_proof(self, remote: HelloMessage, payload: bytes) -> list[bytes]:
        proof = _PROOF.decode(payload)
        if not verify(remote.public_key, self._statement(initiator=not self._initiator), proof.signature):
            raise HandshakeRefused(f"invalid signature on the handshake proof from {remote.name!r}")
        self._check_run(remote, proof.signature)
        if self._revocation is not None:
            self.failure = self._revocation
            return []
        self._result = PeerIdentity(
            remote.role,
            remote.name,
            remote.public_key,
            remote.epoch,
            self._protocol,
            remote.certificate_digest,
            None if self._channel is None else self._channel.grant,
        )
        # The initiator proves its identity only after it has verified the responder's.
        return [self._proof()] if self._initiator else []

    def _check_run(self, remote: HelloMessage, signature: bytes) -> None:
        """Refuse a member's superseded run key, because an old key may have been stolen."""
        certificate = certificate_in(remote.public_key, signature)
        if certificate is None or self._members.get(remote.name) != remote.public_key:
            return
        newest = self._newest_runs.get(remote.public_key, 0)
        if certificate.number < newest:
            raise HandshakeRefused(
                f"stale run key: {remote.name!r} uses run key {certificate.number}, which run key {newest} has "
                "superseded; stop any other node that runs as this member, and restart the refused node"
            )
        self._newest_runs[remote.public_key] = certificate.number

    def _proof(self) -> bytes:
        signature = self._local.key.sign(self._statement(initiator=self._initiator))
        return _frame(FrameType.PROOF, _PROOF.encode(ProofMessage(signature)))

    def _statement(self, *, initiator: bool) -> bytes:
        """Return the bytes that the initiator or the responder signs.

        The bytes name the signing side, so that a proof cannot be reflected back to its author.
        """
        side = b"initiator" if initiator else b"responder"
        # Length prefixes make the encoding unambiguous. The domain separates this signature from votes, which are
        # signed with the same key.
        parts = (_DOMAIN, self._protocol.to_bytes(_VERSION_BYTES), side, self._transcript)
        return b"".join(len(part).to_bytes(2) + part for part in parts)

    def _check(self, remote: HelloMessage) -> None:
        """Raise `HandshakeRefused` with the first reason for refusing the sender of this hello."""
        local = self._local
        if remote.cluster != local.cluster:
            raise HandshakeRefused(
                f"cluster mismatch: the peer belongs to cluster {remote.cluster!r}; this is cluster {local.cluster!r}"
            )
        self._check_genesis(remote)
        if remote.role not in self._accepted_roles:
            raise HandshakeRefused(f"role {remote.role!r} is not accepted on this connection", OTHER_ROLE)
        self._check_channel(remote)
        if self._expected_name is not None and remote.name != self._expected_name:
            raise HandshakeRefused(
                f"peer name mismatch: expected {self._expected_name!r}, got {remote.name!r}; check the configured "
                "addresses"
            )
        problem = public_key_problem(remote.public_key)
        if problem is not None:
            raise HandshakeRefused(problem)
        # The replica has connected to itself, or two nodes were started with one key.
        if remote.public_key == local.key.public_key:
            raise HandshakeRefused(
                "duplicate key: both ends of the connection use the same key; check the address, and give each party "
                "a separate key"
            )
        # An observer needs no entry in `members`. But one that uses a member's name must have that member's key.
        if remote.role == "peer" or (remote.role == "observer" and remote.name in self._members):
            self._check_member(remote)
        if remote.role in _REPLICAS and local.role in _REPLICAS:
            self._check_config(remote)

    def _check_genesis(self, remote: HelloMessage) -> None:
        # Clients may start with the name of the cluster alone. Replicas always know their genesis, so two of them must
        # agree.
        optional = remote.role not in _REPLICAS or self._local.role not in _REPLICAS
        if optional and not (remote.genesis and self._local.genesis):
            return
        if remote.genesis != self._local.genesis:
            is_comparable = not optional and remote.epoch == self._local.epoch
            raise HandshakeRefused(
                f"{OTHER_GENESIS}: {remote.genesis.hex()[:16] or 'none'}, here {self._local.genesis.hex()[:16]}",
                self._differences(remote) if is_comparable else "",
            )

    def _check_channel(self, remote: HelloMessage) -> None:
        """Check that a hello's certificate digest, role and name match the connection's TLS certificate."""
        channel = self._channel
        if channel is None:
            # The other side presented a certificate that never arrived here: a proxy between the two may end the TLS
            # connection.
            if remote.certificate_digest:
                raise HandshakeRefused(
                    f"{remote.name!r} claims a certificate on a connection without TLS; check for a TLS proxy"
                )
            return
        if remote.certificate_digest != channel.certificate_digest:
            raise HandshakeRefused(
                f"the hello from {remote.name!r} does not match the TLS certificate; check for a TLS proxy"
            )
        grant = channel.grant
        if grant.role != CERTIFICATE_ROLES[remote.role]:
            raise HandshakeRefused(
                f"certificate role mismatch: a certificate for role {grant.role!r} cannot be used as {remote.role!r}"
            )
        if grant.name != remote.name:
            raise HandshakeRefused(f"certificate name mismatch: issued to {grant.name!r}, presented by {remote.name!r}")
        if self._local.accepts_strangers and remote.epoch > self._local.epoch:
            return
        if problem := trust_problem(self._local, grant, remote.public_key, remote.epoch):
            raise HandshakeRefused(problem, UNTRUSTED)

    def _check_member(self, remote: HelloMessage) -> None:
        if not self._checks_members:
            return
        registered = self._members.get(remote.name)
        if registered is None:
            raise HandshakeRefused(f"{remote.name!r} is not a member of epoch {self._local.epoch}")
        if registered != remote.public_key:
            shown = f"it has {remote.public_key.hex()[:16]}, {self._local.name} expects {registered.hex()[:16]}"
            raise HandshakeRefused(f"public key mismatch for {remote.name!r}: {shown}", WRONG_KEY)

    def _check_config(self, remote: HelloMessage) -> None:
        """Refuse a peer whose consensus-critical settings differ from the local settings.

        If the peer is in a different epoch, only `node.skip` is compared, because the lagging side learns the other
        settings from the log.
        """
        local = self._local
        # A replica in an earlier epoch must be let in: it needs this connection to catch up.
        ours, theirs = dict(local.config), dict(remote.config)
        if ours.get(SKIP_SETTING) != theirs.get(SKIP_SETTING):
            here, there = ({SKIP_SETTING: of.get(SKIP_SETTING, b"")} for of in (ours, theirs))
            named = differences(local.name, here, remote.name, there)
            raise HandshakeRefused("`node.skip` mismatch: the members would not execute the same commands", named)
        if remote.epoch != local.epoch or (remote.config_digest, remote.config) == (local.config_digest, local.config):
            return
        if differing_keys(ours, theirs) == [PROGRAM_SETTING]:
            advice = "the members run different programs: all founders must first start with the same schema"
            raise HandshakeRefused(advice, PROGRAM_SETTING)
        raise HandshakeRefused(
            f"the settings of epoch {local.epoch} differ", self._differences(remote) or "config_digest"
        )

    def _differences(self, remote: HelloMessage) -> str:
        return differences(self._local.name, dict(self._local.config), remote.name, dict(remote.config))


def _frame(frame_type: FrameType, payload: bytes) -> bytes:
    return frame_header(frame_type, len(payload)) + payload


def _encode_hello(local: LocalIdentity) -> bytes:
    """Encode a hello, prefixed with the protocol version range so that any release can read the range."""
    hello = HelloMessage(
        cluster=local.cluster,
        genesis=local.genesis,
        role=local.role,
        name=local.name,
        epoch=local.epoch,
        config_digest=local.config_digest,
        config=local.config,
        nonce=local.nonce,
        certificate_digest=local.certificate_digest,
        public_key=local.key.public_key,
    )
    payload = b"".join(version.to_bytes(_VERSION_BYTES) for version in local.protocols) + _HELLO.encode(hello)
    try:
        # Msgspec checks the limits in the types only when it decodes. Without this, an invalid name would show up as a
        # refusal by each peer instead of an error at the start.
        _decode_hello(payload)
    except MalformedMessage as error:
        raise ConfigurationError(f"invalid local name or settings for the handshake: {error}") from error
    return payload


def _decode_hello(payload: bytes) -> HelloMessage:
    return _HELLO.decode(payload[2 * _VERSION_BYTES :])


def _common_protocol(local: LocalIdentity, hello: bytes) -> int:
    """Return the highest protocol version that both sides support.

    Raises:
        HandshakeRefused: The two sides have no version in common.
    """
    oldest, newest = (int.from_bytes(hello[start : start + _VERSION_BYTES]) for start in (0, _VERSION_BYTES))
    newest = max(oldest, newest)
    common = min(newest, local.protocols[1])
    if common >= max(oldest, local.protocols[0]):
        return common
    age, behind = ("newer", local.name) if oldest > common else ("older", "the peer")
    advice = f"upgrade {behind}, one release of bftkit at a time"
    if common < _FIRST_UPGRADABLE:
        advice = "no release speaks both; use the same release on both sides (the newer release needs a new cluster)"
    raise HandshakeRefused(
        f"protocol version mismatch: {local.name} speaks protocol version {_span(*local.protocols)}, but its peer "
        f"speaks the {age} version {_span(oldest, newest)}: {advice}"
    )


def _span(oldest: int, newest: int) -> str:
    return str(oldest) if oldest == newest else f"{oldest} to {newest}"


def _remote_refusal(frame: Frame) -> HandshakeRefused:
    try:
        message = _REFUSE.decode(frame.payload)
    except MalformedMessage:
        return HandshakeRefused("the other side refused, without a readable reason")
    return HandshakeRefused(f"the other side refused: {printable(message.reason)}", printable(message.key))
