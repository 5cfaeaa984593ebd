"""The monitored signals.

Each signal is a dashboard panel, and its alerts are conditions on the panel's query.
"""

from collections.abc import Mapping
from typing import Literal, NamedTuple

WINDOW = "[5m]"
"""The rate window for alerts.

The dashboard substitutes its own interval.
"""

CLUSTER = "cluster_id"
"""The Prometheus label that identifies a cluster."""

_DAY_S = 86_400


class AlertRule(NamedTuple):
    """An alert that fires when a signal's query meets a condition."""

    name: str
    condition: str
    """PromQL that follows the query, such as "> 1"."""
    for_s: int
    """How long the condition must hold before the alert fires."""
    severity: Literal["critical", "warning"]
    summary: str
    """The alert summary, with label placeholders such as `{member}`."""
    remedy: str
    example: Mapping[str, tuple[str, str]]
    """Healthy and alerting test values for each time series, written as "FIRST+STEP" with one step per minute."""


class Signal(NamedTuple):
    """A PromQL query with its panel settings and alerts."""

    title: str
    query: str
    unit: str = "none"
    """The Grafana unit identifier."""
    by: tuple[str, ...] = ("member",)
    """The labels that distinguish the query's series within a cluster."""
    alerts: tuple[AlertRule, ...] = ()


def _rate(counter: str) -> str:
    return f"rate({counter}{WINDOW})"


def _p99(histogram: str) -> str:
    return f"histogram_quantile(0.99, {_rate(f'{histogram}_bucket')})"


def _slow(histogram: str, good_s: float, bad_s: float) -> dict[str, tuple[str, str]]:
    """Return histogram test data whose good values are below `good_s`, and whose bad values reach up to `bad_s`."""
    samples = {good_s: ("0+60", "0+0"), bad_s: ("0+60", "0+60"), "+Inf": ("0+60", "0+60")}
    return {f'{histogram}_bucket{{le="{bound}"}}': sample for bound, sample in samples.items()}


def _of_process(query: str) -> str:
    """Attach the labels of the node at the same scrape target to a process metric."""
    return f"{query} * on (job, instance) group_right () (bftkit_live >= bool 0)"


_EXPLAIN = "`bftkit cluster explain` shows what the members are waiting for."

_HEALTH = (
    Signal(
        "Additional failures tolerated",
        f"max by ({CLUSTER}) (bftkit_tolerated_failures)",
        by=(),
        alerts=(
            AlertRule(
                "BftkitNoQuorum",
                "< 0",
                15,
                "critical",
                "No member can reach a quorum, so the group cannot commit.",
                _EXPLAIN,
                {"bftkit_tolerated_failures": ("0+0", "-1+0")},
            ),
            AlertRule(
                "BftkitNoFailureTolerated",
                f"== 0 and on ({CLUSTER}) bftkit_members > bftkit_quorum",
                300,
                "warning",
                "One more failure stops the group.",
                "`bftkit cluster status` shows the missing members: start or replace them.",
                {
                    "bftkit_tolerated_failures": ("0+0", "0+0"),
                    "bftkit_members": ("1+0", "4+0"),
                    "bftkit_quorum": ("1+0", "3+0"),
                },
            ),
        ),
    ),
    Signal(
        "Reached by Prometheus",
        "(max_over_time(bftkit_live[1d]) >= bool 0) * on (job, instance) group_left () up",
        alerts=(
            AlertRule(
                "BftkitMemberDown",
                "== 0",
                60,
                "warning",
                "{member} does not answer Prometheus.",
                "If its process has ended, its last log line has the reason.",
                {"bftkit_live": ("1+0", "1+0"), "up": ("1+0", "0+0")},
            ),
        ),
    ),
    Signal(
        "Live",
        "bftkit_live",
        alerts=(
            AlertRule(
                "BftkitMemberNotLive",
                "== 0",
                60,
                "critical",
                "{member} is frozen, or its event loop is blocked.",
                "`bftkit cluster explain` shows the cause. Do not delete the data of a frozen node.",
                {"bftkit_live": ("1+0", "0+0")},
            ),
        ),
    ),
    Signal(
        "Ready",
        "bftkit_ready",
        alerts=(
            AlertRule(
                "BftkitMemberNotReady",
                "== 0",
                300,
                "warning",
                "{member} is not serving reads.",
                "Its /readyz has the reason.",
                {"bftkit_ready": ("1+0", "0+0")},
            ),
        ),
    ),
    Signal(
        "Signer up",
        "bftkit_signer_up",
        alerts=(
            AlertRule(
                "BftkitSignerSilent",
                "== 0",
                60,
                "warning",
                "{member} gets no signatures from its signer.",
                "`bftkit doctor` shows the reason. The member resumes when its signer is back.",
                {"bftkit_signer_up": ("1+0", "0+0")},
            ),
        ),
    ),
    Signal(
        "Votes that the signer refuses",
        _rate("bftkit_signer_refusals_total"),
        "ops",
        alerts=(
            AlertRule(
                "BftkitSignerRefuses",
                "> 0",
                60,
                "critical",
                "The signer of {member} refuses votes.",
                "Check the signer's log for a second node. Otherwise the node's data may have been restored.",
                {"bftkit_signer_refusals_total": ("3+0", "3+1")},
            ),
        ),
    ),
)

