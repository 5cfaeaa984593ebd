"""Detect and replace a slow leader that stays just within the engine's timeout.

A Byzantine leader could delay every batch for nearly a whole timeout (Clement et al., "Aardvark", NSDI'09). As in Prime
(Amir et al., TDSC'11), each member compares the time from the opening of a batch to its decision with its round trips
to the others, which the leader cannot prolong. It suspects a leader that is persistently late, and the engine replaces
a leader that f + 1 members suspect. Engines with rotating leaders do their own detection.
"""

from collections.abc import Sequence

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import SuspectLeader
from bftkit.core.outputs import Broadcast, Send
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.messages import OfferBodies, Probe

PROMPT_MS = 100
"""Decision latency, in milliseconds, that is always acceptable and triggers no probe."""

PROBE_MS = 1_000
"""Interval between probes while the known round trips explain the decision latency."""

ROUND_TRIPS = 6
"""Number of network round trips that a decision may take in addition to `PROMPT_MS`.

This allows for sending the body, fetching it, finishing an earlier proposal, and voting.
"""

MAX_LATENESS_MS = 1_600
"""Accumulated lateness, in milliseconds, above which the leader is suspected."""

DECAY_DIVISOR = 16
"""Accumulated lateness decays by the elapsed time divided by this number."""

HISTORY_MS = 60_000
"""How long delayed batch origins and replaced leaders are kept on record, in milliseconds."""


class LeaderWatch:
    """Measures the leader's decision latency during one epoch."""

    def __init__(self, context: ReplicaContext, host: EngineHost) -> None:
        self._context = context
        self._host = host
        self._opened: dict[tuple[ReplicaIndex, int], tuple[int, bool]] = {}
        """The time at which each batch became eligible for ordering, and whether it was sent to the leader."""
        self._offered_until: dict[ReplicaIndex, int] = {}
        """For each origin with delayed batches, the time until which its batches are offered to the leader."""
        self._round_trips_ms: dict[ReplicaIndex, int] = {}
        self._probed_at = self._judged_at = self._view_since = context.now - HISTORY_MS
        self._view = 0
        self._late_ms = 0.0
        self._replaced = self._replaced_at = 0
        """Number of leaders that were replaced for being slow, and the time of the last replacement."""

    def on_opened(self, refs: Sequence[BatchRef]) -> None:
        """Start measuring the decision latency of batches that have become eligible for ordering."""
        context, own = self._context, self._context.settings.own
        for ref in refs:
            # An origin may withhold its batches from the leader. So a leader is late only with those that it was sent.
            is_offered = ref.origin != own and context.now < self._offered_until.get(ref.origin, 0)
            self._opened[ref.origin, ref.number] = context.now, is_offered or ref.origin == own
            if is_offered and (leader := self._host.engine.status().leader) not in (None, own):
                context.emit(Send(leader, OfferBodies((ref,))))

    def forget(self, refs: Sequence[BatchRef]) -> None:
        """Stop timing batches whose decision this member missed."""
        for ref in refs:
            self._opened.pop((ref.origin, ref.number), None)

    def on_decided(self, refs: Sequence[BatchRef]) -> None:
        """Add a decision's lateness to the total, and suspect the leader if the total exceeds the limit."""
        now = self._context.now
        if self._host.engine.view != self._view:
            self._enter_view()
        # A decision without a batch is a waste of time too, but a new view may begin with a window of them.
        late_ms = 0 if refs else MAX_LATENESS_MS / (2 * self._context.settings.window)
        for ref in refs:
            since, is_known_to_leader = self._opened.pop((ref.origin, ref.number), (now, False))
            took_ms = now - max(since, self._view_since)
            if took_ms > PROMPT_MS and (excess_ms := took_ms - self._allowed_ms()) > 0:
                self._probe(2 * PROMPT_MS)  # the links may have become slower
                self._offered_until[ref.origin] = now + HISTORY_MS
                # Batches that wait together count once, and one long pause of the whole group is no evidence.
                counted_ms = min(excess_ms, now - self._judged_at, MAX_LATENESS_MS / 4)
                late_ms = max(late_ms, counted_ms * is_known_to_leader)
        if late_ms:
            self._late_ms = max(0, self._late_ms - (now - self._judged_at) / DECAY_DIVISOR) + late_ms
            self._judged_at = now
            if self._late_ms > MAX_LATENESS_MS and (leader := self._host.engine.status().leader) is not None:
                self._host.queue(SuspectLeader(now, leader))

    def _enter_view(self) -> None:
        now = self._context.now
        if self._late_ms > MAX_LATENESS_MS:
            self._replaced, self._replaced_at = self._replaced * (now < self._replaced_at + HISTORY_MS) + 1, now
        self._view, self._view_since, self._late_ms = self._host.engine.view, now, 0

    def _allowed_ms(self) -> float:
        """Return the maximum acceptable decision latency, in milliseconds.

        If the round-trip measurements are stale, this also probes the peers again.
        """
        context, quorum = self._context, self._context.settings.membership.quorum
        self._probe(PROBE_MS)
        if len(self._round_trips_ms) < quorum.quorum:
            self._probe(2 * PROMPT_MS)
            return float("inf")
        allowed_ms = PROMPT_MS + ROUND_TRIPS * sorted(self._round_trips_ms.values())[quorum.quorum - 1]
        # One of f + 1 leaders is correct. If all of them were late, the estimate is wrong: nearby members that answer
        # probes and withhold their votes hide how far the others are.
        return allowed_ms << (self._replaced // quorum.weak if context.now < self._replaced_at + HISTORY_MS else 0)

    def _probe(self, interval_ms: int) -> None:
        """Measure the round trips again, unless the last probe was sent within `interval_ms`."""
        if (now := self._context.now) >= self._probed_at + interval_ms:
            self._probed_at = now
            self._context.emit(Broadcast(Probe(now)))

    def on_probe(self, sender: ReplicaIndex, probe: Probe) -> None:
        """Echo a peer's probe, or record the round-trip time of a returned probe."""
        if probe.is_echo:
            self._round_trips_ms[sender] = max(0, self._context.now - probe.sent_ms)
        elif self._context.settings.has_vote:  # a learner may not send one
            self._context.emit(Send(sender, Probe(probe.sent_ms, is_echo=True)))
