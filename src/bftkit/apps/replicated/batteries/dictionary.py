"""A replicated string dictionary with prefix scans, compare-and-set and expiring keys."""

from datetime import datetime
from itertools import islice

import msgspec

from bftkit import Replicated, Table, command, query
from bftkit.apps.replicated.batteries._expiry import Expiry
from bftkit.apps.replicated.execution.blocks import active_limits
from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection

MAX_SCAN = 10_000
"""Maximum number of keys returned by one scan."""

MAX_EXPIRED = 50_000
"""Maximum number of expired keys that one scan skips while they await their deletion."""


class Expiring(msgspec.Struct, frozen=True):
    """The row of a key that has a time to live."""

    value: str
    expiry: Expiry


class Dict(Replicated):
    """A replicated mapping from strings to strings.

    Expired keys are treated as absent.

    Attributes:
        entries: The value of each key, with its expiry if it has one. An expired row remains until it is deleted.
    """

    entries: Table[str, str | Expiring]

    @command
    def put(self, key: str, value: str) -> None:
        """Set the value of a key, without a time to live.

        Args:
            key: The key to set.
            value: The new value.
        """
        self._overwrite(key, value)

    @command
    def put_for(self, key: str, value: str, ttl: float, grace: float = 0.0) -> datetime:
        """Set the value of a key, with a time to live.

        Args:
            key: The key to set.
            value: The new value.
            ttl: The time to live, in seconds.
            grace: Extra seconds to renew the key if the chain has an outage before it expires.

        Returns:
            The expiry time.

        Raises:
            Rejected: `ttl` or `grace` is out of range.
        """
        expiry = Expiry.after(ttl, grace)
        self.delete(key)
        self.entries[key] = Expiring(value, expiry.start(Dict.expire_key, key))
        return expiry.until

    @command
    def delete(self, key: str) -> str | None:
        """Remove a key.

        Args:
            key: The key to remove.

        Returns:
            The previous value, or None if the key was absent.
        """
        row = self.entries.pop(key, None)
        if isinstance(row, Expiring):
            row.expiry.cancel()
        return _value_in(row)

    @command
    def swap(self, key: str, expected: str | None, value: str) -> str | None:
        """Set a key only if it has the expected value (compare-and-set).

        Args:
            key: The key to set.
            expected: The required current value, or None to require that the key is absent.
            value: The new value, which has no time to live.

        Returns:
            The previous value. The swap succeeded if this equals `expected`.
        """
        present = _value_in(self.entries.get(key))
        if present == expected:
            self._overwrite(key, value)
        return present

    @command(internal=True)
    def expire_key(self, key: str) -> None:
        """Remove an expired key or start its grace, unless it was overwritten after this command was scheduled.

        Args:
            key: The key whose timer fired.
        """
        row = self.entries.get(key)
        if not isinstance(row, Expiring):
            return
        if expiry := row.expiry.advance(Dict.expire_key, key):
            self.entries[key] = Expiring(row.value, expiry)
        else:
            del self.entries[key]

    @query
    def get(self, key: str) -> str | None:
        """Read the value of a key.

        Args:
            key: The key to look up.

        Returns:
            The value, or None if the key is absent.
        """
        return _value_in(self.entries.get(key))

    @query
    def scan(self, prefix: str = "", limit: int = 100, after: str | None = None) -> dict[str, str]:
        """List entries in key order.

        Args:
            prefix: The prefix that keys must have.
            limit: The maximum number of entries, up to 10,000.
            after: The last key of the previous page, if any.

        Returns:
            The matching keys and their values.

        Raises:
            Rejected: `limit` is out of range, the entries exceed `max_answer_bytes`, or the scan met over 50,000
                expired keys that are not deleted yet.
        """
        if not 0 <= limit <= MAX_SCAN:
            raise rejection(ErrorCode.INVALID_SCAN_LIMIT, MAX_SCAN, limit)
        rows = self.entries.items(prefix=prefix, start=None if after is None else after + "\0")
        examined = islice(rows, limit + MAX_EXPIRED)
        found, room = dict[str, str](), active_limits().max_answer_bytes
        for key, value in islice(((key, live) for key, row in examined if (live := _value_in(row)) is not None), limit):
            # The node would refuse the answer too, but only after building all of it in memory.
            room -= len(key.encode()) + len(value.encode())
            if room < 0:
                raise rejection(ErrorCode.SCAN_TOO_LARGE, len(found))
            found[key] = value
        if len(found) < limit and next(rows, None) is not None:
            raise rejection(ErrorCode.TOO_MANY_EXPIRED)
        return found

    @query
    def size(self) -> int:
        """Count the keys.

        Returns:
            The number of keys. If many keys expire together, some are still counted for a few blocks.
        """
        return len(self.entries)

    def _overwrite(self, key: str, value: str) -> None:
        """Set a key's value, and cancel the timer of its previous value."""
        if isinstance(row := self.entries.get(key), Expiring):
            row.expiry.cancel()
        self.entries[key] = value


def _value_in(row: str | Expiring | None) -> str | None:
    if isinstance(row, Expiring):
        return None if row.expiry.has_passed() else row.value
    return row
