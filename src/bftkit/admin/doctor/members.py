"""Diagnostic checks for a running cluster, based on its members' status reports."""

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import median_high, median_low

from bftkit.admin.config_check import check_cluster_files
from bftkit.admin.doctor.files import RENEW, START_SIGNER
from bftkit.admin.doctor.findings import CannotCheck, Observation, Verdict, judge_expiry, judge_space, size
from bftkit.admin.doctor.site import Site
from bftkit.admin.organizations.risks import trust_risks
from bftkit.client.status.causes import Survey, agreed_time_ahead, diagnose, grouped, listed, refused_connections
from bftkit.client.status.machine_report import MachineReport
from bftkit.client.status.node_status import SilentNode
from bftkit.host.config.comparison import KEPT_SETTINGS
from bftkit.node.monitoring.versions import own_versions
from bftkit.plugins import load_engines
from bftkit.protocol.wire.shared_settings import PROGRAM_SETTING, SKIP_SETTING

SKEW_S = 1
WRONG_CLOCK_S = 60
LAG_HEIGHTS = 1_000

EXPLAIN = "`bftkit cluster explain` shows what each member is waiting for."
_CORRECTABLE = {SKIP_SETTING, PROGRAM_SETTING, "cluster.min_faults", "engine_version"}
"""Shared settings that a member reloads at every start."""


def members(site: Site) -> Iterator[Observation]:
    """Check that every member is responding.

    A member that the client cannot dial passes if other members are receiving its messages.
    """
    answers = site.answers
    way_out = "Start the member and read its log; or replace it: `bftkit cluster replace`."
    if not answers.answering:
        if site.directories and all(node.is_for_tests and not node.has_started for node in site.directories):
            raise CannotCheck("this testnet has not been started yet")
        way_out = (
            "Start the members; before their first start this is expected. Otherwise check addresses and firewalls."
        )
        if answers.problem:
            yield Observation("FAIL", answers.problem, way_out)
    hidden = Survey(answers.statuses).hidden
    silent = [status for status in answers.statuses if isinstance(status, SilentNode) and status.id not in hidden]
    for status in silent:
        yield Observation("FAIL", f"no answer: {status.error}", way_out, status.id)
    if hidden:
        yield Observation(
            "PASS", f"members hear {listed(sorted(hidden))}, which this client cannot dial; the rest answer"
        )
    elif answers.answering and not silent:
        yield Observation("PASS", f"all {len(answers.statuses)} answer")


def quorum(site: Site) -> Iterator[Observation]:
    """Check that the cluster has a quorum and can tolerate one more failure."""
    statuses = site.running().statuses
    diagnosis, survey = diagnose(statuses), Survey(statuses)
    if not diagnosis.can_decide:
        yield Observation("FAIL", diagnosis.summary, EXPLAIN)
        return
    able = len({*survey.running, *survey.hidden} - {name for cause in diagnosis.causes for name in cause.members})
    spare = able - survey.quorum
    evidence = f"{able} of {len(statuses)} can vote, {survey.quorum} must: {spare} more may fail"
    way_out = "Bring the other members back, or add some: `bftkit cluster add`."
    yield Observation("PASS" if spare > 0 else "WARN", evidence, way_out)


def links(site: Site) -> Iterator[Observation]:
    """Check that all running members are connected to each other."""
    statuses = site.running().statuses
    running = Survey(statuses).running
    for line in refused_connections(statuses):
        yield Observation("FAIL", line, _after_refusal(line))
    for name, status in running.items():
        missed = [other for other in running if other > name and other not in status.peers]
        if missed:
            way_out = "Open the firewall between them, and compare address in [node] and [peers]."
            yield Observation("WARN", f"no connection to {listed(missed)}", way_out, name)
        if unheard := [other for other in status.silent_peers if other in running and not running[other].stall]:
            way_out = "Check the network between them, in both directions."
            yield Observation("WARN", f"it is connected to {listed(unheard)}, but messages are lost", way_out, name)
    yield Observation("PASS", f"{len(running)} members are connected to each other")


def _after_refusal(line: str) -> str:
    """Return the remedy for a refused connection.

    A restart is suggested only if the mismatch is not in settings that were fixed at the first start.
    """
    _, differ, detail = line.partition(" differ (")
    named = set(re.findall(r"(?:^|; )([\w.]+): ", detail))
    if "another genesis" in line or (differ and "settings" in line and not (named and named <= _CORRECTABLE)):
        return KEPT_SETTINGS
    return "Correct the reported problem, and restart that member."


