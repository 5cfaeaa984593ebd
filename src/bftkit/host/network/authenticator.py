"""Authenticate a new stream: set up TLS, run the handshake, and return a connection to a known peer.

`bftkit.protocol.wire.handshake` decides who the peer is: it matches the peer's certificate and signing key to a member.
"""

import math
import secrets
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import pairwise
from typing import Final

import anyio
import msgspec
from anyio.abc import SocketAttribute, SocketStream

from bftkit.core.fair_share import authority_of, of_busiest_authority
from bftkit.core.statement import PrivateKey
from bftkit.errors import HandshakeRefused, WireError
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.network.claim import NO_ROOM, server_name
from bftkit.host.network.connection import FramedConnection, NetworkTuning, close_stream, loss_reason
from bftkit.host.network.credentials import (
    SERVER_ROLES,
    CredentialFiles,
    add_issuers,
    certificate_file_digest,
    client_context,
    peer_identity,
    read_holder,
    server_context,
    tls_refusal,
)
from bftkit.host.network.socket_stream import DirectStream
from bftkit.host.network.ticket import HandshakeTicket, ticket_in, ticket_names
from bftkit.host.network.tls_stream import CONNECTION_ERRORS, RECEIVE_BYTES, ByteStream, TlsStream, linger
from bftkit.protocol.wire.auth import SignatureVerifier
from bftkit.protocol.wire.framing import (
    ADMIN_FRAMES,
    CLIENT_FRAMES,
    HANDSHAKE_FRAMES,
    NEIGHBOUR_FRAMES,
    PEER_FRAMES,
    REPLY_FRAMES,
    FrameDecoder,
    FrameType,
)
from bftkit.protocol.wire.handshake import (
    NONCE_BYTES,
    ChannelIdentity,
    Handshake,
    LocalIdentity,
    grant_problem,
    refuse_frame,
)

HelloFactory = Callable[[], LocalIdentity]
"""A callable that returns the local identity for the *current* epoch.

`Authenticator` fills in the nonce and the certificate digest.
"""

_FRAMES_OF_ROLE: Final[Mapping[str, frozenset[FrameType]]] = {
    "peer": PEER_FRAMES,
    "observer": NEIGHBOUR_FRAMES,
    "client": CLIENT_FRAMES,
    "admin": ADMIN_FRAMES,
}
"""The frame types that a replica accepts from each role."""
_REPLICAS: Final = frozenset({"peer", "observer"})
ADDRESSES_KEPT: Final = 1_024
"""Maximum number of remote addresses tracked per port.

The limit applies separately to known addresses and to addresses with failed handshakes.
"""
HANDSHAKE_BYTES: Final = 64 * 1024
"""Maximum number of bytes to read from an unauthenticated peer."""


class NoHandshake(HandshakeRefused):
    """The connection failed before either side had accepted or refused the other."""


class NotDialled(NoHandshake):
    """The TCP connection could not be established."""