_CONSENSUS = (
    Signal("Commands executed", _rate("bftkit_commands_total"), "ops"),
    Signal("Blocks committed", _rate("consensus_committed_blocks_total"), "ops"),
    Signal(
        "Finality delay, 99th percentile",
        _p99("consensus_head_finality_delay_seconds"),
        "s",
        alerts=(
            AlertRule(
                "BftkitFinalitySlow",
                "> 2",
                600,
                "warning",
                "Batches of {member} take more than 2 s to become final.",
                "`bftkit cluster status --stages` shows where they wait.",
                _slow("consensus_head_finality_delay_seconds", 0.1, 5.0),
            ),
        ),
    ),
    Signal(
        "Waiting commands",
        "bftkit_waiting_commands",
        alerts=(
            AlertRule(
                "BftkitNothingCommits",
                "> 0 and changes(bftkit_height[2m]) == 0",
                60,
                "critical",
                "Commands are waiting at {member}, but nothing commits.",
                _EXPLAIN,
                {"bftkit_waiting_commands": ("5+0", "5+0"), "bftkit_height": ("7+1", "7+0")},
            ),
        ),
    ),
    Signal(
        "Refused requests",
        _rate("bftkit_refusals_total"),
        "ops",
        ("member", "reason"),
        alerts=(
            AlertRule(
                "BftkitRefusesRequests",
                '> 1 and bftkit_refusals_total{reason="overloaded"}',
                600,
                "warning",
                "{member} refuses requests because it is overloaded.",
                "`bftkit cluster status --stages` shows the slowest stage.",
                {'bftkit_refusals_total{reason="overloaded"}': ("0+6", "0+600")},
            ),
        ),
    ),
    Signal("Batches decided and not executed", "bftkit_height - bftkit_applied_height"),
    Signal("Leader", "bftkit_leads"),
    Signal(
        "Leader changes in 15 minutes",
        "increase(bftkit_leader_changes_total[15m])",
        alerts=(
            AlertRule(
                "BftkitLeaderUnstable",
                "> 5",
                300,
                "warning",
                "{member} sees frequent leader changes.",
                "Look for slow syncs, pauses of the event loop and long round trips.",
                {"bftkit_leader_changes_total": ("1+0", "1+1")},
            ),
        ),
    ),
    Signal("Term, view or round", "consensus_current_round"),
    Signal("Epoch", "bftkit_epoch"),
    Signal(
        "Members by engine", f"count by ({CLUSTER}, engine, version) (bftkit_engine_info)", by=("engine", "version")
    ),
    Signal("Members by release", f"count by ({CLUSTER}, version) (bftkit_build_info)", by=("version",)),
)

