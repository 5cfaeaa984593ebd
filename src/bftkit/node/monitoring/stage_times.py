"""Measure the queueing time and busy time of a stage that processes lists of items.

The clock is read two or three times for each list and never for an item, so the cost is small under load.
"""

from time import perf_counter_ns


class StageTimes:
    """Cumulative statistics for a processing stage.

    Subtract two readings to get the values for an interval.
    """

    __slots__ = ("_at_work", "_oldest", "_taken", "items", "lists", "waited_ns", "worked_ns")

    def __init__(self) -> None:
        self.items: int = 0
        """Number of items dequeued."""
        self.lists: int = 0
        """Number of times that the stage has dequeued a list of items."""
        self.waited_ns: int = 0
        """Total queueing time of the first item in each dequeued list.

        The value is an upper bound if items arrive while the stage is busy.

        The timer restarts for items that did not fit into a list, so this value never grows faster than real time.
        """
        self.worked_ns: int = 0
        """Total time that the stage was busy."""
        self._oldest = self._taken = perf_counter_ns()
        self._at_work = False

    def first(self) -> None:
        """Record that an item arrived at an empty queue."""
        self._oldest = perf_counter_ns()

    def take(self, items: int) -> None:
        """Record that the stage dequeued a list of items and started processing it."""
        now = perf_counter_ns()
        self.items += items
        self.lists += 1
        self.waited_ns += now - self._oldest
        self._oldest = self._taken = now
        self._at_work = True

    def resume(self) -> bool:
        """Record the start of work that bypassed the queue.

        Returns:
            False if the stage was already busy, and True otherwise.
        """
        if self._at_work:
            return False
        self._taken = perf_counter_ns()
        self._at_work = True
        return True

    def done(self) -> None:
        """Record that the stage finished its work."""
        if self._at_work:
            self._at_work = False
            self.worked_ns += perf_counter_ns() - self._taken
