"""Metrics that a node exports to Prometheus; most are read from the node's parts when the page is requested."""

import msgspec

from bftkit.node.monitoring.stages import stages_of
from bftkit.node.view import NodeView
from bftkit.observability.metrics import CounterMetric, Gauge, Histogram, Registry

FINALITY_BUCKETS_MS = (1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100, 200, 500, 1000, 2000, 5000, 10_000, 30_000)
"""Upper bounds of the buckets of the finality delay, in milliseconds."""

_OF_THE_NODE = {
    "turns": "Turns of the member.",
    "turn_us": "Microseconds that turns took, with the syncs and commands that ran within them.",
    "steps": "Inputs that the replica has handled.",
    "received": "Messages received from peers.",
    "messages_sent": "Messages sent to peers.",
    "signatures": "Statements signed.",
    "verified": "Signatures checked in messages of peers, also those found in the cache.",
    "fsyncs": "Syncs of the log.",
    "sync_us": "Microseconds that syncs of the log took.",
    "blocks": "Decided positions with at least one batch.",
    "commands": "Commands executed, without those that a restart executes again.",
    "requests": "Requests of clients.",
    "reads": "Reads that this node answered without the log.",
    "rejected": "Invalid messages of peers.",
    "foreign": "Messages of another group or epoch.",
    "surplus": "Redundant votes of peers, dropped without verification.",
    "throttled": "Pauses in reading from a member because it has caused more than its share of work.",
    "dropped": "Frames dropped because the outbox was full or closed.",
    "disk_full": "Syncs that failed because the disk was full.",
    "oversized": "Messages that were too large for a frame.",
    "deferred": "Messages and requests dropped while the disk lagged; their senders repeat them.",
}
"""Help texts of `counters_of`, by name."""

_STAGE_COUNTERS = {
    "items": "Items that a stage has taken.",
    "lists": "Lists in which a stage has taken its items.",
    "waited_us": "Upper bound of the microseconds for which the first item of each list had waited.",
    "worked_us": "Microseconds for which a stage was at work.",
}
"""Help texts of the sums in `Stage`, by field."""

COUNTERS = {
    **_OF_THE_NODE,
    "refused_connections": "Connections that either side refused.",
    **{f"stage_{name}": text for name, text in _STAGE_COUNTERS.items()},
}
"""Help texts of the counters `bftkit_NAME_total`, by name."""

GAUGES = {
    "height": "Batches decided.",
    "applied_height": "Batches executed.",
    "peers": "Connected members.",
    "clients": "Connected clients.",
    "available": "1 if the node hears a quorum, has caught up, and neither its disk nor a command hangs.",
    "ready": "1 if the node is ready: a read succeeds.",
    "leads": "1 if the node names itself as the leader.",
    "waiting": "1 if the node waits for something, such as votes, a leader or free disk space; 0 if it is idle.",
    "frozen": "1 if the node is frozen: its state differs from the certified one, or its disk was rolled back.",
    "certificate_days_left": "Days until the node's certificate expires.",
    "gate_depth": "Outputs that wait for the disk.",
    "stage_depth": "Items that wait at a stage.",
}
"""Help texts of the gauges `bftkit_NAME`, by name."""


def counters_of(node: NodeView) -> dict[str, int]:
    """Return the events in a node since its start, by name."""
    others = {"commands": node.apply_loop.commands, "reads": node.reads.count}
    return msgspec.structs.asdict(node.member.counters) | msgspec.structs.asdict(node.driver.counters) | others


class ConsensusMetrics(msgspec.Struct, frozen=True):
    """The metrics that do not depend on the engine."""

    committed_blocks: CounterMetric
    current_round: Gauge
    finality_delay_ms: Histogram


class NodeMetrics:
    """The metrics of one node. They start again with each epoch, because their labels name the engine."""

    def __init__(self, group: int, engine: str, recovered_height: int = 0) -> None:
        """Counters start at 0, so they leave out the batches up to `recovered_height`, which were in the log."""
        self._recovered_height = recovered_height
        self.enter(group, engine)

    def enter(self, group: int, engine: str) -> None:
        """Start the metrics of an epoch."""
        self.registry: Registry = Registry()
        self._labels = {"group": str(group), "engine": engine}
        self.consensus: ConsensusMetrics = ConsensusMetrics(
            self.registry.counter(
                "consensus_committed_blocks_total", "Batches committed since the start.", **self._labels
            ),
            self.registry.gauge("consensus_current_round", "Term, view or round of the engine.", **self._labels),
            self.registry.histogram(
                "consensus_head_finality_delay_ms",
                "Milliseconds from the creation of a batch until it is final.",
                FINALITY_BUCKETS_MS,
                **self._labels,
            ),
        )

    def note_final(self, delay_ms: int) -> None:
        """Count the milliseconds from the creation of a batch to its decision."""
        self.consensus.finality_delay_ms.record(delay_ms)

    def page(self, node: NodeView) -> str:
        """Read all numbers from the node and return the page."""
        replica = node.replica
        _raise_to(self.consensus.committed_blocks, replica.commits.height - self._recovered_height)
        self.consensus.current_round.value = replica.engine.view
        for name, count in counters_of(node).items():
            self._count(name, count)
        self._count("refused_connections", node.audit.refusals)
        self._gauge("height", replica.commits.height)
        self._gauge("applied_height", node.apply_loop.executor.height)
        self._gauge("peers", sum(replica.peers.connected))
        self._gauge("clients", node.member.requests.clients)
        self._gauge("available", int(not node.member.health.problem))
        self._gauge("ready", int(node.member.health.activity() is None))
        self._gauge("leads", int(node.member.leadership.leader == replica.settings.name))
        self._gauge("waiting", int(bool(replica.status().waiting_for) or node.member.disk.is_full))
        self._gauge("frozen", int(node.freezer.is_frozen))
        self._gauge("gate_depth", node.member.disk.gate.depth)
        if node.certificate is not None:
            self._gauge("certificate_days_left", node.certificate.days_left())
        for stage in stages_of(node):
            self._gauge("stage_depth", stage.depth, stage=stage.name)
            for name in _STAGE_COUNTERS:
                if (value := getattr(stage, name)) is not None:
                    self._count(f"stage_{name}", value, stage=stage.name)
        return self.registry.exposition()

    def _count(self, name: str, value: int, **labels: str) -> None:
        _raise_to(self.registry.counter(f"bftkit_{name}_total", COUNTERS[name], **self._labels, **labels), value)

    def _gauge(self, name: str, value: int, **labels: str) -> None:
        self.registry.gauge(f"bftkit_{name}", GAUGES[name], **self._labels, **labels).value = value


def _raise_to(counter: CounterMetric, value: int) -> None:
    """Set a counter, which may never fall, to a number that is counted elsewhere."""
    counter.value = max(counter.value, value)
