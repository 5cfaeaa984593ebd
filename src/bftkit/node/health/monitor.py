"""Check periodically for stalled work.

Stalls are reported to the member and published as events.
"""

import time
from contextlib import nullcontext

import anyio

from bftkit.app.execution.blocks import milliseconds_of
from bftkit.client.status.node_status import TIME_AHEAD_MS
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.node.apply_loop import ApplyLoop
from bftkit.node.components import NodeComponents
from bftkit.node.driver import MemberDriver
from bftkit.node.events import AgreedTimeAhead, Stalled, StallEnded
from bftkit.node.health.slow_code import SlowCodeMonitor
from bftkit.node.health.stalls import StallSampler
from bftkit.node.health.watchdog import Watchdog
from bftkit.node.monitoring.event_stream import NodeEvents
from bftkit.node.monitoring.histograms import Histogram
from bftkit.replication.member.effects import Sampled
from bftkit.replication.member.health import CHECK_MS

CHECK_S = CHECK_MS / 1_000

PAUSE_BUCKETS_MS = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000)


class HealthMonitor:
    """Monitors a node for stalls, event loop lag and clock skew."""

    def __init__(
        self,
        parts: NodeComponents,
        driver: MemberDriver,
        application: ApplyLoop,
        slow_code: SlowCodeMonitor,
        events: NodeEvents,
    ) -> None:
        self._driver = driver
        self._parts = parts
        self._events = events
        self._slow_code = slow_code
        self.stalls: StallSampler = StallSampler(
            lambda: driver.running_sync, lambda: application.executor.runner.running, lambda: slow_code.overdue
        )
        """Detects stalled syncs and commands, and a blocked event loop."""
        self.loop_pauses_ms: Histogram = Histogram(PAUSE_BUCKETS_MS)
        """Event loop lag, measured as the delay of each periodic check."""
        self._is_reported = False
        self._is_time_reported = False

    async def run(self) -> None:
        """Run periodic health checks until cancelled."""
        port = self._parts.port
        watchdog = Watchdog(self.stalls, self._slow_code, None if port is None else port.listener, self._log_stall)
        # An embedded node does no blocking work on the event loop, which belongs to its program.
        with watchdog.watching() if self._parts.may_block else nullcontext():
            while True:
                watchdog.beats += 1
                stall = self.stalls.sample(time.monotonic_ns() // 1_000_000)
                if bool(stall) != self._is_reported:
                    self._is_reported = bool(stall)
                    self._events.publish(Stalled(stall) if stall else StallEnded())
                self._driver.done(Sampled(stall, self.stalls.disk_hangs))
                self._check_time()
                due_s = anyio.current_time() + to_next_tick_s(CHECK_S)
                await anyio.sleep_until(due_s)
                self.loop_pauses_ms.record(max(0, round(1_000 * (anyio.current_time() - due_s))))

    def time_ahead_ms(self) -> int:
        """Return the number of milliseconds by which the agreed time is ahead of this node's clock, or 0."""
        return max(0, self._driver.member.replica.readings.agreed_ms - milliseconds_of(self._parts.clock.wall_time()))

    def _check_time(self) -> None:
        """Publish an event if the agreed time is too far ahead of the local clock.

        The event is not repeated until the clock has caught up.
        """
        ahead_ms = self.time_ahead_ms()
        if not ahead_ms:
            self._is_time_reported = False
        elif ahead_ms > TIME_AHEAD_MS and not self._is_time_reported:
            self._is_time_reported = True
            self._events.publish(AgreedTimeAhead(ahead_ms))

    def explain(self) -> list[str]:
        """Return human-readable descriptions of the problems found by the last check."""
        sentences = [f"It is stalled: {self.stalls.reason}."] if self.stalls.reason else []
        if silent := self._driver.member.health.silent_peers:
            sentences.append(f"It is connected to {', '.join(silent)} but receives no response.")
        return sentences

    def _log_stall(self, reason: str) -> None:
        """Log a stall.

        The watchdog calls this method from outside the event loop's thread.
        """
        if not self._is_reported:
            self._is_reported = True
            self._events.log(Stalled(reason))