def progress(site: Site) -> Iterator[Observation]:
    """Check that no member is stalled and that pending work is being committed."""
    for name, reason in Survey(site.answers.statuses).stalls.items():
        yield Observation("FAIL", f"stalled: {reason}", EXPLAIN, name)
    answers = site.running()
    waiting = [
        status
        for status in answers.later.values()
        for before in answers.answering
        if before.id == status.id and before.waiting_for and status.waiting_for and before.height == status.height
    ]
    for status in waiting:
        yield Observation(
            "WARN", f"it stays at height {status.height:,}, waiting for {status.waiting_for}", EXPLAIN, status.id
        )
    if not waiting:
        yield Observation("PASS", "no member is stuck")


def lag(site: Site) -> Iterator[Observation]:
    """Check that no member's execution lags far behind the median committed height."""
    answers = site.running()
    decided = median_high(status.height for status in answers.answering)
    for status in answers.answering:
        applied = answers.later.get(status.id, status).applied
        if decided - applied > LAG_HEIGHTS or status.applied == applied < decided:
            way_out = f"A member that has just returned catches up by itself. Otherwise {EXPLAIN}"
            yield Observation("WARN", f"it is at height {applied:,}, the others at {decided:,}", way_out, status.id)
    yield Observation("PASS", f"all keep up, at height {decided:,}")


def states(site: Site) -> Iterator[Observation]:
    """Check that members at the same height have the same state, and that no member is frozen."""
    answering, way_out = site.running().answering, "Find the command that is not deterministic: `bftkit check-app`."
    for status in answering:
        if status.frozen is not None and status.frozen.forgot:
            yield Observation("FAIL", "frozen: its disk was rolled back", "Run `bftkit cluster replace`.", status.id)
        elif status.frozen is not None or status.different_states:
            yield Observation("FAIL", status.different_states or "frozen: its state differs", way_out, status.id)
    compared = False
    # A stalled member may have no roots to show.
    for height, names in grouped((status.id, status.applied) for status in answering if status.state_root).items():
        roots = grouped((each.id, (each.state_root, each.sessions_root)) for each in answering if each.id in names)
        compared |= len(names) > 1
        if len(roots) > 1:
            held = "; ".join(f"{listed(owners)}: {root[:8]}" for (root, _), owners in roots.items())
            yield Observation("FAIL", f"different states at height {height:,} ({held})", way_out)
    if compared:
        yield Observation("PASS", "members at the same height have the same state")
    else:
        # Under load, the reported heights rarely match. Members also compare their states at each checkpoint.
        yield Observation(
            "PASS", f"none differs up to the checkpoint at position {min(each.stable for each in answering):,}"
        )


def versions(site: Site) -> Iterator[Observation]:
    """Check that all members and this tool run the same release."""
    found = [(status.id, status.versions) for status in site.running().answering]
    groups = grouped([*found, ("this tool", own_versions())])
    if len(groups) == 1:
        yield Observation("PASS", str(own_versions()))
        return
    have_one = max(each.oldest_protocol for each in groups) <= min(each.protocol for each in groups)
    for each, names in groups.items():
        way_out = "Finish the upgrade, one member at a time."
        yield Observation("WARN" if have_one else "FAIL", str(each), way_out, ", ".join(names))


def settings(site: Site) -> Iterator[Observation]:
    """Check that shared settings match across local member directories and running members."""
    limits: dict[str, int | None] = {}
    genesis_files: set[Path] = set()
    for node in (*site.directories, *site.nodes):
        with suppress(CannotCheck):  # the check `config` reports it
            genesis_files.add(Path(node.config.node.genesis).resolve())
            limits[node.name] = node.config.storage.log_limit()
    directories = list(dict.fromkeys(node.directory.resolve() for node in (*site.directories, *site.nodes)))
    # Other checks report the problems within a single directory.
    own = [problem for directory in directories for problem in check_cluster_files([directory], load_engines())]
    for problem in check_cluster_files(directories, load_engines()):
        if problem not in own and problem.severity == "error":
            is_kept = Path(problem.file).resolve() in genesis_files and problem.key not in _CORRECTABLE
            way_out = KEPT_SETTINGS if is_kept else f"Correct {problem.file}: such members refuse each other."
            if problem.key == SKIP_SETTING:  # the minority may be right: operators change one file after another
                way_out = "Give all members the same value: such members refuse each other."
            yield Observation("FAIL", problem.message, way_out)
    if site.cluster is not None:
        limits |= {name: machine.max_log_bytes for name, machine in site.answers.machines.items()}
        for line in refused_connections(site.answers.statuses):
            if "settings" in line:
                yield Observation("FAIL", line, _after_refusal(line))
    groups = grouped(limits.items())
    if len(groups) > 1:
        held = "; ".join(f"{listed(names)}: {size(limit) if limit else 'auto'}" for limit, names in groups.items())
        yield Observation(
            "WARN", f"max_log_bytes differs ({held})", "Give all members the same value: only the highest takes effect."
        )
    if len(limits) < 2:
        raise CannotCheck("cannot compare settings: fewer than two members have a local directory or responded")
    yield Observation("PASS", f"equal on {len(limits)} members")


