"""Waiting and working time of a stage, which takes waiting items in lists.

The clock is read two or three times for each list and never for an item, so the cost is small under load.
"""

from time import perf_counter_ns


class StageTimes:
    """Sums since the node started; the difference of two readings covers the time between them."""

    __slots__ = ("_at_work", "_oldest", "_taken", "items", "lists", "waited_ns", "worked_ns")

    def __init__(self) -> None:
        self.items: int = 0
        """Items taken."""
        self.lists: int = 0
        """Lists taken."""
        self.waited_ns: int = 0
        """Time for which the first item of each list has waited; an upper bound if it came while the stage worked.

        Items that a full list leaves behind count from then on, so this never grows faster than the clock.
        """
        self.worked_ns: int = 0
        """Time for which the stage was at work and could take nothing else."""
        self._oldest = self._taken = perf_counter_ns()
        self._at_work = False

    def first(self) -> None:
        """Call it when an item arrives at an empty queue."""
        self._oldest = perf_counter_ns()

    def take(self, items: int) -> None:
        """Call it when the stage takes a list of items and begins to work."""
        now = perf_counter_ns()
        self.items += items
        self.lists += 1
        self.waited_ns += now - self._oldest
        self._oldest = self._taken = now
        self._at_work = True

    def resume(self) -> bool:
        """Call it when the stage begins work that came through no queue; returns False if it is at work already."""
        if self._at_work:
            return False
        self._taken = perf_counter_ns()
        self._at_work = True
        return True

    def done(self) -> None:
        """Call it when the stage has finished its work."""
        if self._at_work:
            self._at_work = False
            self.worked_ns += perf_counter_ns() - self._taken
