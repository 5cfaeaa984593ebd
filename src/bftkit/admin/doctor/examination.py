"""List and run the checks of `bftkit doctor`.

Check codes must remain stable, because scripts depend on them.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple, get_args

import msgspec

from bftkit.admin.doctor import disk, files, machine, members
from bftkit.admin.doctor.findings import CannotCheck, Observation, Verdict
from bftkit.admin.doctor.site import LocalNode, Site

CHECK_TIMEOUT_S = 30.0
"""Timeout for one check, in addition to the time spent waiting for members."""

_UNCHECKED = "The check did not complete: fix the cause, and run `doctor` again."
_ORDER: tuple[Verdict, ...] = get_args(Verdict)


class DoctorCheck(NamedTuple):
    """A diagnostic check that runs either once per `Site` or once per node directory."""

    code: str
    of_site: Callable[[Site], Iterable[Observation]] | None = None
    of_node: Callable[[LocalNode], Iterable[Observation]] | None = None
    if_it_hangs: Observation = Observation("WARN", "the check timed out", _UNCHECKED)


class CheckOutcome(msgspec.Struct, frozen=True):
    """The result of one check."""

    code: str
    status: Verdict
    evidence: str
    """The check's findings, formatted as one line each."""
    way_out: str | None
    """The suggested remedy, or None unless the status is WARN or FAIL."""


_HANGS = Observation("FAIL", "a sync does not return", "Replace the disk, or the member: `bftkit cluster replace`.")

CHECKS = (
    DoctorCheck("clock-sync", machine.clock_sync),
    DoctorCheck("open-files", machine.open_files),
    DoctorCheck("config", of_node=files.config),
    DoctorCheck("application", of_node=files.application),
    DoctorCheck("file-modes", files.file_modes),
    DoctorCheck("keys", of_node=files.keys),
    DoctorCheck("signer", of_node=files.signer),
    DoctorCheck("tls", of_node=files.tls),
    DoctorCheck("certificate", of_node=files.certificate),
    DoctorCheck("authority", of_node=files.authority),
    DoctorCheck("address", of_node=machine.address),
    DoctorCheck("listen", of_node=machine.listen),
    DoctorCheck("peers", of_node=machine.peers),
    DoctorCheck("data-directory", of_node=disk.data_dir),
    DoctorCheck("file-system", of_node=disk.file_system_kind),
    DoctorCheck("disk-space", of_node=disk.disk_space),
    DoctorCheck("disk-sync", of_node=disk.disk_sync, if_it_hangs=_HANGS),
    DoctorCheck("log", of_node=disk.log),
    DoctorCheck("snapshots", of_node=disk.snapshots),
    DoctorCheck("client", files.client),
    DoctorCheck("members", members.members),
    DoctorCheck("quorum", members.quorum),
    DoctorCheck("links", members.links),
    DoctorCheck("progress", members.progress),
    DoctorCheck("lag", members.lag),
    DoctorCheck("states", members.states),
    DoctorCheck("versions", members.versions),
    DoctorCheck("settings", members.settings),
    DoctorCheck("clock-skew", members.clock_skew),
    DoctorCheck("agreed-time", members.agreed_time),
    DoctorCheck("failure-domains", members.failure_domains),
    DoctorCheck("organizations", members.organizations),
    DoctorCheck("member-disks", members.member_disks),
    DoctorCheck("member-tls", members.member_tls),
    DoctorCheck("member-signers", members.member_signers),
    DoctorCheck("backup", files.backup),
)


def examine(site: Site, check: DoctorCheck, timeout_s: float = CHECK_TIMEOUT_S) -> CheckOutcome:
    """Run one check and return its outcome.

    This function does not raise. A missing prerequisite is reported as SKIP, and an unexpected exception as WARN.
    """
    findings: list[Observation] = []
    if check.of_site is not None:
        findings += _attempt(partial(check.of_site, site), timeout_s, check.if_it_hangs)
    elif check.of_node is not None:
        for node in site.nodes:
            found = _attempt(partial(check.of_node, node), timeout_s, check.if_it_hangs)
            findings += [finding._replace(subject=node.name) for finding in found]
    findings = findings or [
        Observation("SKIP", "no node directory found" if check.of_node and not site.nodes else "nothing to examine")
    ]
    status = max((finding.status for finding in findings), key=_ORDER.index)
    problems = [finding for finding in findings if finding.status in ("WARN", "FAIL")]
    way_out = "\n".join(dict.fromkeys(finding.way_out for finding in problems)) or None
    return CheckOutcome(check.code, status, "\n".join(_lines(problems or findings)), way_out)


def _attempt(run: Callable[[], Iterable[Observation]], timeout_s: float, if_it_hangs: Observation) -> list[Observation]:
    """Run a check in a daemon thread and return its findings.

    The thread is abandoned if a disk or resolver hangs.
    """
    findings: list[Observation] = []

    def collect() -> None:
        try:
            findings.extend(run())
        except CannotCheck as reason:
            findings.append(Observation("SKIP", str(reason)))
        except Exception as error:  # a damaged installation can raise anything; the other checks must still run
            findings.append(
                Observation("WARN", f"the check could not run: {type(error).__name__}: {error}", _UNCHECKED)
            )

    thread = threading.Thread(target=collect, name="bftkit doctor", daemon=True)
    thread.start()
    thread.join(timeout_s)
    return [*findings, if_it_hangs] if thread.is_alive() else findings


def _lines(findings: Iterable[Observation]) -> Iterator[str]:
    """Yield each distinct finding, prefixed with the names of its subjects."""
    subjects: dict[str, dict[str, None]] = {}
    for finding in findings:
        subjects.setdefault(finding.evidence, {})[finding.subject] = None
    for evidence, names in subjects.items():
        yield f"{', '.join(filter(None, names))}: {evidence}" if any(names) else evidence