_PEERS = (
    Signal(
        "Peers that answer",
        "bftkit_peer_up",
        by=("member", "peer"),
        alerts=(
            AlertRule(
                "BftkitPeerDown",
                "== 0",
                300,
                "warning",
                "{member} receives no messages from {peer}.",
                "`bftkit doctor` checks addresses and certificates.",
                {'bftkit_peer_up{peer="n1"}': ("1+0", "0+0")},
            ),
        ),
    ),
    Signal("Round trip", "bftkit_peer_round_trip_seconds", "s", ("member", "peer")),
    Signal("Sent to peers", _rate("bftkit_peer_sent_bytes_total"), "Bps", ("member", "peer")),
    Signal(
        "Clock offset",
        "abs(bftkit_peer_clock_offset_seconds)",
        "s",
        ("member", "peer"),
        alerts=(
            AlertRule(
                "BftkitClocksDiffer",
                "> 1",
                300,
                "warning",
                "The clocks of {member} and {peer} differ by more than 1 s.",
                "Check the time synchronisation of the member that all these alerts name.",
                {'bftkit_peer_clock_offset_seconds{peer="n1"}': ("0.01+0", "-3+0")},
            ),
        ),
    ),
    Signal(
        "Agreed time ahead of the clock",
        "bftkit_agreed_time_ahead_seconds",
        "s",
        alerts=(
            AlertRule(
                "BftkitAgreedTimeAhead",
                "> 10",
                60,
                "warning",
                "The agreed time is more than 10 s ahead of the clock of {member}.",
                "If that clock is correct, timers and leases are paused: `bftkit doctor` shows how to reset the time.",
                {"bftkit_agreed_time_ahead_seconds": ("0+0", "3600+0")},
            ),
        ),
    ),
    Signal(
        "Time until the certificate expires",
        "bftkit_certificate_expiry_timestamp_seconds - time()",
        "s",
        alerts=(
            AlertRule(
                "BftkitCertificateExpires",
                f"< 30 * {_DAY_S}",
                300,
                "warning",
                "The certificate of {member} expires within 30 days.",
                "Run `bftkit certs renew`.",
                {"bftkit_certificate_expiry_timestamp_seconds": (f"{40 * _DAY_S}+0", f"{20 * _DAY_S}+0")},
            ),
        ),
    ),
)

_DISK = (
    Signal(
        "Log sync time, 99th percentile",
        _p99("bftkit_sync_seconds"),
        "s",
        alerts=(
            AlertRule(
                "BftkitSyncsSlow",
                "> 0.25",
                600,
                "warning",
                "Syncs of {member} take more than 250 ms.",
                "Move the data directory to a dedicated or faster disk.",
                _slow("bftkit_sync_seconds", 0.01, 1.0),
            ),
        ),
    ),
    Signal(
        "Free disk space",
        "bftkit_disk_free_bytes",
        "bytes",
        alerts=(
            AlertRule(
                "BftkitDiskNearlyFull",
                "< 2 ^ 30 + 2 * bftkit_snapshot_bytes",
                300,
                "warning",
                "The disk of {member} has less room than two snapshots and 1 GiB.",
                "`bftkit doctor` says how much the node needs.",
                {"bftkit_disk_free_bytes": ("2e9+0", "2e9+0"), "bftkit_snapshot_bytes": ("1e6+0", "1e9+0")},
            ),
        ),
    ),
    Signal("Log size", "bftkit_log_bytes", "bytes"),
    Signal("State size", "bftkit_state_bytes", "bytes"),
    # A restart resets these two timestamps, so use the history stored in Prometheus.
    Signal("Age of the snapshot", "time() - (max_over_time(bftkit_snapshot_timestamp_seconds[1d]) > 0)", "s"),
    Signal(
        "Age of the backup, up to two days",
        f"clamp_max(time() - max by ({CLUSTER}) (max_over_time(bftkit_backup_timestamp_seconds[2d])), 2 * {_DAY_S})",
        "s",
        by=(),
        alerts=(
            AlertRule(
                "BftkitBackupOld",
                f"> {_DAY_S}",
                6 * 3_600,
                "warning",
                "No backup was fetched for more than a day.",
                "Run `bftkit snapshot save`.",
                {"bftkit_backup_timestamp_seconds": ("0+60", f"-{_DAY_S}+0")},
            ),
        ),
    ),
)

_PROCESS = (
    Signal(
        "Event loop pauses, 99th percentile",
        _p99("bftkit_event_loop_pause_seconds"),
        "s",
        alerts=(
            AlertRule(
                "BftkitEventLoopPauses",
                "> 0.25",
                600,
                "warning",
                "The event loop of {member} pauses for more than 250 ms.",
                "The machine is short of CPU time, or the program blocks the loop.",
                _slow("bftkit_event_loop_pause_seconds", 0.01, 1.0),
            ),
        ),
    ),
    Signal("CPU", _of_process(_rate("process_cpu_seconds_total")), "percentunit"),
    Signal("Memory", _of_process("process_resident_memory_bytes"), "bytes"),
    Signal("Open files", _of_process("process_open_fds")),
)

SECTIONS: dict[str, tuple[Signal, ...]] = {
    "Health": _HEALTH,
    "Consensus": _CONSENSUS,
    "Peers": _PEERS,
    "Disk": _DISK,
    "Process": _PROCESS,
}
"""The signals, by dashboard row."""

ALERTS: tuple[tuple[Signal, AlertRule], ...] = tuple(
    (signal, alert) for signals in SECTIONS.values() for signal in signals for alert in signal.alerts
)
"""All alert rules, each paired with the signal that it watches."""
