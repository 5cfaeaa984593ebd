"""A replicated counter, which is the smallest example of a replicated class."""

from bftkit import Replicated, command, query


class Counter(Replicated):
    """A replicated counter that starts at 0.

    Attributes:
        total: The current value.
    """

    total: int = 0

    @command
    def add(self, number: int) -> int:
        """Add a number to the counter.

        Args:
            number: The amount to add, which may be negative.

        Returns:
            The new total.
        """
        self.total += number
        return self.total

    @query
    def value(self) -> int:
        """Read the counter.

        Returns:
            The current total.
        """
        return self.total
