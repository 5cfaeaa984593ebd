"""Definitions of all node metrics, each with a function that reads its value.

Components keep only plain numbers, so exporting adds no per-command cost. Values are in seconds and bytes. Only the two
`_info` metrics change their labels after a reconfiguration or an upgrade; all other series are continuous.
"""

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple

import msgspec

from bftkit.app.execution.requests import RefusalCode
from bftkit.host.network.transport import LinkStatistics
from bftkit.node.monitoring.client_costs import COST_METRICS
from bftkit.node.monitoring.histograms import Distribution, Histogram
from bftkit.node.monitoring.stages import stages_of
from bftkit.node.monitoring.versions import own_versions
from bftkit.node.view import NodeView
from bftkit.replication.member.leadership import PingResult
from bftkit.replication.signer.messages import SignerStatus

NODE_LABELS = ("cluster_id", "member")
"""The label names that all node metrics share."""

_MS, _US = 1_000, 1_000_000
"""Milliseconds and microseconds in a second."""

_USUAL_REFUSALS = (RefusalCode.INVALID, RefusalCode.OVERLOADED, RefusalCode.UNAVAILABLE)
"""Refusal codes whose series are initialized to 0, so that PromQL's `rate` sees the first refusal."""


Value = float | Distribution
Series = Mapping[tuple[str, ...], Value]
"""The samples of one metric, keyed by its metric-specific label values."""


class NodeMetric(NamedTuple):
    """The definition of a node metric."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    text: str
    read: Callable[[NodeView], Series]
    labels: tuple[str, ...] = ()
    """Label names in addition to `NODE_LABELS`."""


def counters_of(node: NodeView) -> dict[str, int]:
    """Return the node's counters since startup, by name."""
    others = {"commands": node.apply_loop.commands, "reads": node.reads.count}
    return msgspec.structs.asdict(node.member.counters) | msgspec.structs.asdict(node.driver.counters) | others


# -- kinds of metrics -----------------------------------------------------------------------------


def _gauge(name: str, text: str, read: Callable[[NodeView], float | None]) -> NodeMetric:
    """Define a gauge that has no sample while `read` returns None."""
    return NodeMetric(name, "gauge", text, lambda node: {} if (value := read(node)) is None else {(): value})


def _counter(name: str, text: str, read: Callable[[NodeView], float]) -> NodeMetric:
    return NodeMetric(name, "counter", text, lambda node: {(): read(node)})


def _counted(key: str, text: str) -> NodeMetric:
    """Define a counter metric that exports the `counters_of` value named `key`."""
    return _counter(f"bftkit_{key}_total", text, lambda node: counters_of(node)[key])


def _histogram(name: str, text: str, find: Callable[[NodeView], Histogram], per_second: int) -> NodeMetric:
    return NodeMetric(name, "histogram", text, lambda node: {(): find(node).distribution(per_second)})


def _of_disk(name: str, text: str, field: str) -> NodeMetric:
    return _gauge(name, text, lambda node: getattr(node.replica.log_budget.disk, field, None))


def _of_signer(name: str, text: str, value: Callable[[SignerStatus], float]) -> NodeMetric:
    """Define a metric that is exported only if the node uses a remote signer."""
    gauge = _gauge(name, text, lambda node: None if (queue := node.member.signing) is None else value(queue.status()))
    return gauge._replace(kind="counter") if name.endswith("_total") else gauge


def _of_stages(name: str, kind: Literal["counter", "gauge"], text: str, field: str, per_unit: int = 1) -> NodeMetric:
    def read(node: NodeView) -> Series:
        values = {stage.name: getattr(stage, field) for stage in stages_of(node)}
        return {(stage,): value / per_unit for stage, value in values.items() if value is not None}

    return NodeMetric(name, kind, text, read, ("stage",))


def _of_clients(name: str, text: str, field: str) -> NodeMetric:
    return NodeMetric(f"bftkit_{name}", "counter", text, lambda node: node.client_costs.totals(field), ("client",))


def _shard_messages(node: NodeView) -> Series:
    pipeline = node.member.pipeline
    return {} if pipeline is None else {(str(shard),): count for shard, count in enumerate(pipeline.routed)}


