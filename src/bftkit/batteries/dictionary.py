"""A dictionary of texts, with prefix reads, compare-and-set and a time to live."""

from datetime import datetime
from itertools import islice

import msgspec

from bftkit import Rejected, Replicated, Table, TypedCalls, command, now, query, schedule, unschedule
from bftkit.batteries.ttl import end_of

LONGEST_SCAN = 10_000
"""Most keys in one answer."""


class Expiring(msgspec.Struct, frozen=True):
    """The row of a key that has a time to live."""

    value: str
    until: datetime
    timer: int
    """The scheduled command that removes it."""


class Dict(Replicated):
    """Values by key. A key whose time to live has ended is missing."""

    entries: Table[str, str | Expiring]

    @command(shard_by="key")
    def put(self, key: str, value: str) -> None:
        """Set the value of a key, without a time to live."""
        self.entries[key] = value

    @command(shard_by="key")
    def put_for(self, key: str, value: str, ttl: float) -> datetime:
        """Set the value of a key for `ttl` seconds; return when it ends."""
        until = end_of(ttl)
        self.delete(key)
        self.entries[key] = Expiring(value, until, schedule(until, Dict.expire_key, key))
        return until

    @command(shard_by="key")
    def delete(self, key: str) -> str | None:
        """Remove a key; return its value, or None if there is none."""
        row = self.entries.pop(key, None)
        if isinstance(row, Expiring):
            unschedule(row.timer)
        return _value_in(row)

    @command(shard_by="key")
    def swap(self, key: str, expected: str | None, value: str) -> str | None:
        """Compare and set: `put` a value if the key has the expected one, None for a missing key.

        Return the value from before. The key has changed if that equals the expected value.
        """
        present = _value_in(self.entries.get(key))
        if present == expected:
            self.entries[key] = value
        return present

    @command(internal=True, shard_by="key")
    def expire_key(self, key: str) -> None:
        """Remove a key whose time has ended. It may have got another value since this was scheduled."""
        if _value_in(self.entries.get(key)) is None:
            self.entries.pop(key, None)

    @query(shard_by="key")
    def get(self, key: str) -> str | None:
        """Return the value of a key, or None."""
        return _value_in(self.entries.get(key))

    @query
    def scan(self, prefix: str = "", limit: int = 100, after: str | None = None) -> dict[str, str]:
        """Return up to `limit` keys with a prefix, in order, and their values. For more, pass the last as `after`."""
        if not 0 <= limit <= LONGEST_SCAN:
            raise Rejected(f"the limit of a scan is 0 to {LONGEST_SCAN}")
        rows = self.entries.items(prefix=prefix, start=None if after is None else after + "\0")
        return dict(islice(((key, value) for key, row in rows if (value := _value_in(row)) is not None), limit))

    @query
    def size(self) -> int:
        """Return the number of keys. If many expire at once, it counts some of them for a few more blocks."""
        return len(self.entries)


async def scan(client: TypedCalls, prefix: str = "", limit: int = 100, after: str | None = None) -> dict[str, str]:
    """Return what `Dict.scan` does, from all groups of a cluster; raises as `query_all`."""
    parts = await client.query_all(Dict.scan, prefix, limit, after)
    return dict(sorted(item for part in parts for item in part.items())[:limit])


def _value_in(row: str | Expiring | None) -> str | None:
    if isinstance(row, Expiring):
        # A block runs a bounded number of scheduled commands, so a row may outlast its time.
        return row.value if now() < row.until else None
    return row
