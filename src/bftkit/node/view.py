"""The parts of a running node that are used for status reports, metrics and admin requests."""

from collections.abc import Callable, Sequence

import msgspec

from bftkit.client.status.machine_report import MachineReport
from bftkit.host.clock import Clock
from bftkit.host.network.addresses.exchange import AddressExchange
from bftkit.host.network.certificate_watch import CertificateWatch
from bftkit.host.network.listener import Refusals
from bftkit.host.network.transport import Transport
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.backup.server import BackupServer
from bftkit.node.driver import MemberDriver
from bftkit.node.frontend.local_client import MemberClient
from bftkit.node.frontend.local_reads import LocalReads
from bftkit.node.frontend.proofs import Prover
from bftkit.node.health.monitor import HealthMonitor
from bftkit.node.history.block_server import BlockServer
from bftkit.node.history.watches import Watches
from bftkit.node.monitoring.audit_recorder import AuditRecorder
from bftkit.node.monitoring.client_costs import ClientCosts
from bftkit.node.reconfig.config_watch import EngineWatch
from bftkit.node.reconfig.reconfigure import Changes
from bftkit.node.safety.evidence import EvidenceStore
from bftkit.node.safety.freeze import Freezer
from bftkit.node.signature_workers import SignatureWorkers
from bftkit.replication.member.member import MemberMachine
from bftkit.replication.replica.replica import Replica


class NodeView(msgspec.Struct, frozen=True, kw_only=True):
    """The components of a running node."""

    replica: Replica
    member: MemberMachine
    driver: MemberDriver
    apply_loop: ApplyLoop
    reads: LocalReads
    local: MemberClient
    prover: Prover
    blocks: BlockServer
    watches: Watches
    backups: BackupServer
    workers: SignatureWorkers
    changes: Changes
    engine_watches: Sequence[EngineWatch]
    audit: AuditRecorder
    evidence: EvidenceStore
    freezer: Freezer
    certificate: CertificateWatch | None
    health: HealthMonitor
    transport: Transport
    clock: Clock
    client_costs: ClientCosts
    machine: Callable[[], MachineReport]
    refusals: Sequence[Refusals]
    """The record of refused connections for each listening port."""
    addresses: AddressExchange | None
    damage: str
    """A description of the disk damage found at startup, or empty if there was none."""
    uses_tls: bool | None
    """Whether connections use TLS, or None if the node has no network connections."""
