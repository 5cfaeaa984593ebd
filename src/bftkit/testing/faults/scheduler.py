"""Run events in a random priority order, to find bugs that depend on a rare interleaving.

This is probabilistic concurrency testing (PCT; Burckhardt et al., ASPLOS 2010). Each task has a random priority, the
one with the highest runs next, and a few times in a run the running task drops to the lowest. A bug that needs d such
changes is found with a probability that depends on d, not on the length of the run.

Here the tasks are the sources of events: each link, the requests and replies of each member, each client, and each
member's timers, disk and apply loop. Timers never end, so a source of low priority would starve. A priority is
therefore a delay: how long a source lets all others go first. A message may outlive many views, and a timer may fire
long after the event that it guards against, but no delay exceeds a bound. Faults and new connections are never delayed.
"""

from collections import Counter
from collections.abc import Callable
from heapq import heapify, heappush
from typing import Any

from bftkit.testing.faults.random_choices import Stream
from bftkit.testing.sim.clock import EventHeap

LONGEST_WAIT_US = 2_000_000
"""Maximum delay for the event source with the lowest priority.

The delay spans several views but is shorter than a simulated run.
"""

MAX_CHANGES = 5
"""Maximum number of priority change points in a run."""

CHANGE_RATE = 0.8
"""Probability that each priority change point is used."""

RESOLUTION = 1_024
"""Number of distinct priorities."""

Source = tuple[str, int]
"""A kind of event source, and the number of its link, member or client."""


class AdversarialHeap(EventHeap):
    """An event heap that orders events by the priority of their source until `stop_reordering` is called."""

    __slots__ = ("_changes_at", "_hits", "_latest_due_us", "_longest_us", "_over", "_stream", "_waits", "changes")

    def __init__(self, stream: Stream, duration_us: int, hits: Counter[str]) -> None:
        """Randomly choose the run's maximum delay and its priority change points within `duration_us`."""
        super().__init__()
        self._stream = stream
        self._hits = hits
        self._longest_us = stream.below("longest wait", 0, LONGEST_WAIT_US + 1)
        self._changes_at = sorted(
            stream.below("change at", number, duration_us)
            for number in range(MAX_CHANGES)
            if stream.chance("change", number, CHANGE_RATE)
        )
        self._waits: dict[Source, int] = {}
        """The additional delay of each source, which represents its priority."""
        self._latest_due_us = 0
        self._over = False
        self.changes: int = 0
        """Number of times that an event source was demoted to the lowest priority."""

    def due(self, kind: str, where: int, delay_us: int, function: Callable[..., None], *arguments: Any) -> None:
        """Schedule an event after `delay_us` plus the additional delay of its source."""
        if self._over:
            self.after(delay_us, function, *arguments)
            return
        source, due_us = (kind, where), self.now_us + delay_us
        wait_us = self._waits.get(source)
        if wait_us is None:
            wait_us = self._waits[source] = self._draw_wait_us(kind, where)
        self._order += 1
        heappush(
            self._heap,
            (due_us + wait_us, self._order, self._take_turn, (self._order, source, due_us, function, arguments)),
        )

    def _draw_wait_us(self, kind: str, where: int) -> int:
        """Draw the extra delay that represents an event source's priority.

        The random value is cubed so that most delays are short.
        """
        share = self._stream.below(f"wait of {kind}", where, RESOLUTION)
        return self._longest_us * share**3 // RESOLUTION**3

    def _take_turn(
        self, order: int, source: Source, due_us: int, function: Callable[..., None], arguments: tuple[Any, ...]
    ) -> None:
        """Run an event, or postpone it if its source has been demoted since the event was scheduled."""
        if self._changes_at and self.now_us >= self._changes_at[0]:
            del self._changes_at[0]
            self.changes += 1
            self._waits[source] = self._longest_us
        turn_us = due_us + self._waits[source]
        # The source has dropped in priority since, so the event waits again.
        if turn_us > self.now_us:
            heappush(self._heap, (turn_us, order, self._take_turn, (order, source, due_us, function, arguments)))
            return
        # Count only events that really ran after a later one.
        if due_us < self._latest_due_us:
            self._hits["adversarial order"] += 1
        else:
            self._latest_due_us = due_us
        function(*arguments)

    def stop_reordering(self) -> None:
        """Switch to running events in time order, starting with overdue events."""
        self._over = True
        for place, event in enumerate(self._heap):
            if event[2] == self._take_turn:
                order, _, due_us, function, arguments = event[3]
                self._heap[place] = (max(self.now_us + 1, due_us), order, function, arguments)
        heapify(self._heap)
