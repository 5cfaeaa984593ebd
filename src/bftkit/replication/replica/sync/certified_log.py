"""Fetch the end of an epoch's log backwards from the commit hash in its handoff (decision 0099).

Each page of positions must hash to a value that is already certified, and in turn certifies the hash before it. So a
page from any source is verified on arrival, and nothing unverified is stored.
"""

from collections.abc import Iterable
from itertools import accumulate
from typing import NamedTuple

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.log import CommitEntry, extend_commit_hash
from bftkit.replication.replica.sync.commit_log import CommitLog

MAX_ENTRIES = 4_096
"""Maximum number of verified commits kept in memory.

Later commits are reduced to a hash and fetched again.
"""


class _Position(NamedTuple):
    number: int
    commit_hash: bytes
    entry: CommitEntry | None = None


class CertifiedLog:
    """The verified commits between the end of the local log and the certified `end` of its epoch."""

    def __init__(self, commits: CommitLog, end: Checkpoint) -> None:
        self._commits = commits
        self.end = end
        self._certified = [_Position(end.position, end.commit_hash)]
        """Positions with a certified hash, in descending order."""

    def _lowest(self) -> _Position | None:
        while self._certified and self._certified[-1].number <= self._commits.position:
            self._certified.pop()
        return self._certified[-1] if self._certified else None

    @property
    def missing(self) -> int:
        """Return the position at which the next page of commits must end, or 0 if no page is needed now."""
        lowest = self._lowest()
        return lowest.number if lowest is not None and lowest.entry is None else 0

    def add(self, parent: bytes, entries: Iterable[CommitEntry]) -> bool:
        """Store a page of commits if its hash chain leads from `parent` to the next certified hash.

        Returns:
            Whether the page was stored.
        """
        missing = self.missing
        page = [entry for entry in entries if entry.position <= missing]
        if not page or page[-1].position != missing:
            return False
        _, *hashes = accumulate(page, extend_commit_hash, initial=parent)
        if hashes[-1] != self._certified[-1].commit_hash:
            return False
        self._certified.pop()
        stored = [each for each in self._certified if each.entry is not None]
        if len(stored) >= MAX_ENTRIES:
            self._certified[-len(stored) :] = [stored[0]._replace(entry=None)]
        self._certified += reversed([_Position(each.position, at, each) for each, at in zip(page, hashes, strict=True)])
        self._certified.append(_Position(page[0].position - 1, parent))
        return True

    def next_entry(self) -> CommitEntry | None:
        """Return the next verified commit to append to the log, or None."""
        lowest = self._lowest()
        return None if lowest is None or self.is_contradicted else lowest.entry

    @property
    def is_contradicted(self) -> bool:
        """Return whether the log is known to contain a position that the handoff does not certify."""
        commits, lowest = self._commits, self._lowest()
        if lowest is None:
            return commits.hashes.get(self.end.position) != self.end.commit_hash
        own = commits.hashes[commits.position]
        return lowest.entry is not None and extend_commit_hash(own, lowest.entry) != lowest.commit_hash
