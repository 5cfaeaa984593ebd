"""An application that emits events; till.mjs calls it from Node.js, and says how to run both."""

import msgspec

from bftkit import Rejected, Replicated, Table, command, emit, query


class Sold(msgspec.Struct):
    item: str
    count: int


class Till(Replicated, events=[Sold]):
    sold: Table[str, int]

    @command
    def sell(self, item: str, count: int = 1) -> int:
        """Record a sale, and return how many of the item were sold."""
        if count < 1:
            raise Rejected("count must be at least 1")
        self.sold[item] = self.sold.get(item, 0) + count
        emit(Sold(item, count))
        return self.sold[item]

    @query
    def total(self, item: str) -> int:
        """Return how many of an item were sold."""
        return self.sold.get(item, 0)
