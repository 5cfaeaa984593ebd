"""Report information about the host that a node is running on."""

import socket
from functools import cache
from hashlib import sha256

from bftkit.client.status.machine_report import DiskUse, MachineReport
from bftkit.host.platform import boot_id
from bftkit.node.components import NodeComponents
from bftkit.replication.replica.replica import Replica


@cache
def host_digest() -> str:
    """Return a short digest that identifies the host.

    The digest is derived from the Linux boot ID, which all containers on a host share. If there is no boot ID, the host
    name is used.
    """
    identity = (boot_id() or socket.gethostname()).encode()
    return sha256(b"bftkit/host\x00" + identity).hexdigest()[:12]


def machine_report(parts: NodeComponents, replica: Replica) -> MachineReport:
    """Build the machine report from cached measurements, so that a hung disk cannot delay it."""
    disk, measured = None, replica.log_budget.disk
    if measured is not None:
        used = measured.log_bytes + measured.snapshot_bytes
        disk = DiskUse(free_bytes=measured.free_bytes, used_bytes=used, state_bytes=replica.commits.state_bytes)
    return MachineReport(
        time_ms=int(1000 * parts.clock.wall_time().timestamp()),
        host=host_digest(),
        failure_domain=parts.failure_domain,
        certificate_days=None if parts.certificate is None else parts.certificate.days_left(),
        certificate_issuer="" if parts.certificate is None else parts.certificate.files.grant.issuer.hex(),
        max_log_bytes=replica.settings.tuning.max_log_bytes,
        disk=disk,
    )
