"""How long a further call would wait behind those that a node or a client has accepted.

Neither can know the chain's capacity, and the rate of the results shows only what the callers offer. That changes once
calls *queue*: while the newest answered call was waiting, the chain has taken all that it could. So the results during
that wait give the capacity. Without a queue, and while the chain stands still, every call is accepted.
"""

import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from bftkit.errors import NotAccepted

PATIENCE: Final = 0.75
"""The part of its timeout that an accepted call is expected to wait at most. The rest allows for a slower chain."""

EVIDENCE: Final = 0.125
"""For which part of a call's timeout the results must have shown the capacity."""

GROUP_S: Final = 0.05
"""The time within which results count as one group."""

MAX_GROUPS: Final = 1_024
"""How many of the last groups are kept."""


@dataclass(slots=True)
class _Group:
    at: float
    calls: int


class _Capacity(NamedTuple):
    calls: int
    seconds: float


class Backlog:
    """The open calls of one account at a node, or of a client. Any thread may use it. All times are in seconds."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._calls = 0
        """The number of calls that are accepted, and neither answered nor given up."""
        self._groups: deque[_Group] = deque(maxlen=MAX_GROUPS)
        """The results since the newest answered call has arrived."""
        self._capacity: _Capacity | None = None

    @contextmanager
    def admitted(self, timeout: float, calls: int = 1) -> Iterator[None]:
        """Count some calls as open.

        Raises:
            NotAccepted: They would get no result within their timeout.
        """
        if (wait_s := self.wait_s(self._calls, timeout)) > PATIENCE * max(timeout, 0):
            raise NotAccepted(
                f"the command was not executed, because the chain is overloaded: the {self._calls:,} calls before it "
                f"need about {wait_s:.1f} s, and its timeout is {timeout:g} s"
            )
        with self._lock:
            self._calls += calls
        try:
            yield
        finally:
            with self._lock:
                self._calls -= calls

    def on_answered(self, calls: int, arrived_at: float, now: float) -> None:
        """Note the results of some calls, and when the last of them has arrived."""
        with self._lock:
            groups = self._groups
            if groups and now < groups[-1].at + GROUP_S:
                groups[-1].calls += calls
            else:
                groups.append(_Group(now, calls))
            while len(groups) > 1 and groups[0].at < arrived_at:
                groups.popleft()
            self._capacity = None

    def wait_s(self, ahead: int, timeout: float) -> float:
        """Return how long the chain needs for some calls, or 0 if they have not queued for a caller with a timeout."""
        evidence_s = EVIDENCE * max(timeout, 0)
        with self._lock:
            if not self._groups or self._groups[-1].at - self._groups[0].at <= evidence_s:
                return 0
            if self._capacity is None:
                self._capacity = self._measure()
            calls, seconds = self._capacity
        return ahead * seconds / calls if seconds > evidence_s else 0

    def _measure(self) -> _Capacity:
        """Leave out the longest pause, which may be the change of a leader."""
        steps = [_Capacity(first.calls, last.at - first.at) for first, last in pairwise(self._groups)]
        steps.remove(max(steps, key=lambda step: step.seconds))
        return _Capacity(sum(step.calls for step in steps), sum(step.seconds for step in steps))
