"""Throughput and latency over time."""

from bftkit.bench.results import Sample
from bftkit.node.monitoring.histograms import LogLinearHistogram

STEP_S = 0.5


class Timeline:
    """Groups replies into intervals of `STEP_S`.

    All times are seconds on the same monotonic clock.
    """

    def __init__(self, began: float) -> None:
        self._began = began
        self._samples: list[Sample] = []
        self._latency_us = LogLinearHistogram()

    def record(self, now: float, latency_us: int, commands: int) -> None:
        """Record a reply's latency and the number of commands that the reply acknowledges."""
        self._advance(now)
        self._latency_us.record(latency_us, commands)

    def until(self, now: float) -> list[Sample]:
        """Return all completed intervals, including those without replies."""
        self._advance(now)
        return list(self._samples)

    def _advance(self, now: float) -> None:
        while self._began + (end_s := (len(self._samples) + 1) * STEP_S) <= now:
            ended, self._latency_us = self._latency_us, LogLinearHistogram()
            p50, p99 = (ended.quantile(share) / 1000 if ended.count else None for share in (0.5, 0.99))
            self._samples.append(Sample(end_s, ended.count / STEP_S, p50, p99))
