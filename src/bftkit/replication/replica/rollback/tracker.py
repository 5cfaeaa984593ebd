"""Detect disk rollback with progress marks, which replicas sign and store for each other.

A disk that was restored from a backup looks intact, so a replica cannot detect the rollback alone. Every `PeerStatus`
therefore contains a signed mark of the sender's log length. Members persist each peer's newest mark and echo it when
they connect. If a replica receives one of its own marks that its log does not cover, it has lost votes. It then never
votes again, even after a restart, and must be replaced by a new member.

A mark is signed with the key of the replica that it stops, so a Byzantine member cannot stop others.

After each start, a replica does not vote until a quorum, counting itself, has echoed its mark. This does not reduce
availability, because fewer members could not decide anything anyway.

An empty disk does not reveal whether the replica is new or has lost its log. So each log has a random identity, a
member stores marks of only one log of each peer, and a replica casts its first vote only when more than half of the
other members have durably stored a mark of its log: its *witnesses*. A second log would need one of the same witnesses
(decision 0057).

A replica may leave its group and return with the same key and a new log. Marks from before its return prove nothing,
because its votes were bound to epochs that have ended.
"""

from collections.abc import Container
from itertools import pairwise

import msgspec

from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.records import IncarnationsRecord
from bftkit.replication.replica.rollback.incarnation import NO_MARK, Incarnation, ProgressMark
from bftkit.replication.replica.settings import ReplicaSettings

INCARNATIONS_KEPT = 32
"""Number of past incarnations that a replica stores.

Progress marks from older incarnations are accepted unchecked.
"""