def clock_skew(site: Site) -> Iterator[Observation]:
    """Check that the members' clocks agree with each other and with the local clock."""
    machines, (before, after) = _machines(site), site.answers.asked_ms
    times = {name: float(machine.time_ms) for name, machine in machines.items()} | {"this machine": after}
    usual = median_low(times.values())
    for name, time_ms in times.items():
        # Each clock was read at some moment during the request, so only a greater difference is certain.
        skew_s = (abs(time_ms - usual) - (after - before)) / 1000
        if skew_s > SKEW_S:
            evidence = f"its clock is {skew_s:,.0f} s {'ahead of' if time_ms > usual else 'behind'} the others"
            status: Verdict = "FAIL" if skew_s > WRONG_CLOCK_S else "WARN"
            yield Observation(status, evidence, "Run a time service such as chrony on that machine.", name)
    yield Observation("PASS", f"all clocks are within {SKEW_S + (after - before) / 1000:.1f} s")


def agreed_time(site: Site) -> Iterator[Observation]:
    """Check that the agreed time is not ahead of the members' clocks."""
    way_out = "Check the clocks. If they are right, wait that long, or save a backup and restore it with --reset-time."
    for cause in agreed_time_ahead(Survey(site.running().statuses)):
        yield Observation("FAIL", cause.text, way_out)
    yield Observation("PASS", "the agreed time is not ahead of the clocks")


def failure_domains(site: Site) -> Iterator[Observation]:
    """Check that a quorum survives the loss of any machine or failure domain that hosts several members."""
    machines, survey = _machines(site), Survey(site.answers.statuses)
    hosts = grouped((name, machine.host) for name, machine in machines.items())
    domains = grouped((name, machine.failure_domain) for name, machine in machines.items() if machine.failure_domain)
    places = [("on one machine", names) for names in hosts.values()]
    places += [(f"in {domain}", names) for domain, names in domains.items()]
    for place, names in places:
        if len(names) > 1 and len(survey.names) - len(names) < survey.quorum:
            way_out = "Move members to other machines, racks or zones. A testnet may ignore this."
            yield Observation("WARN", f"{listed(names)} are {place}, and the others do not form a quorum", way_out)
    yield Observation("PASS", f"{len(machines)} members, {len(hosts)} machines, {len(domains)} named failure domains")


def organizations(site: Site) -> Iterator[Observation]:
    """Check that the organizations of a shared cluster do not depend on one of them."""
    if (config := site.running().config) is None or len(config.authorities) < 2:
        yield Observation("PASS", "the cluster has one owner")
        return
    way_out = "Use PBFT or HotStuff, and spread members and operators evenly over four or more organizations."
    yield from (Observation("WARN", risk, way_out) for risk in trust_risks(config))
    yield Observation("PASS", f"none of the {len(config.authorities)} organizations controls the group")


def member_disks(site: Site) -> Iterator[Observation]:
    """Check that every running member has enough disk space."""
    for name, report in _machines(site).items():
        if report.disk is not None:
            yield judge_space(report.disk, report.max_log_bytes)._replace(subject=name)
    for status in site.answers.answering:
        if status.disk_full:
            yield Observation("FAIL", "its disk is full", "Free some space: the node continues by itself.", status.id)
        if status.damage:
            yield Observation("WARN", status.damage, "Examine that disk.", status.id)


def member_tls(site: Site) -> Iterator[Observation]:
    """Check that every running member has a certificate that is not about to expire."""
    for name, machine in _machines(site).items():
        if machine.certificate_days is None:
            yield Observation("WARN", "it runs without TLS", "Set insecure = false in [runtime].", name)
        else:
            yield judge_expiry(machine.certificate_days, RENEW)._replace(subject=name)


def member_signers(site: Site) -> Iterator[Observation]:
    """Check that every running member that uses a remote signer is receiving signatures."""
    statuses = [status for status in site.running().answering if status.signer]
    for status in statuses:
        if status.signer_problem:
            yield Observation("FAIL", status.signer_problem, START_SIGNER, status.id)
        if status.signer_refusals:
            way_out = "The signer's log shows whether a second node uses it."
            yield Observation("WARN", f"its signer has refused {status.signer_refusals:,} votes", way_out, status.id)
    yield Observation("PASS", f"{len(statuses)} members have a signer")


def _machines(site: Site) -> dict[str, MachineReport]:
    if not site.running().machines:
        raise CannotCheck("no member returned a machine report")
    return site.answers.machines
