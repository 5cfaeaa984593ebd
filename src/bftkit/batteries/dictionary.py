"""A dictionary of texts, the application of a new cluster without one of its own."""

from bftkit import Replicated, Table, command, query


class Dict(Replicated):
    """Values by key."""

    entries: Table[str, str]

    @command
    def put(self, key: str, value: str) -> None:
        """Set the value of a key."""
        self.entries[key] = value

    @command
    def delete(self, key: str) -> str | None:
        """Remove a key; return its value, or None if there is none."""
        return self.entries.pop(key, None)

    @command
    def swap(self, key: str, expected: str | None, value: str) -> str | None:
        """Set the value of a key if it has the expected one, None for a missing key; return the value from before.

        The key has changed if that equals the expected value.
        """
        present = self.entries.get(key)
        if present == expected:
            self.entries[key] = value
        return present

    @query
    def get(self, key: str) -> str | None:
        """Return the value of a key, or None."""
        return self.entries.get(key)

    @query
    def size(self) -> int:
        """Return the number of keys."""
        return len(self.entries)
