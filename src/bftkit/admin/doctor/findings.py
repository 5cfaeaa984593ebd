"""Check result types, and the thresholds shared by local and remote checks."""

from typing import Literal, NamedTuple

from bftkit.client.status.machine_report import DiskUse
from bftkit.core.log import MIN_LOG_BYTES
from bftkit.host.network.certificate_watch import EXPIRY_WARNING_DAYS
from bftkit.replication.replica.sync.log_budget import needed_bytes, wanted_log_bytes

Verdict = Literal["SKIP", "PASS", "WARN", "FAIL"]
"""Check statuses in ascending severity.

A check's result is its most severe finding.
"""

URGENT_DAYS = 7
"""The remaining validity, in days, below which a certificate fails the expiry check."""


class Observation(NamedTuple):
    """One finding of a check."""

    status: Verdict
    evidence: str
    way_out: str = ""
    """The suggested remedy for a WARN or FAIL."""
    subject: str = ""
    """The affected member or directory, or an empty string for findings about the machine or the cluster."""


class CannotCheck(Exception):
    """A prerequisite for a check is missing.

    The check is reported as SKIP, with the exception's message as the reason.
    """


def size(count: int) -> str:
    """Format a byte count in MiB or GiB."""
    return f"{count / (1 << 30):,.1f} GiB" if count >= 1 << 30 else f"{count / (1 << 20):,.0f} MiB"


def judge_expiry(days: int, way_out: str) -> Observation:
    """Rate a certificate by the number of full days until it expires."""
    if days < 0:
        return Observation("FAIL", "it has expired", way_out)
    status: Verdict = "FAIL" if days < URGENT_DAYS else "WARN" if days < EXPIRY_WARNING_DAYS else "PASS"
    return Observation(status, f"{days:,} days left", way_out)


def judge_space(disk: DiskUse, max_log_bytes: int | None) -> Observation:
    """Rate a disk's free space against the maximum size of the log and the snapshots."""
    state, free = disk.state_bytes, disk.free_bytes
    needed, space = needed_bytes(wanted_log_bytes(max_log_bytes, state), state), free + disk.used_bytes
    evidence = f"{size(free)} free; log and snapshots can take {size(needed)}"
    if free < MIN_LOG_BYTES or space < needed_bytes(MIN_LOG_BYTES, state):
        return Observation(
            "FAIL", evidence, "Free space or enlarge the disk now: a member with a full disk cannot vote."
        )
    if space < needed:
        return Observation("WARN", evidence, "Free space, or lower max_log_bytes in [storage] on all members.")
    return Observation("PASS", evidence)