def _of_links(
    name: str, kind: Literal["counter", "gauge"], text: str, value: Callable[[LinkStatistics], int]
) -> NodeMetric:
    def read(node: NodeView) -> Series:
        links = node.transport.statistics()
        return {(peer,): value(links.get(peer) or LinkStatistics()) for peer in _peers(node).values()}

    return NodeMetric(name, kind, text, read, ("peer",))


def _of_pings(name: str, text: str, value_ms: Callable[[PingResult], int]) -> NodeMetric:
    def read(node: NodeView) -> Series:
        results = node.member.leadership.results
        return {(peer,): value_ms(results[peer]) / _MS for peer in node.member.leadership.heard() if peer in results}

    return NodeMetric(name, "gauge", text, read, ("peer",))


# -- single values --------------------------------------------------------------------------------


def _peers(node: NodeView) -> dict[int, str]:
    settings = node.replica.settings
    return {peer: settings.membership.name(peer) for peer in settings.others}


def _peers_up(node: NodeView) -> Series:
    connected, silent = node.replica.peers.connected, node.member.health.silent_peers
    return {(name,): connected[peer] and name not in silent for peer, name in _peers(node).items()}


def _refusals(node: NodeView) -> Series:
    counts = node.member.requests.refusals
    return {(code.name.lower(),): counts[code] for code in (*_USUAL_REFUSALS, *counts)}


def _snapshot_time(node: NodeView) -> float:
    at_ms = node.apply_loop.snapshot_at_ms
    return 0 if at_ms is None else round(node.clock.wall_time().timestamp() - (node.clock.now_ms() - at_ms) / _MS, 1)


def _dropped(link: LinkStatistics) -> int:
    return link.dropped_unconnected + link.dropped_full + link.dropped_bulk + link.dropped_unsent


# -- the list -------------------------------------------------------------------------------------

LIVE = _gauge(
    "bftkit_live",
    "1 if the node's event loop is responsive and the node is not frozen.",
    lambda node: not node.freezer.is_frozen,
)

_HEALTH = (
    LIVE,
    _gauge("bftkit_ready", "1 if the node can serve reads.", lambda node: node.member.health.activity() is None),
    _gauge(
        "bftkit_available",
        "1 if the node can reach a quorum, has caught up, and is not stalled on its disk or on a command.",
        lambda node: not node.member.health.problem,
    ),
    _gauge(
        "bftkit_frozen",
        "1 if the node's state differs from the certified one, or its disk was rolled back.",
        lambda node: node.freezer.is_frozen,
    ),
    _gauge(
        "bftkit_waiting",
        "1 if the node is waiting for something, such as votes, a leader or free disk space; 0 if it is idle.",
        lambda node: bool(
            node.replica.status().waiting_for or node.replica.mempool.known_commands or node.member.disk.is_full
        ),
    ),
    _gauge(
        "bftkit_tolerated_failures",
        "Number of additional voting members that can fail before this node loses its quorum; -1 without a quorum.",
        lambda node: node.member.leadership.tolerated_failures,
    ),
    _gauge("bftkit_members", "Number of voting members.", lambda node: len(node.replica.settings.membership)),
    _gauge("bftkit_quorum", "Size of a quorum.", lambda node: node.replica.settings.membership.quorum.quorum),
)

