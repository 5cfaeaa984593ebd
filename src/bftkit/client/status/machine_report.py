"""The host information that a node reports to `bftkit doctor`."""

import msgspec

from bftkit.core.bounds import Integer, LongText


class DiskUse(msgspec.Struct, frozen=True, kw_only=True):
    """A node's disk usage, in bytes."""

    free_bytes: Integer
    used_bytes: Integer
    """Space used by the log and snapshots."""
    state_bytes: Integer
    """Size of the newest snapshot."""


class MachineReport(msgspec.Struct, frozen=True, kw_only=True):
    """The response to the `GetMachine` admin request."""

    time_ms: Integer
    """The wall-clock time, in Unix milliseconds."""
    host: LongText
    """A digest that identifies the machine, even across containers."""
    failure_domain: LongText
    """The node's `failure_domain` setting, or empty if unset."""
    certificate_days: Integer | None
    """Whole days until the certificate in use expires, or None without TLS."""
    certificate_issuer: LongText = ""
    """The authority key that issued the certificate in use, in hex, or empty without TLS."""
    max_log_bytes: Integer | None
    """The node's `max_log_bytes` setting, or None if it is automatic."""
    disk: DiskUse | None
    """Disk usage, or None if the node does not measure it."""
