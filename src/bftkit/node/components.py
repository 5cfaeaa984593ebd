"""The components that a node is assembled from: settings, key, disk, network, clock. A program may replace each."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec

from bftkit.client.admin_messages import OfferEpochs
from bftkit.core.engine import EngineSpec
from bftkit.core.epoch import EpochConfig, Genesis
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.network.addresses.exchange import AddressExchange
from bftkit.host.network.certificate_watch import CertificateWatch
from bftkit.host.network.listener import Refusals
from bftkit.host.network.tcp import TcpTransport
from bftkit.host.network.transport import Transport
from bftkit.host.storage.interface import Storage
from bftkit.host.storage.memory import MemoryStorage
from bftkit.node.failpoints.failpoints import Hit, pass_by
from bftkit.node.frontend.client_listener import ClientListener
from bftkit.node.safety.first_start import FirstStart
from bftkit.node.signing.link import SignerLink
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.replica.settings import ReplicaSettings


class AuditParts(msgspec.Struct, kw_only=True):
    """Settings of a node's audit log."""

    storage: Storage = msgspec.field(default_factory=MemoryStorage)
    """Stores the log in its folder `audit`; the default is lost when the node ends."""
    keep_files: int = 1
    """Number of files that are kept; 0 for all."""
    watched: Mapping[str, Path] = {}
    """Files by their name in the log: the node records at its start which of them have changed since the last one."""


class NodeComponents(msgspec.Struct, kw_only=True):
    """The components of a node, except for the state machine.

    Storage, transport and clock are interfaces: a test may put slow, faulty or simulated ones there.
    """

    settings: ReplicaSettings
    """The replica's settings in the first epoch that has this node as a member."""
    first: Genesis | None = None
    """Genesis of the group's first epoch; None if `settings` has it."""
    links: tuple[EpochTransition, ...] = ()
    """Transitions from the group's first epoch to that of `settings`."""
    chain: tuple[EpochTransition, ...] = ()
    """All transitions in the chain file that an operator has given to the node, from the first epoch on."""
    key: PrivateKey
    """Signs the votes; with a `signer`, everything but those."""
    signer: SignerLink | None = None
    """The link to the signer that holds the member's keys, if there is one."""
    later_keys: Callable[[], Sequence[PrivateKey]] = tuple
    """Returns the keys for epochs after a key rotation, the newest last."""
    addresses: AddressExchange | None = None
    """Announces where this node is, and learns where the others are; None without a network."""
    storage: Storage
    free_bytes: Callable[[], int] | None = None
    """Returns the free space on the disk of `storage`, called in a thread; None if that is unknown."""
    evidence: Storage | None = None
    """Where a node that freezes writes its evidence, for people to read; None for `storage`."""
    transport: Transport
    port: ClientListener | None = None
    """Where clients connect; None if only the node's own program submits."""
    certificate: CertificateWatch | None = None
    """Watches the files of the node's TLS certificate; None without TLS."""
    failure_domain: str = ""
    """The operator's name for the rack or zone of this machine."""
    metrics_address: str = ""
    """Where `/livez`, `/readyz` and `/metrics` are served, "host:port"; empty for nowhere."""
    first_start: FirstStart | None = None
    """Decides whether the node may start without a log; None if it always may."""
    start_file: Path | None = None
    """The backup that the first members of a restored cluster start from."""
    skip: frozenset[tuple[int, int]] = frozenset()
    """Height and index of commands that fail without being executed; the same on every member."""
    accept_other_results: bool = False
    """Whether a typed application executes the log behind the stable checkpoint again, and may get other results."""
    history_bytes: int | None = 0
    """How much of the history of blocks the node keeps in its storage; None for all. The newest are in memory."""
    max_observers: int = 1
    """Observers that the node serves at a time."""
    workers: int = 0
    """Number of processes that verify signatures ahead of the event loop."""
    uses_tls: bool | None = None
    """Whether connections use TLS; None if there are none over a network."""
    may_block: bool = False
    """Whether the node may block its event loop with short writes and commands, because nothing else runs there."""
    clock: Clock = msgspec.field(default_factory=SystemClock)
    find_engine: Callable[[str], EngineSpec] = load_engine
    """Returns the engine of a later epoch by name; raises EngineError if it is not installed."""
    operators: tuple[PrivateKey, ...] = ()
    """Operators' keys, with which this node may change the group; most nodes have none."""
    on_epoch: Callable[[EpochConfig, PrivateKey], None] = lambda config, key: None
    """Called with each later epoch and the node's key in it, so that handshakes present them."""
    on_offer: Callable[[OfferEpochs], None] = lambda offer: None
    """Called with an operator's chain, which may show that the group has moved away; raises Rejected or NotReady."""
    present_program: Callable[[str, bytes], None] = lambda name, first_schema: None
    """Called once, before any connection, with the name of the application and the schema of its first state."""
    audit: AuditParts = msgspec.field(default_factory=AuditParts)
    hit: Hit = pass_by
    """Called at each failpoint; storages have their own, see `FailpointStorage`."""

    @property
    def first_genesis(self) -> Genesis:
        """Return the genesis of the group's first epoch."""
        return self.first or self.settings.genesis

    def key_in(self, settings: ReplicaSettings) -> PrivateKey:
        """Return the key that an epoch lists for this node; raises ConfigurationError or NotReady if it has none."""
        registered = settings.membership.public_key(settings.own)
        own_keys = (self.key,) if self.key.public_key == registered else self.later_keys()
        key = next((key for key in own_keys if key.public_key == registered), None)
        if key is None and self.signer is not None:  # the next start waits for the signer
            raise NotReady(
                f"its signer has not certified this run with {registered.hex()}, its key in epoch {settings.epoch}"
            )
        if key is None:
            raise ConfigurationError(
                f"epoch {settings.epoch} knows {settings.name} by the key {registered.hex()}, which is not here"
            )
        return key

    def refusals(self) -> list[Refusals]:
        """Return the refused connections of each port that listens on a network."""
        return [
            port.refusals for port in (self.transport, self.port) if isinstance(port, TcpTransport | ClientListener)
        ]


CustomizeComponents = Callable[[NodeComponents], NodeComponents]
"""Replaces components of a node, such as the storage, the transport or the clock."""