_CONSENSUS = (
    _counter("consensus_committed_blocks_total", "Batches committed.", lambda node: node.driver.counters.batches),
    _gauge("consensus_current_round", "Term, view or round of the engine.", lambda node: node.replica.engine.view),
    _histogram(
        "consensus_head_finality_delay_seconds",
        "Time from creation to finality for batches created by this node.",
        lambda node: node.driver.finality_delays_ms,
        _MS,
    ),
    _counted("blocks", "Decided positions with at least one batch."),
    _gauge("bftkit_height", "Height of the last decided batch.", lambda node: node.replica.commits.height),
    _gauge("bftkit_applied_height", "Height of the last executed batch.", lambda node: node.apply_loop.executor.height),
    _gauge(
        "bftkit_agreed_time_ahead_seconds",
        "How far the agreed time is ahead of this node's clock; 0 if it is not ahead.",
        lambda node: node.health.time_ahead_ms() / _MS,
    ),
    _gauge(
        "bftkit_leads",
        "1 if the node considers itself the leader.",
        lambda node: node.member.leadership.leader == node.replica.settings.name,
    ),
    _counter(
        "bftkit_leader_changes_total",
        "Number of times this node has recognized a new leader.",
        lambda node: node.member.leadership.leaders_named,
    ),
    _gauge("bftkit_epoch", "Current configuration epoch.", lambda node: node.replica.settings.epoch),
    NodeMetric(
        "bftkit_engine_info",
        "gauge",
        "Always 1; the labels name the engine of the epoch.",
        lambda node: {(node.replica.settings.spec.name, node.replica.settings.spec.version): 1},
        ("engine", "version"),
    ),
    NodeMetric(
        "bftkit_build_info",
        "gauge",
        "Always 1; the label names the release of bftkit.",
        lambda node: {(own_versions().release,): 1},
        ("version",),
    ),
    _gauge(
        "bftkit_application_version",
        "Version of the application that the node executes.",
        lambda node: node.apply_loop.executor.application_version,
    ),
)

_CLIENTS = (
    _gauge("bftkit_clients", "Connected clients.", lambda node: node.member.requests.clients),
    _gauge("bftkit_observers", "Observers that this member serves.", lambda node: len(node.member.observers.served)),
    _counted("requests", "Client requests received."),
    _counted("commands", "Commands executed."),
    _counted("reads", "Reads that this node answered without the log."),
    _gauge(
        "bftkit_waiting_commands",
        "Commands accepted by this node but not yet decided.",
        lambda node: node.replica.mempool.known_commands,
    ),
    NodeMetric("bftkit_refusals_total", "counter", "Requests refused before ordering.", _refusals, ("reason",)),
    *(_of_clients(*metric) for metric in COST_METRICS),
    _counter(
        "bftkit_refused_connections_total", "Connections that either side refused.", lambda node: node.audit.refusals
    ),
)

_PEERS = (
    _gauge("bftkit_peers", "Connected members.", lambda node: sum(node.replica.peers.connected)),
    NodeMetric("bftkit_peer_up", "gauge", "1 if the peer is connected and responsive.", _peers_up, ("peer",)),
    _of_pings("bftkit_peer_round_trip_seconds", "Latest ping round-trip time.", lambda ping: ping.round_trip_ms),
    _of_pings(
        "bftkit_peer_clock_offset_seconds",
        "How far the peer's reported clock is ahead of this node's, accurate to half the round-trip time.",
        lambda ping: ping.clock_offset_ms,
    ),
    _of_links("bftkit_peer_connections_total", "counter", "Connections to the peer.", lambda link: link.connects),
    _of_links("bftkit_peer_sent_bytes_total", "counter", "Bytes sent.", lambda link: link.bytes_sent),
    _of_links("bftkit_peer_received_bytes_total", "counter", "Bytes received.", lambda link: link.bytes_received),
    _of_links("bftkit_peer_dropped_total", "counter", "Messages for the peer that were never sent.", _dropped),
    _of_links("bftkit_peer_outbox_bytes", "gauge", "Bytes queued for sending.", lambda link: link.outbox_bytes),
    _counted("received", "Messages received from peers."),
    _counted("messages_sent", "Messages sent to peers."),
    _counted("rejected", "Invalid messages received from peers."),
    _counted("foreign", "Messages received for a different epoch."),
    _counted("surplus", "Redundant votes from peers, dropped without verification."),
    _counted("throttled", "Times that reading from a member was paused because it exceeded its share of work."),
    _counted("dropped", "Frames dropped because the outbox was full or closed."),
    _counted("oversized", "Messages that were too large for a frame."),
    _gauge(
        "bftkit_certificate_expiry_timestamp_seconds",
        "When the node's certificate expires; absent without TLS.",
        lambda node: None if node.certificate is None else node.certificate.files.expires_at.timestamp(),
    ),
)