class Authenticator:
    """Authenticates the connections of one port, given the local identity and the accepted peers."""

    def __init__(
        self,
        hello: HelloFactory,
        members: Mapping[str, bytes],
        *,
        credentials: CredentialFiles | None,
        accepted_roles: frozenset[str] = frozenset({"peer"}),
        tuning: NetworkTuning | None = None,
        clock: Clock | None = None,
        checks_members: bool = True,
    ) -> None:
        """Create an authenticator.

        `members` maps names to public keys.

        TLS is disabled if `credentials` is None. `checks_members` is passed to `Handshake`.
        """
        self.hello = hello
        """A callable that returns the current local identity."""
        self.members = members
        """The public keys of the members that may connect as peers, by name.

        Assign a new mapping when the epoch changes.
        """
        self.tuning: NetworkTuning = tuning or NetworkTuning()
        """Connection limits and timeouts."""
        self.clock: Clock | SystemClock = clock or SystemClock()
        """The clock used for connection timeouts."""
        self.known_hosts: dict[str, bytes] = {}
        """The latest outbound and inbound address of each member, and the addresses of recent clients.

        Each address maps to the authority that last authenticated from it, if any.
        """
        self._hosts: dict[bytes, str] = {}
        """The entries of `known_hosts`, keyed by authority and source, oldest first."""
        self._accepted_roles = accepted_roles
        self._checks_members = checks_members
        self._newest_runs: dict[bytes, int] = {}
        self._refused_keys: dict[str, bytes] = {}
        """The local public key that each member last refused.

        The empty name stands for members that have not been identified yet.
        """
        self._paused_until: dict[str, float] = {}
        """Event loop time until which each member's inbound handshakes are delayed."""
        self._server: ssl.SSLContext | None = None
        self._client: ssl.SSLContext | None = None
        self._issuers: set[bytes] = set()
        """The authority keys that `_server` accepts.

        OpenSSL cannot drop a trust anchor, so the set may include removed keys, which `grant_problem` refuses.
        """
        self._hello_at = lru_cache(1)(lambda second: self.hello())
        """The identity, cached for a second because `hello` is too slow to call for each connection of a flood."""
        self._new_ticket: Callable[[str], list[str]] = lambda recipient: []
        self._tickets = SignatureVerifier(ADDRESSES_KEPT)
        self._digest = self._authority = b""
        self._own_certificate = ""
        """Certificate details to append to TLS errors, because OpenSSL does not identify the rejected certificate."""
        if credentials is not None:
            self.use_credentials(credentials)

    @property
    def is_secure(self) -> bool:
        """Return whether connections use TLS."""
        return self._client is not None

    def is_foreign(self, authority: bytes) -> bool:
        """Return whether `authority` names an authority other than the one that issued the local certificate."""
        return authority not in (b"", self._authority)

    def ticket_in(self, first_bytes: bytes) -> HandshakeTicket | None:
        """Return the valid ticket in the first bytes of an inbound connection, if any."""
        local = self._hello_at(self.clock.now_ms() // 1_000)
        return ticket_in(first_bytes, local.cluster, local.name, local.authorities, self._tickets.verify)

    def use_credentials(self, credentials: CredentialFiles) -> None:
        """Reload the credentials for new connections.

        Raises:
            ConfigurationError: The new credentials are invalid. The previous credentials stay in use.
        """
        client = client_context(credentials, None)
        # TLS accepts only a node's certificate at the listening end (extended key usage).
        server = server_context(credentials, ()) if credentials.role in SERVER_ROLES else None
        # Not `credentials.digest`: a client dials with the same paths after its files were renewed.
        digest, (grant, key) = certificate_file_digest(credentials.certificate), read_holder(credentials)
        self._new_ticket = partial(ticket_names, grant, key)
        self._client, self._server, self._digest = client, server, digest
        self._authority = grant.authority.encode()
        self._issuers.clear()
        issuer, until = grant.issuer.hex()[:16], f"{credentials.expires_at:%Y-%m-%d %H:%M} UTC"
        self._own_certificate = f" (the certificate of {grant.holder} is from key {issuer} and expires on {until})"

    async def authenticate(
        self,
        stream: SocketStream,
        address: str,
        *,
        initiator: bool,
        expected_name: str | None = None,
        on_failed: Callable[[], None] = lambda: None,
    ) -> FramedConnection:
        """Authenticate the other side and return the connection.

        `initiator` is true on the side that dialled.

        `on_failed` is called if the handshake fails or is cancelled after the other side has sent something.

        Raises:
            HandshakeRefused: One side refuses the other, or the handshake took too long; the stream is closed.
        """
        # If `DirectStream` cannot be created, the anyio stream itself has to be closed.
        opened: SocketStream | DirectStream = stream
        try:
            opened = DirectStream(stream, HANDSHAKE_BYTES)
            host = stream.extra(SocketAttribute.remote_address, ("?", 0))[0]
            # Before the handshake: two members whose ports are both flooded must admit each other.
            if expected_name is not None:
                self._add_host(("dialled", expected_name), host)
            with anyio.fail_after(self.tuning.handshake_timeout_ms / 1_000):
                connection = await self._establish(opened, address, initiator, expected_name)
        except BaseException as error:
            # This includes cancellation: the listener cancels the oldest attempt to make room for a new connection.
            if isinstance(opened, DirectStream) and opened.allowance < HANDSHAKE_BYTES:
                on_failed()
            await close_stream(opened)
            if isinstance(error, HandshakeRefused) or not isinstance(error, (WireError, *CONNECTION_ERRORS)):
                raise
            raise self._refusal(error) from error
        opened.allowance = math.inf
        if not initiator:
            # One address for each member, so that a Byzantine one cannot displace the others. Clients may share a name.
            peer = connection.peer
            authority = "" if peer.grant is None else peer.grant.authority
            self._add_host((peer.role, peer.name if peer.role in _REPLICAS else host), host, authority)
        return connection

    def _add_host(self, reason: tuple[str, str], host: str, authority: str = "") -> None:
        source = f"{authority}/{reason[0]}/{reason[1]}".encode()
        self._hosts.pop(source, None)
        self._hosts[source] = host
        if len(self._hosts) > ADDRESSES_KEPT:
            del self._hosts[of_busiest_authority({each: each for each in self._hosts})[0]]
        self.known_hosts = {host: authority_of(source) for source, host in self._hosts.items()}

    def _refusal(self, error: Exception) -> HandshakeRefused:
        match error:
            case TimeoutError():
                return NoHandshake(f"no handshake within {self.tuning.handshake_timeout_ms} ms")
            case ssl.SSLError(reason="TLSV1_ALERT_INTERNAL_ERROR"):
                return NoHandshake("the other side has too many pending handshakes", NO_ROOM)
            case ssl.SSLError():
                return HandshakeRefused(f"{tls_refusal(error).reason}{self._own_certificate}")
            case WireError():
                return HandshakeRefused(str(error))
        hint = "" if self.is_secure else " (does the other side require TLS?)"
        return NoHandshake(f"{loss_reason(error)} during the handshake{hint}")

    async def _establish(
        self, stream: ByteStream, address: str, initiator: bool, expected_name: str | None
    ) -> FramedConnection:
        local = self.hello()
        digest = self._digest  # the certificate may be renewed during the TLS handshake
        channel: ChannelIdentity | None = None
        if self.is_secure:
            stream, channel = await self._secure(stream, local, expected_name, initiator=initiator)
        peer = expected_name or ""
        if channel is not None and not initiator:
            # Any organization can issue a client certificate under a member's name.
            peer = channel.grant.name if channel.grant.role == "node" else channel.grant.holder
        if not initiator:
            await self._wait_for_turn(peer)
        key = self._key_for(peer, local)
        handshake = Handshake(
            msgspec.structs.replace(local, key=key, nonce=secrets.token_bytes(NONCE_BYTES), certificate_digest=digest),
            initiator=initiator,
            members=self.members,
            channel=channel,
            accepted_roles=self._accepted_roles,
            expected_name=expected_name,
            checks_members=self._checks_members,
            newest_runs=self._newest_runs,
        )
        # Until the other side is authenticated, this side decodes only the frames of the handshake.
        decoder = FrameDecoder(HANDSHAKE_FRAMES)
        try:
            await _shake_hands(stream, handshake, decoder)
        finally:
            # Clients are always shown the current key, because they can do without a lagging node.
            if handshake.is_key_refused and "peer" in self._accepted_roles and (not peer or peer in self.members):
                self._refused_keys[peer] = key.public_key
        # Throttle only after the proof, so that an impostor cannot delay a member. Clients may share a name and are not
        # throttled.
        if not initiator and handshake.result.role == "peer":
            self._pause(handshake.result.name)
        connection = FramedConnection(stream, decoder, handshake, address, self.tuning, self.clock)
        accepted = _FRAMES_OF_ROLE[handshake.result.role] if local.role in _REPLICAS else REPLY_FRAMES
        if local.role == "observer" and initiator:
            accepted = NEIGHBOUR_FRAMES
        # The other side may send its first messages right after its proof, so they may be in the decoder already.
        connection.push_back(decoder.accept(accepted))
        return connection

    async def _wait_for_turn(self, peer: str) -> None:
        """Delay the handshake if `peer` was accepted recently, so that its handshakes proceed one at a time.

        A waiting handshake keeps its listener slot, which limits how often a member can reconnect. At this point only
        TLS has identified the member, so an attacker who holds the member's TLS key shares the member's rate limit.
        """
        has_waited = False
        while anyio.current_time() < self._paused_until.get(peer, -math.inf):
            has_waited = True
            await anyio.sleep_until(self._paused_until[peer])
        if has_waited:
            self._pause(peer)

    def _pause(self, peer: str) -> None:
        self._paused_until[peer] = anyio.current_time() + self.tuning.reconnect_pause_ms / 1_000

    def _key_for(self, peer: str, local: LocalIdentity) -> PrivateKey:
        """Return the current key or, if the peer refused a key, the next key to try.

        Every newer key is tried, because the newest may belong to a cancelled reconfiguration.
        """
        keys, refused = (local.key, *local.newer_keys), self._refused_keys.get(peer)
        return next((following for key, following in pairwise(keys) if key.public_key == refused), local.key)

    async def _secure(
        self, stream: ByteStream, local: LocalIdentity, expected_name: str | None, *, initiator: bool
    ) -> tuple[TlsStream, ChannelIdentity]:
        context = self._client if initiator else self._server
        if context is None:
            raise HandshakeRefused("cannot accept TLS connections without a node or observer certificate")
        if initiator:
            context.set_alpn_protocols(self._new_ticket(expected_name or ""))  # `TlsStream` copies the names
        else:
            issuers = {key for authority in local.authorities for key in authority.keys}
            add_issuers(context, issuers - self._issuers)
            self._issuers |= issuers
        claim = server_name(local, self._digest + self._own_certificate.encode()) if initiator else None
        tls = TlsStream(stream, context, server_side=not initiator, server_name=claim)
        try:
            await tls.handshake()
        except ssl.SSLError as error:
            # A side without TLS cannot read an alert, and some versions of OpenSSL send none.
            if not initiator and error.reason == "WRONG_VERSION_NUMBER":
                await _refuse(stream, "TLS is required: the `insecure` settings differ")
            raise
        try:
            channel = peer_identity(tls, local.cluster)
        except HandshakeRefused as refusal:
            await _refuse(tls, refusal.reason)
            raise
        # Refuse a false name before it counts against the rate limit of its owner.
        if not initiator and (problem := grant_problem(local, channel.grant)):
            await _refuse(tls, problem)
            raise HandshakeRefused(problem)
        return tls, channel


async def _shake_hands(stream: ByteStream, handshake: Handshake, decoder: FrameDecoder) -> None:
    """Exchange handshake frames until both sides are authenticated.

    Raises:
        HandshakeRefused: Either side refused the connection.
    """
    answers = handshake.start()
    while True:
        if answers:
            await stream.send(b"".join(answers))
        if handshake.finished:
            break
        data = await stream.receive(RECEIVE_BYTES)
        try:
            frames = decoder.feed(data)
        except WireError as error:
            await _refuse(stream, str(error))
            raise
        answers = [answer for frame in frames for answer in handshake.receive(frame)]
    if handshake.failure is not None:
        # This side sent a refusal. Closing immediately could reset the connection before the peer reads it.
        if answers:
            await linger(stream)
        raise handshake.failure


async def _refuse(stream: ByteStream, reason: str) -> None:
    """Send a REFUSE frame with the reason, ignoring connection errors."""
    with suppress(*CONNECTION_ERRORS):
        await stream.send(refuse_frame(reason))
        await linger(stream)
