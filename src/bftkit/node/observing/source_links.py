"""Connect an observer to its sources, and save their addresses for the next start."""

import logging
import random
import secrets
from collections.abc import Callable
from functools import partial

import anyio
import anyio.to_thread
import msgspec

from bftkit.client.introduction import connect_to_first
from bftkit.client.reconfigure import milliseconds
from bftkit.core.epoch import Genesis
from bftkit.core.ids import canonical
from bftkit.errors import HandshakeRefused, MalformedMessage, StorageError
from bftkit.host.log_lines import log_event
from bftkit.host.network.addresses.record import AddressRecord
from bftkit.host.network.authenticator import NoHandshake
from bftkit.host.network.connection import FramedConnection
from bftkit.host.storage.atomic_write import replace_file
from bftkit.node.frontend.client_listener import ClientConnection, reply_frame
from bftkit.node.frontend.gossip_frames import GossipFrames
from bftkit.node.observing.parts import ObserverParts
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.protocol.wire.handshake import REVOKED, UNTRUSTED, peer_trust_problem, revocation_problem
from bftkit.protocol.wire.pieces import PieceJoiner
from bftkit.replication.member.context import Verifier
from bftkit.replication.member.gossip.effects import DialSource
from bftkit.replication.member.gossip.messages import (
    MAX_GOSSIP_BYTES,
    TO_OBSERVER,
    ClaimSlot,
    FetchSupply,
    Reached,
    Supply,
)
from bftkit.replication.observer.sources import ObserverEnvironment, Sources

SOURCES_FILE = "sources.json"
"""File in the data directory with the addresses that a restarted observer tries in addition to its seeds."""
SAVE_S = 2.0
"""Minimum interval between writes of `SOURCES_FILE`."""
DIAL_S = 10.0
"""Timeout for one connection attempt."""

_LOGGER = logging.getLogger("bftkit.node")
_RECORD: Codec[AddressRecord] = Codec(AddressRecord)


def environment_of(parts: ObserverParts, verifier: Verifier) -> ObserverEnvironment:
    """Build the environment that an observer uses to discover sources and advertise its own address."""
    own, key, cluster = parts.file.observer, parts.identity.key, parts.identity.genesis

    def open_record(data: bytes) -> AddressRecord | None:
        try:
            record = _RECORD.decode(data)
        except MalformedMessage:
            return None
        return record if record.is_valid(cluster) else None

    # Records are ordered by wall time, not by a stored counter, so the data directory may be deleted.
    record = AddressRecord(own.name, key.public_key, milliseconds(parts.clock.wall_time()), "", own.address)
    return ObserverEnvironment(
        verifier=verifier,
        draw=random.randrange,
        secret=secrets.token_bytes(),
        read_clock=lambda: milliseconds(parts.clock.wall_time()),
        public_key=key.public_key,
        record=canonical(record.signed(cluster, key)),
        open_record=open_record,
        seeds=parts.seeds if own.seeds_only else tuple(dict.fromkeys(parts.seeds + _saved_addresses(parts))),
        members=parts.members,
        discovers=not own.seeds_only,
    )


def _saved_addresses(parts: ObserverParts) -> tuple[str, ...]:
    storage = parts.storage
    try:
        if storage.exists(SOURCES_FILE):
            return msgspec.json.decode(storage.read(SOURCES_FILE, 0, storage.size(SOURCES_FILE)), type=tuple[str, ...])
    except (StorageError, ValueError, RecursionError) as error:
        log_event(
            _LOGGER, logging.WARNING, parts.identity.name, "addresses_lost", f"{SOURCES_FILE} cannot be read: {error}"
        )
    return ()


