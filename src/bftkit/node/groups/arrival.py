"""Handle a group moving to or away from this machine.

While the group is elsewhere, the machine is on standby and listens on the group's client port. It serves the epoch
chain to clients, so that they can find the current members, and accepts longer chains from operators.

It is safe for the machine to rejoin with an empty log. Its chain only grows and covers every epoch in which it has run.
A chain that lists the machine again must therefore do so in an epoch in which the machine has never voted.

An offered chain must continue the epochs that the node has entered, because removed keys can sign a fork. These epochs
are stored outside the log, which may be unreadable when the node has failed.
"""

import logging
from collections.abc import Callable
from pathlib import Path

import anyio
import msgspec

from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import (
    AVAILABILITY,
    EPOCH_HISTORIES,
    AdminOperation,
    AdminResponse,
    EpochHistory,
    GetEpochs,
    Listen,
    OfferEpochs,
)
from bftkit.core.authority import Authority
from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError, NotReady, Rejected
from bftkit.host.clock import SystemClock
from bftkit.host.config.addresses import own_addresses
from bftkit.host.config.chain_file import CHAIN_FILE, ChainFile, first_genesis_problem, read_proved_chain
from bftkit.host.config.loader import NodeConfig, first_genesis
from bftkit.host.log_lines import log_event
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.exchange import ADDRESSES_FILE, AddressExchange
from bftkit.host.network.certificate_watch import CertificateWatch
from bftkit.host.platform import sync_directory
from bftkit.host.storage.files import DIRECTORY_MODE
from bftkit.host.storage.plain_file import write_json
from bftkit.node.from_files import (
    ABSENT_FILE,
    checked_credentials,
    hello_of,
    is_placed,
    key_listed_in,
    own_keys,
)
from bftkit.node.frontend.client_listener import ClientConnection, ClientListener, reply_frame
from bftkit.node.monitoring.certificate_events import watch_certificate
from bftkit.node.reconfig.epoch_history import links_after
from bftkit.node.reconfig.rotated_keys import KeyFiles
from bftkit.node.safety.data_dir import open_data_dir
from bftkit.node.signing.link import SignerLink
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import keys_of
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.reconfig.trust import first_fork
from bftkit.protocol.wire.auth import verify
from bftkit.protocol.wire.framing import Frame, FrameType
from bftkit.protocol.wire.handshake import LocalIdentity
from bftkit.replication.replica.replica import Replica

LEFT_DIR = "left"
"""Subdirectory that holds the data of groups that have moved to other machines.

Operators may safely delete this subdirectory.
"""
ENTERED_FILE = "entered.json"
"""Name of the file with the epoch chain up to the newest epoch that the node has entered."""
ABSENT = "the group is not on this machine"
MAX_STANDBY_CLIENTS = 64
"""Maximum number of client connections on standby.

Clients disconnect once they have the epoch chain.
"""

_LOGGER = logging.getLogger("bftkit.node")


