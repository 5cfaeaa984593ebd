"""What a node reports about its machine, for `bftkit doctor`."""

import msgspec

from bftkit.core.bounds import Integer, LongText


class DiskUse(msgspec.Struct, frozen=True, kw_only=True):
    """The disk of one node, in bytes."""

    free_bytes: Integer
    used_bytes: Integer
    """What log and snapshots take."""
    state_bytes: Integer
    """Size of the newest snapshot."""


class MachineReport(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to the admin request "machine"."""

    time_ms: Integer
    """The wall clock, in milliseconds since 1970, UTC."""
    host: LongText
    """A digest that is equal for nodes on one machine, also in different containers."""
    failure_domain: LongText
    """The setting of that name; empty if the operator has given none."""
    certificate_days: Integer | None
    """Whole days until the certificate in use expires; None without TLS."""
    max_log_bytes: Integer | None
    """The setting of that name; None for auto."""
    disk: DiskUse | None
    """None if the node does not measure its disk."""