class IncarnationTracker:
    """Tracks a replica's incarnations (process runs) and its peers' newest progress marks."""

    __slots__ = (
        "_confirmed_by",
        "_has_news",
        "_is_recorded",
        "awaits_marks",
        "current",
        "earlier",
        "has_unlogged_marks",
        "index",
        "is_witnessed",
        "last_barrier",
        "log",
        "lost_mark",
        "peer_marks",
    )

    def __init__(self, record: IncarnationsRecord | None = None, index: int | None = None) -> None:
        """Restore the tracker from the log's newest `IncarnationsRecord`, found at `index`."""
        record = record or IncarnationsRecord()
        self.index = index
        """Log index of the newest `IncarnationsRecord`."""
        self.earlier: tuple[Incarnation, ...] = record.incarnations
        """Previous incarnations, oldest first."""
        self.current: Incarnation | None = None
        """The current incarnation, or None if rollback detection is off."""
        self.peer_marks: dict[str, ProgressMark] = dict(record.peer_marks)
        """Each peer's newest progress mark, by peer name."""
        self.has_unlogged_marks: bool = False
        """Whether a peer's progress mark has changed since the newest `IncarnationsRecord`."""
        self.lost_mark: ProgressMark | None = record.lost_mark
        """The progress mark that proves that this replica's disk was rolled back, if any."""
        self.log: bytes = record.log
        """Random identifier for this replica's log, which is empty until the first incarnation begins."""
        self.is_witnessed: bool = record.is_witnessed
        """Whether enough members have stored a progress mark for this log.

        If false, the replica has never voted.
        """
        self.last_barrier: int = 0
        """Log index of the newest barrier record written by this incarnation."""
        self._confirmed_by: dict[str, None] = {}
        """Names of the members that have echoed this replica's progress mark since startup."""
        self.awaits_marks: bool = False
        """Whether voting is blocked because too few members have echoed this replica's progress mark."""
        self._is_recorded = False
        self._has_news = False

    def begin(self, run: bytes, next_index: int, settings: ReplicaSettings) -> None:
        """Begin an incarnation with the random identifier `run`.

        An empty identifier disables rollback detection.
        """
        if run:
            self.current = Incarnation(self.earlier[-1].number + 1 if self.earlier else 1, run, next_index)
            self.log = self.log or run
            # A group of one has no peers that could return a mark.
            self.awaits_marks = self.missing(settings) > 0
            self.is_witnessed = self.is_witnessed or not self.awaits_marks

    @property
    def awaits_witnesses(self) -> bool:
        """Return whether this replica is still waiting for witnesses to its new log before its first vote."""
        return self.awaits_marks and not self.is_witnessed

    def missing(self, settings: ReplicaSettings) -> int:
        """Return how many more members must echo this replica's progress mark before voting can start."""
        quorum = settings.membership.quorum
        # Once the log has its witnesses, this replica counts as one member of a quorum.
        needed = quorum.quorum - 1 if self.is_witnessed else quorum.witnesses(is_member=settings.has_vote)
        return needed - sum(settings.membership.name(peer) in self._confirmed_by for peer in settings.other_members)

    def with_marks(self, status: PeerStatus, epoch: int, peer: str = "") -> PeerStatus:
        """Return a copy of `status` that includes this replica's progress mark.

        If `peer` is given, the copy also echoes the progress mark stored for that peer.
        """
        receiver_mark = self.peer_marks.get(peer, NO_MARK) if peer else None
        return msgspec.structs.replace(status, mark=self.mark(epoch), receiver_mark=receiver_mark)

    def lacks_mark_from(self, name: str) -> bool:
        """Return whether this replica is still waiting for the member `name` to echo the progress mark."""
        return self.awaits_marks and name not in self._confirmed_by

    def mark(self, epoch: int) -> ProgressMark | None:
        """Return this incarnation's unsigned progress mark, or None if the incarnation has signed nothing."""
        run = self.current
        if run is None or not self.last_barrier:
            return None
        return ProgressMark(run.number, run.run, run.since, self.last_barrier, log=self.log, epoch=epoch)

    def covers(self, mark: ProgressMark) -> bool:
        """Return whether the log still contains everything that was durable when this replica signed `mark`."""
        if self.current is None or mark == NO_MARK:
            return True
        if mark.log != self.log:
            return False
        # The numbers rise, so only this run can have signed such a mark. Otherwise it comes from a run that the disk
        # does not contain, or from a second process with the same identity.
        if mark.number >= self.current.number:
            is_current = (mark.number, mark.run) == (self.current.number, self.current.run)
            return is_current and mark.index <= self.last_barrier
        # Each run starts after all durable records of the previous run, so the earlier run's marks must precede that
        # start.
        for run, following in pairwise((*self.earlier, self.current)):
            if run.number == mark.number:
                return run.run == mark.run and mark.index < following.since
        return True  # older than `INCARNATIONS_KEPT` runs

    def store_mark(self, name: str, mark: ProgressMark) -> bool:
        """Store the newest progress mark from the peer `name`.

        Returns:
            False if the mark was rejected because it contradicts the previously stored mark.
        """
        known = self.peer_marks.get(name)
        if known is not None and not known.precedes(mark):
            return False
        self.has_unlogged_marks |= mark != known
        # Only the first mark of each run is logged before the next vote. Later ones follow on a timer (decision 0034).
        self._has_news |= known is None or known.number != mark.number
        self.peer_marks[name] = mark
        return True

    def keep_marks_of(self, kept: Container[str]) -> None:
        """Delete the progress marks of all other replicas, which have left the group or changed their key.

        Such a replica may continue with a new log, which its old mark would contradict.
        """
        self.peer_marks = {name: mark for name, mark in self.peer_marks.items() if name in kept}

    def confirm(self, name: str, mark: ProgressMark) -> None:
        """Record that the member `name` has echoed either `NO_MARK` or a progress mark that the log covers."""
        # A member without a mark is not a witness: it would accept a second log as well.
        if self.is_witnessed or mark != NO_MARK:
            self._confirmed_by[name] = None

    def end_wait(self, settings: ReplicaSettings) -> bool:
        """Unblock voting if enough members have echoed this replica's progress mark.

        Returns:
            Whether this call unblocked voting.
        """
        if not self.awaits_marks or self.missing(settings) > 0:
            return False
        self.awaits_marks, self.is_witnessed = False, True
        return True

    def stop_voting(self, mark: ProgressMark) -> None:
        """Store the progress mark that proves a disk rollback.

        The caller must write the updated state to the log.
        """
        self.lost_mark = mark

    @property
    def has_news(self) -> bool:
        """Return whether this incarnation, or a progress mark from a peer's new incarnation, has yet to be logged."""
        return self.current is not None and (self._has_news or not self._is_recorded)

    def record(self, index: int) -> IncarnationsRecord:
        """Return a record of this replica's incarnations and its peers' progress marks, to be logged at `index`."""
        self._is_recorded, self._has_news, self.index = True, False, index
        self.has_unlogged_marks = False
        runs = self.earlier if self.current is None else (*self.earlier, self.current)
        marks = tuple(self.peer_marks.items())
        return IncarnationsRecord(runs[-INCARNATIONS_KEPT:], marks, self.lost_mark, self.log, self.is_witnessed)

    def note_barrier(self, index: int) -> None:
        """Record that the log record at `index` must be durable before later messages are sent."""
        self.last_barrier = index