class GroupPlacement:
    """Tracks a machine's membership in a group, from joining until leaving.

    Call `wait_until_placed`, run a node that passes its epochs to `on_entered` and offers to `dismisses`, and finally
    call `on_stopped`.
    """

    def __init__(self, config: NodeConfig) -> None:
        """Load the epoch chain and keys for the group that `config` describes.

        Raises:
            ConfigurationError: A chain or key file is damaged.
        """
        self._config, self._data = config, Path(config.node.data)
        genesis, absent = config.genesis, self._data / ABSENT_FILE
        files = (
            [absent] if absent.is_file() else filter(Path.is_file, (self._data / ENTERED_FILE, self._data / CHAIN_FILE))
        )
        chains = [read_proved_chain(file, Path(config.node.genesis), genesis.cluster.group) for file in files]
        self.chain: ChainFile = (
            max(chains, key=lambda chain: len(chain.links))
            if chains
            else ChainFile(first_genesis(genesis, load_engine(genesis.cluster.engine)), ())
        )
        """The longest epoch chain verified so far."""
        self._stored_epoch = len(self.chain.links)
        """An epoch that the files prove, and after which the node has never voted."""
        self._is_dismissed = False
        self.keys: KeyFiles | SignerLink = own_keys(config)

    async def wait_until_placed(self, on_standby: Callable[[], object] = lambda: None) -> None:
        """Wait on standby until this machine can start a node in the group.

        `on_standby` is called only if the machine has to wait.
        """
        if not is_placed(self._config):
            self._archive_old_data()
            await self._stand_by(on_standby, has_failed=False)

    async def wait_until_dismissed(self) -> None:
        """Listen in place of a failed node until an operator's epoch chain shows that the group has moved away."""
        await self._stand_by(lambda: None, has_failed=True)

    async def _stand_by(self, on_standby: Callable[[], object], *, has_failed: bool) -> None:
        if isinstance(self.keys, SignerLink):
            await self.keys.certify(self.keys.first.public_key)
        await _Standby(self._config, self, has_failed=has_failed).run(on_standby)

    def dismisses_failed(self, offer: OfferEpochs) -> bool:
        """Return whether an offered epoch chain shows that the group has moved away from a failed node.

        If so, the departure is recorded durably. The node's log is not consulted because it may be unreadable.
        """
        if has_left := self.dismisses(offer, self._stored_epoch):
            write_json(self._data / ABSENT_FILE, self.chain)
        return has_left

    def admits(self, offer: OfferEpochs) -> bool:
        """Process an epoch chain offered during standby and return whether a node can start.

        Raises:
            Rejected: The chain is invalid, or this machine lacks the data or key that the chain requires.
        """
        self._extend(offer)
        config, name = _newest(self.chain).config, self._config.node.name
        if not offer.is_last:
            return False
        if name not in config.names():
            if config.epoch > self._stored_epoch:  # a sync for every repeated offer would stall the worker's groups
                write_json(self._data / ABSENT_FILE, self.chain)
                self._stored_epoch = config.epoch
            return False
        if name in keys_of(config.members):
            raise Rejected(
                f"cannot start member {name}: the group's data is missing; move the group to another machine"
            )
        # Reload the keys: the signer may have received new keys since standby began.
        if key_listed_in(config, name, own_keys(self._config)) is None:
            raise Rejected(f"missing private key for {name}: no key on this machine matches the group's configuration")
        write_json(self._data / CHAIN_FILE, self.chain)
        (self._data / ABSENT_FILE).unlink(missing_ok=True)
        sync_directory(str(self._data))  # before any vote, or a restart could archive the new log
        log_event(_LOGGER, logging.INFO, name, "group_arrived", f"the group moved here in epoch {config.epoch}")
        return True

    def dismisses(self, offer: OfferEpochs, epoch: int, *, is_own: bool = True) -> bool:
        """Return whether an offered epoch chain shows that the node was removed after `epoch`.

        The members may need this node's vote until they have entered an epoch without it. The node's own operator
        (`is_own`) waits for that. Another organization must prove it with a transition signed in such an epoch.

        Raises:
            Rejected: The chain is invalid.
        """
        self._extend(offer)
        links, name = self.chain.links, self._config.node.name
        is_settled = is_own or (len(links) > epoch + 1 and name not in links[-2].config.names())
        is_dismissed = offer.is_last and is_settled and self._has_left(epoch)
        self._is_dismissed |= is_dismissed
        return is_dismissed

    def on_entered(self, first: Genesis, links: tuple[EpochTransition, ...]) -> None:
        """Durably record the node's epoch chain, before the node votes in the last epoch.

        Raises:
            ConfigurationError: The file cannot be written.
        """
        entered = ChainFile(first, links)
        if len(links) > self._stored_epoch:
            write_json(self._data / ENTERED_FILE, entered)
            self._stored_epoch = len(links)
        if len(links) > len(self.chain.links) or first_fork(links, self.chain.links) is not None:
            self.chain = entered

    def on_stopped(self, first: Genesis, replica: Replica) -> None:
        """Record the departure durably if the node stopped because it left the group."""
        if replica.halted and replica.next_epoch.removal:
            self.chain = ChainFile(first, (*replica.transitions, *replica.next_epoch.removal))
            self._is_dismissed = True
        if self._is_dismissed and self._has_left(replica.settings.epoch):
            write_json(self._data / ABSENT_FILE, self.chain)

    def _has_left(self, epoch: int) -> bool:
        config = _newest(self.chain).config
        return config.epoch > epoch and self._config.node.name not in config.names()

    def _extend(self, offer: OfferEpochs) -> None:
        chain = self.chain
        links = tuple(link for link in offer.links if link.config.epoch > len(chain.links))
        if links and not chain.links:
            # The genesis file may name a later engine by now, so it does not give the first epoch exactly.
            file, group = Path(self._config.node.genesis), chain.genesis.config.group
            if problem := first_genesis_problem(offer.genesis, file, group):
                raise Rejected(problem)
            chain = ChainFile(offer.genesis, ())
        try:
            verify_epoch_chain(_newest(chain), links, verify)
        except BrokenChain as broken:
            raise Rejected(str(broken)) from broken
        self.chain = ChainFile(chain.genesis, chain.links + links, addresses=offer.addresses)

    def _archive_old_data(self) -> None:
        """Move the previous node's data out of the group's directory.

        This operation is safe to repeat after a crash.
        """
        old = [path for path in self._data.glob("*") if path.name not in (ABSENT_FILE, ADDRESSES_FILE)]
        if not (self._data / ABSENT_FILE).is_file():
            if any(path.is_dir() for path in old):
                raise ConfigurationError(
                    f"missing {CHAIN_FILE} in non-empty {self._data}: create it with `bftkit engine history --export`"
                )
        elif old:
            away = self._data.parent / LEFT_DIR / f"{self._data.name}-epoch-{len(self.chain.links)}"
            away.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
            for path in old:
                path.replace(away / path.name)
            sync_directory(str(self._data))
            text = f"the group has moved away; its data is in {away} and may be deleted"
            log_event(_LOGGER, logging.INFO, self._config.node.name, "group_left", text)


def _newest(chain: ChainFile) -> Genesis:
    return chain.links[-1].genesis() if chain.links else chain.genesis


