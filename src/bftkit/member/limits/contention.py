"""How much the other members need this node. A member is slowed down only for their sake."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import chain, repeat
from math import exp
from typing import NamedTuple

from bftkit.member.context import MonotonicClock
from bftkit.replica.settings import ReplicaSettings

CONTENDED = 0.125
"""Share of the time for which batches of the others must wait before that counts. Up to there, a client of theirs that
sends one request after the other loses little more than this share of its throughput."""
AVERAGED_MS = 1_000
"""Time over which that share is averaged."""
SAMPLE_MS = 50
"""Longest time that one sample stands for. A node that has received no batch for longer was probably idle."""
SHORTEST_SAMPLE_MS = 5
"""Shortest such time: under load, a sample for each batch would cost a percent of the throughput."""
ALONE_BATCHES = 16
"""Most waiting batches while a member counts as alone: a correct one has only a few undecided."""
BUSY_BYTES = 65_536
"""Length of the waiting batches of the others from which on they count as busy."""


class Backlog(NamedTuple):
    """What waits at this node."""

    batches: Sequence[int]
    """For each member, the number of its batches that wait to be ordered."""
    lengths: Sequence[int]
    """For each member, the bytes of these batches."""
    total: int
    """Number of all waiting batches, also of those that count for no member because a proposal has named them."""
    execution_lags: bool
    """Whether so much waits for execution that correct members hold back their batches."""


class Contention:
    """Averages the backlog. It takes a sample when it is asked, which happens for each batch."""

    def __init__(
        self, clock: MonotonicClock, settings: Callable[[], ReplicaSettings], backlog: Callable[[], Backlog]
    ) -> None:
        """`settings` returns those of the current epoch."""
        self._clock = clock
        self._settings = settings
        self._backlog = backlog
        self._sampled_at = clock.now_ms()
        self._is_congested = False
        self._waiting = defaultdict[str, float](float)
        """For each member, the share of the time in which batches of all others have waited."""
        self._busy = defaultdict[str, float](float)
        """The same for `BUSY_BYTES` of them."""

    def is_alone(self, peer: str) -> bool:
        """Return whether batches of other members have hardly waited for a while, and this node keeps up."""
        self._sample()
        return not self._is_congested and self._waiting[peer] < CONTENDED

    def others_are_busy(self, peer: str) -> bool:
        """Return whether many bytes of other members' batches have often waited."""
        self._sample()
        return self._busy[peer] >= CONTENDED

    def _sample(self) -> None:
        now = self._clock.now_ms()
        if (elapsed := now - self._sampled_at) < SHORTEST_SAMPLE_MS:
            return
        self._sampled_at = now
        backlog, kept, weight = self._backlog(), exp(-elapsed / AVERAGED_MS), min(elapsed, SAMPLE_MS) / AVERAGED_MS
        batches, length = sum(backlog.batches), sum(backlog.lengths)
        # While execution lags, the others' commands wait in their mempools, where this node does not see them.
        self._is_congested = backlog.execution_lags or backlog.total > ALONE_BATCHES
        # Learners come after the members, and have no batches.
        owned = chain(zip(backlog.batches, backlog.lengths, strict=True), repeat((0, 0)))
        for replica, (own_batches, own_length) in zip(self._settings().membership.replicas, owned, strict=False):
            name = replica.name
            self._waiting[name] = kept * self._waiting[name] + weight * (batches > own_batches)
            self._busy[name] = kept * self._busy[name] + weight * (length - own_length >= BUSY_BYTES)