async def _fetch_links(connection: FramedConnection, epoch: int) -> list[EpochTransition]:
    """Fetch one page of the unverified epoch transitions after `epoch`, and close the connection."""
    links: list[EpochTransition] = []
    pieces = PieceJoiner()

    def take(frames: list[Frame]) -> None:
        for frame in pieces.join(frames, MAX_GOSSIP_BYTES):
            if isinstance(message := TO_OBSERVER.decode(frame.payload), Supply):
                links[:] = message.links
                connection.close("the observer has the epochs")

    connection.send([reply_frame(FrameType.GOSSIP, each) for each in (ClaimSlot(), FetchSupply(Reached(epoch)))])
    await connection.run(take)
    return links


class SourceLinks:
    """An observer's outgoing connections to its sources."""

    def __init__(
        self, parts: ObserverParts, sources: Sources, wake: Callable[[], None], on_refused: Callable[[str, str], None]
    ) -> None:
        """Initialize the set of source connections.

        `on_refused(address, reason)` is called for refused handshakes and unreachable seeds.
        """
        self._parts, self._sources, self._on_refused = parts, sources, on_refused
        self._dialling: set[str] = set()
        self._open: dict[ClientConnection, str] = {}
        """The dialled address of each open connection."""
        self._frames = GossipFrames(sources, lambda link: sources.connect(link, self._open[link]), wake)

    async def dial(self, effect: DialSource) -> None:
        """Connect to a source, and serve the connection until it ends."""
        address, connection = effect.address, None
        if address in self._dialling:
            return
        self._dialling.add(address)
        try:
            with anyio.move_on_after(DIAL_S):
                connection = await self._connect(address)
        except HandshakeRefused as error:
            if address in self._parts.seeds or not isinstance(error, NoHandshake):  # other observers come and go
                self._on_refused(address, str(error))
        finally:
            self._dialling.discard(address)
        if connection is None:
            return
        link = ClientConnection(connection)
        self._open[link] = address
        self._frames.connect(link)
        self._close_untrusted()
        self.close_revoked()  # the grant may have been revoked during the handshake
        try:
            await connection.run(partial(self._frames.take_frames, link))
        finally:
            del self._open[link]
            self._frames.disconnect(link)

    def close_revoked(self) -> None:
        """Disconnect from source observers whose certificates have been revoked.

        Those observers must not receive any more client commands.
        """
        for link in self._open:
            problem = revocation_problem(self._parts.identity.revoked, link.grant)
            if problem is not None:
                link.close(problem, REVOKED)

    async def _connect(self, address: str) -> FramedConnection:
        """Dial a source, and fetch its epochs first if its certificate comes from a key that was added since."""
        parts = self._parts
        while True:
            known = parts.trusted
            try:
                return await connect_to_first(parts.dialling, [address])
            except HandshakeRefused as error:
                if error.key != UNTRUSTED:
                    raise
                links = await _fetch_links(await connect_to_first(parts.introducing, [address]), known.config.epoch)
                if not links:
                    raise
            try:
                self.trust(verify_epoch_chain(known, links, verify))
            except BrokenChain as broken:
                raise HandshakeRefused(f"invalid epoch chain: {broken}") from broken

    def trust(self, genesis: Genesis) -> None:
        """Apply the authorities of a verified epoch, and close the connections of removed keys."""
        self._parts.trust(genesis)
        self._close_untrusted()

    def _close_untrusted(self) -> None:
        for link in self._open:
            if problem := peer_trust_problem(self._parts.identity, link.peer):
                link.close(problem)

    async def keep_saved(self) -> None:
        """Save the known source addresses whenever they change, until cancelled."""
        saved: list[str] = []
        while True:
            await anyio.sleep(SAVE_S)
            if self._sources.names and (known := sorted(self._sources.known)) != saved:
                saved, content = known, msgspec.json.encode(known)
                try:
                    await anyio.to_thread.run_sync(replace_file, self._parts.storage, SOURCES_FILE, [content])
                except StorageError as error:  # the next start still has the seeds
                    text = f"{SOURCES_FILE} cannot be written: {error}"
                    log_event(_LOGGER, logging.WARNING, self._parts.identity.name, "addresses_unsaved", text)