_DISK = (
    _histogram("bftkit_sync_seconds", "Duration of log syncs.", lambda node: node.driver.sync_times_us, _US),
    _counted("fsyncs", "Successful log syncs."),
    _counted("disk_full", "Syncs that failed because the disk was full."),
    _counted("deferred", "Messages and requests dropped while the disk lagged; their senders retry them."),
    _gauge("bftkit_gate_depth", "Outputs waiting for a log sync.", lambda node: node.member.disk.gate.depth),
    _of_disk("bftkit_disk_free_bytes", "Free space on the data directory's file system.", "free_bytes"),
    _of_disk("bftkit_log_bytes", "Size of the log on the disk.", "log_bytes"),
    _of_disk("bftkit_state_bytes", "Size of the database and the snapshots on the disk.", "snapshot_bytes"),
    _gauge(
        "bftkit_history_missing_blocks",
        "Blocks in the gaps of the history, which the node is trying to fetch.",
        lambda node: node.member.backfill.missing,
    ),
    _gauge("bftkit_snapshot_bytes", "Size of the newest snapshot.", lambda node: node.replica.commits.state_bytes),
    _gauge(
        "bftkit_snapshot_timestamp_seconds",
        "When the node last wrote or fetched a snapshot; 0 if it has not since its start.",
        _snapshot_time,
    ),
    _gauge(
        "bftkit_backup_timestamp_seconds",
        "When the node last finished serving a backup; 0 if it has not since startup.",
        lambda node: 0 if node.backups.served_at is None else node.backups.served_at.timestamp(),
    ),
)

_WORK = (
    _histogram(
        "bftkit_event_loop_pause_seconds",
        "Event loop lag, sampled ten times a second.",
        lambda node: node.health.loop_pauses_ms,
        _MS,
    ),
    _counted("turns", "Turns (iterations of the member's processing loop) completed."),
    _counter(
        "bftkit_turn_seconds_total",
        "Time spent in turns, including inline syncs and command execution.",
        lambda node: node.driver.counters.turn_us / _US,
    ),
    _counted("steps", "Inputs that the replica has handled."),
    _counted("signatures", "Statements signed."),
    _counted("verified", "Signatures verified in peer messages, including cache hits."),
    NodeMetric(
        "bftkit_shard_messages_total",
        "counter",
        "Messages and client signatures routed to a shard of the worker pipeline; absent without workers.",
        _shard_messages,
        ("shard",),
    ),
    _of_stages("bftkit_stage_depth", "gauge", "Items queued at a stage.", "depth"),
    _of_stages("bftkit_stage_items_total", "counter", "Items dequeued by a stage.", "items"),
    _of_stages("bftkit_stage_lists_total", "counter", "Batches of items dequeued by a stage.", "lists"),
    _of_stages(
        "bftkit_stage_waited_seconds_total",
        "counter",
        "Upper bound on the total queueing time of the first item in each dequeued batch.",
        "waited_us",
        _US,
    ),
    _of_stages("bftkit_stage_worked_seconds_total", "counter", "Time that a stage spent working.", "worked_us", _US),
)

_SIGNER = (
    _of_signer(
        "bftkit_signer_up", "1 if the signer is responsive; absent without a signer.", lambda it: not it.problem
    ),
    _of_signer("bftkit_signer_waiting", "Statements waiting to be signed.", lambda it: it.waiting),
    _of_signer("bftkit_signer_refusals_total", "Statements refused by the signer's guard.", lambda it: it.refusals),
    _of_signer("bftkit_signer_answers_total", "Signing requests answered by the signer.", lambda it: it.answers),
    _of_signer(
        "bftkit_signer_seconds_total", "Total latency of signing requests.", lambda it: it.total_latency_ms / _MS
    ),
)

WITHOUT_SIGNER: dict[str, Series] = {LIVE.name: {(): 1}, "bftkit_ready": {(): 0}, "bftkit_signer_up": {(): 0}}
"""The metrics that a starting node reports while it is waiting for its signer."""

METRICS = (*_HEALTH, *_CONSENSUS, *_CLIENTS, *_PEERS, *_DISK, *_SIGNER, *_WORK)
"""All node metrics, in the order used by `/metrics` and the reference documentation."""
