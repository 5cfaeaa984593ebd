"""The in-memory Raft log, which holds the entries after the compacted prefix."""

from bisect import bisect_left, bisect_right

from bftkit_raft.messages import LogEntry


def _term(entry: LogEntry) -> int:
    return entry.term


class RaftLog:
    """The entries from `base + 1` to `last`, in non-decreasing order of term.

    After a state transfer, the term at `base` is unknown (0): the transfer proves what was committed, not in which
    term. If the log is empty then, `last_term` is `highest_term`, the highest term of any entry that the log ever held.
    This is safe for the election restriction (Raft §3.6.1) with any true term:

    * As a voter: this member helped to commit entries of terms T <= highest_term, up to `base`. A candidate with a
      higher last term has them all by Leader Completeness. So does a candidate with last term highest_term and a log of
      at least this length: by Log Matching for entries of that term, and by Leader Completeness for earlier ones.
    * As a candidate: it beats a voter that holds a committed entry of term T above `base` only if T < highest_term. But
      then the entry of highest_term came after that one in this log, which would still hold it, since committed entries
      are never deleted.

    With term 0 instead, candidates could win that lack entries which this member has acknowledged.
    """

    __slots__ = ("base", "base_term", "entries", "highest_term")

    def __init__(self, base: int) -> None:
        self.base: int = base
        """Last compacted position.

        All entries up to this position are committed.
        """
        self.base_term: int = 0
        """Term of the entry at `base`, or 0 if the term is unknown or no such entry exists."""
        self.entries: list[LogEntry] = []
        self.highest_term: int = 0

    @property
    def last(self) -> int:
        """Return the position of the last entry."""
        return self.base + len(self.entries)

    @property
    def last_term(self) -> int:
        """Return the last log term to use when comparing logs in an election (Raft §3.6.1)."""
        if self.entries:
            return self.entries[-1].term
        return self.base_term or self.highest_term

    def term_at(self, position: int) -> int:
        """Return the term of the entry at `position`, or 0 if the term is unknown or no such entry exists."""
        place = position - self.base - 1
        if 0 <= place < len(self.entries):
            return self.entries[place].term
        return self.base_term if place == -1 else 0

    def entry(self, position: int) -> LogEntry:
        """Return the entry at `position`, which must be greater than `base`."""
        return self.entries[position - self.base - 1]

    def entries_after(self, position: int, count: int) -> tuple[LogEntry, ...]:
        """Return up to `count` entries after a position, which must not be below the base."""
        start = position - self.base
        return tuple(self.entries[start : start + count])

    def append(self, entry: LogEntry) -> None:
        """Append an entry."""
        self.entries.append(entry)
        self.highest_term = max(self.highest_term, entry.term)

    def cut(self, position: int) -> None:
        """Delete the entries at and after `position`."""
        del self.entries[position - self.base - 1 :]

    def compact_through(self, position: int, term: int) -> None:
        """Delete the entries up to and including `position`, whose term is `term`."""
        del self.entries[: position - self.base]
        self.base, self.base_term = position, term

    def first_of_term(self, term: int) -> int:
        """Return the position of the first uncompacted entry from `term`, assuming that such an entry exists."""
        return self.base + 1 + bisect_left(self.entries, term, key=_term)

    def last_up_to_term(self, term: int) -> int:
        """Return the position of the last entry whose term is at most `term`, or `base` if there is no such entry."""
        return self.base + bisect_right(self.entries, term, key=_term)
