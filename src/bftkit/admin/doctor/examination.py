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
from bftkit.admin.each_group import by_groups

CHECK_TIMEOUT_S = 30.0
"""Timeout for one check, in addition to the time spent waiting for members."""

PASSED_LINES = 4
"""Maximum number of per-group output lines for a passing check."""

_UNCHECKED = "The check did not complete: fix the cause, and run `doctor` again."
_ORDER: tuple[Verdict, ...] = get_args(Verdict)


class DoctorCheck(NamedTuple):
    """A diagnostic check that runs either once per `Site` or once per node directory."""

    code: str
    of_site: Callable[[Site], Iterable[Observation]] | None = None
    of_node: Callable[[LocalNode], Iterable[Observation]] | None = None
    if_it_hangs: Observation = Observation("WARN", "the check timed out", _UNCHECKED)
    per_group: bool = False
    """Whether the check runs once per group in a sharded cluster."""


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
    DoctorCheck("peers", of_node=machine.peers, per_group=True),
    DoctorCheck("data-directory", of_node=disk.data_dir),
    DoctorCheck("file-system", of_node=disk.file_system_kind),
    DoctorCheck("disk-space", of_node=disk.disk_space),
    DoctorCheck("disk-sync", of_node=disk.disk_sync, if_it_hangs=_HANGS),
    DoctorCheck("log", of_node=disk.log, per_group=True),
    DoctorCheck("snapshots", of_node=disk.snapshots, per_group=True),
    DoctorCheck("client", files.client),
    DoctorCheck("members", members.members, per_group=True),
    DoctorCheck("quorum", members.quorum, per_group=True),
    DoctorCheck("links", members.links, per_group=True),
    DoctorCheck("progress", members.progress, per_group=True),
    DoctorCheck("lag", members.lag, per_group=True),
    DoctorCheck("states", members.states, per_group=True),
    DoctorCheck("versions", members.versions),
    DoctorCheck("settings", members.settings),
    DoctorCheck("clock-skew", members.clock_skew, per_group=True),
    DoctorCheck("agreed-time", members.agreed_time, per_group=True),
    DoctorCheck("failure-domains", members.failure_domains, per_group=True),
    DoctorCheck("organizations", members.organizations, per_group=True),
    DoctorCheck("member-disks", members.member_disks),
    DoctorCheck("member-tls", members.member_tls),
    DoctorCheck("member-signers", members.member_signers, per_group=True),
    DoctorCheck("backup", files.backup),
)


def examine(site: Site, check: DoctorCheck, timeout_s: float = CHECK_TIMEOUT_S) -> CheckOutcome:
    """Run one check and return its outcome.

    This function does not raise. A missing prerequisite is reported as SKIP, and an unexpected exception as WARN.
    """
    findings: list[Observation] = []
    if check.of_site is not None:
        for part in site.groups() if check.per_group else [site]:
            found = _attempt(partial(check.of_site, part), timeout_s, check.if_it_hangs)
            findings += [finding._replace(group=part.group if check.per_group else None) for finding in found]
    elif check.of_node is not None:
        for node in site.nodes:
            parts: dict[int | None, LocalNode] = node.groups if check.per_group else {None: node}
            chosen = [group for group in parts if group is None or site.group in (None, group)]
            for group in chosen:
                found = _attempt(partial(check.of_node, parts[group]), timeout_s, check.if_it_hangs)
                findings += [finding._replace(subject=node.name, group=group) for finding in found]
    findings = findings or [
        Observation("SKIP", "no node directory found" if check.of_node and not site.nodes else "nothing to examine")
    ]
    status = max((finding.status for finding in findings), key=_ORDER.index)
    problems = [finding for finding in findings if finding.status in ("WARN", "FAIL")]
    way_out = "\n".join(dict.fromkeys(finding.way_out for finding in problems)) or None
    shown = problems or findings
    groups = sorted({finding.group for finding in shown if finding.group is not None})
    lines = by_groups((group, line) for group in groups for line in _lines(shown, group))
    if not problems and len(lines) > PASSED_LINES:
        lines[1:] = ["no problem in the other groups either; --group shows one"]
    return CheckOutcome(check.code, status, "\n".join([*_lines(shown, None), *lines]), way_out)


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


def _lines(findings: Iterable[Observation], group: int | None) -> Iterator[str]:
    """Yield each distinct finding for a group, prefixed with the names of its subjects."""
    subjects: dict[str, dict[str, None]] = {}
    for finding in findings:
        if finding.group == group:
            subjects.setdefault(finding.evidence, {})[finding.subject] = None
    for evidence, names in subjects.items():
        yield f"{', '.join(filter(None, names))}: {evidence}" if any(names) else evidence