class _Standby:
    """The `ClientHandler` for a group that runs on other machines or whose local node has failed."""

    def __init__(self, config: NodeConfig, placement: GroupPlacement, *, has_failed: bool) -> None:
        self._name, self._placement, self._has_failed = config.node.name, placement, has_failed
        self._refusal = "its node has failed; see the node's log" if has_failed else ABSENT
        first, own, clock = placement.chain.genesis, own_addresses(config.node, config.genesis), SystemClock()
        # Clients with old files expect the key that this machine had last.
        listed = (key_listed_in(link.config, self._name, placement.keys) for link in reversed(placement.chain.links))
        self._key = next(filter(None, listed), placement.keys.first)
        self._hello = hello_of(config, first, self._key, placement.keys.later)
        book, storage = AddressBook(first.cluster_digest()), open_data_dir(Path(config.node.data))
        self._addresses = AddressExchange(book, self._name, self._key, (own.address, own.client_address), storage)
        tls = None if config.runtime.insecure else checked_credentials(config, clock.wall_time())
        self._port = ClientListener(
            self._identity,
            own.client_listen,
            {},
            credentials=tls,
            addresses=self._addresses,
            max_connections=MAX_STANDBY_CLIENTS,
        )
        self._certificate = None if tls is None else CertificateWatch(tls, (self._port.use_credentials,), clock, None)
        self._authority = "" if tls is None else tls.grant.authority
        self._domain = config.node.failure_domain
        self._is_over = anyio.Event()

    async def run(self, on_standby: Callable[[], object]) -> None:
        self._port.announce(AdminResponse(AVAILABILITY, refusal=Reason.unavailable(self._refusal)))
        async with anyio.create_task_group() as tasks:
            if not self._has_failed:  # the addresses on the disk are those of the node, which knows later members
                self._follow()
                self._addresses.open()
                tasks.start_soon(self._addresses.run)
            tasks.start_soon(watch_certificate, self._certificate, lambda event: None)  # the machine's nodes log these
            await tasks.start(self._port.run, self, lambda address, reason: None)  # the client gets the reason
            on_standby()
            await self._is_over.wait()
            tasks.cancel_scope.cancel()

    def _identity(self) -> LocalIdentity:
        """Return the handshake identity, which also trusts the issuer of this machine's certificate if that is new.

        A standby learns epochs only from operators, so it must admit its own operator after a missed key replacement.
        """
        local, chain = self._hello(), self._placement.chain
        if self._certificate is None:
            return local
        own = self._certificate.files.grant
        known = (chain.genesis.config, *(link.config for link in chain.links[: local.epoch]))
        if any(own.has_issuer_in(each.authorities) for each in known):
            return local
        return msgspec.structs.replace(local, authorities=(*local.authorities, Authority(own.authority, (own.issuer,))))

    def _follow(self) -> None:
        config = _newest(self._placement.chain).config
        self._hello.enter(config, self._key)
        self._port.close_untrusted()
        self._addresses.change_members(keys_of(config.members + config.learners))

    def connect(self, connection: ClientConnection) -> None:
        """Do nothing, because a standby keeps no per-connection state."""

    def disconnect(self, connection: ClientConnection) -> None:
        """Do nothing, because a standby keeps no per-connection state."""

    def take_frames(self, connection: ClientConnection, frames: list[Frame]) -> None:
        """Answer admin requests.

        Commands are dropped, because clients resend them to the current members.
        """
        for ask in connection.authorized_requests(frame for frame in frames if frame.type is FrameType.ADMIN):
            if connection.is_backlogged:
                connection.close("the client is reading replies too slowly")
                return
            try:
                answer = AdminResponse(ask.id, self._perform(ask.operation, connection.authority))
            except NotReady as error:
                answer = AdminResponse(ask.id, refusal=Reason.unavailable(str(error)))
            except Rejected as error:
                answer = AdminResponse(ask.id, refusal=Reason.invalid(str(error)))
            if not isinstance(ask.operation, Listen):
                connection.send([reply_frame(FrameType.ADMIN_REPLY, answer)])

    def _perform(self, operation: AdminOperation, authority: str) -> bytes:
        links = self._placement.chain.links
        # Answer only if there are newer epochs; otherwise the client would take this machine for a current member.
        if isinstance(operation, GetEpochs) and operation.after < len(links):
            return EPOCH_HISTORIES.encode(
                EpochHistory(len(links), 0, None, b"", 0, links_after(links, operation.after))
            )
        if not isinstance(operation, OfferEpochs) or self._is_over.is_set():
            raise NotReady(self._refusal)
        if authority != self._authority:  # unsigned hints could cut this machine off; signed records are still used
            operation = msgspec.structs.replace(operation, addresses={})
        if self._has_failed:
            if self._placement.dismisses_failed(operation):
                self._is_over.set()
            if operation.is_last:
                raise NotReady(self._refusal)  # the operator retries, and the machine may be on standby by then
            return b""
        if self._placement.admits(operation):
            self._is_over.set()
            raise NotReady("the node is starting: try again later")
        self._follow()
        self._addresses.on_records(self._name, operation.records)
        return self._domain.encode()
