"""Flow control that shares capacity fairly between members.

A *track* is one origin's batches in one epoch.

No batch costs more than a full one (`bftkit.core.batch.FULL_US`), each number takes effect once (`UsedNumbers`), and
every track has a window of W = `Limits.open_batches` slots. A batch occupies a slot when it opens, and frees it when it
is executed. So under load all busy tracks advance at the same rate, and a single busy track gets the full capacity. A
Byzantine origin can do no more than a member with busy clients, and no member has to be caught or punished.

* **Take.** The first version of each batch number is stored, from any sender, up to `STORED_WINDOWS` × W ahead.
* **Open.** The engine may propose or vote for a batch only when its track has a free slot.
* **Name.** Each proposer may trigger the fetch of one alternative version of an open number, for voting only. A
  proposer thus has a budget of W × `max_batch_bytes` per origin. Its use is logged and survives a restart.
* **Make.** An origin gives its next batch the lowest unused number, if that number is within the window.

If members trust each other, every batch is open. See decision 0068 for the rationale.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from itertools import takewhile
from operator import attrgetter

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.sync.commit_log import CommitLog

STORED_WINDOWS = 4
"""Number of batch windows for which each origin's batches are stored in advance.

The extra room is needed because this replica may learn of a decision later than the origin does.
"""

HOLD_MS = 400
"""Milliseconds after which a decided batch releases its window slot even if it has not been executed.

Without this limit, a slow application would block this replica's votes until it suspected the leader.
"""

_Slot = tuple[ReplicaIndex, int]
"""A batch's origin and sequence number."""


class Tracks:
    """The stored undecided batches, and the window slots that decided batches still occupy."""

    def __init__(self, context: ReplicaContext, commits: CommitLog) -> None:
        self._context = context
        self._commits = commits
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Discard all batches, which are valid only within their epoch."""
        self._window = self._context.settings.limits.open_batches
        self._versions: dict[_Slot, list[BatchRef]] = {}
        """The stored versions of each unused batch number.

        Only the first version is proposed and timed.
        """
        self.closed: dict[_Slot, BatchRef] = {}
        """Stored batches that are waiting for a window slot before they are offered to the engine."""
        self._named: dict[_Slot, dict[ReplicaIndex, BatchRef]] = {}
        """For each batch number, the missing version that each proposer has referenced."""
        self._places: deque[tuple[int, ReplicaIndex, int]] = deque()
        """The position, origin and decision time of each decided batch that is awaiting execution."""
        self._unexecuted = defaultdict[ReplicaIndex, int](int)

    # -- take -----------------------------------------------------------------------------------------------------

    def is_in_range(self, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a batch number is close enough to the origin's window for the batch to be stored."""
        return number <= self._commits.used.low[origin] + STORED_WINDOWS * self._window

    def takes(self, epoch: int, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a batch should be stored because it is in range and is the first with its sequence number."""
        is_new = epoch == self._context.settings.epoch and (origin, number) not in self._versions
        return is_new and not self._commits.used.is_used(origin, number) and self.is_in_range(origin, number)

    def add(self, ref: BatchRef) -> None:
        """Track a locally stored batch whose sequence number has not been decided yet."""
        versions = self._versions.setdefault((ref.origin, ref.number), [])
        if not versions:
            self.closed[ref.origin, ref.number] = ref
        versions.append(ref)

    # -- open -----------------------------------------------------------------------------------------------------

    def has_slot(self, ref: BatchRef) -> bool:
        """Return whether the origin's batch window has a free slot for `ref`."""
        if not self._context.settings.distrusts:
            return True
        free = self._commits.used.low[ref.origin] + self._window - ref.number
        if free < 0 or free >= self._unexecuted[ref.origin]:
            return free >= 0
        since = self._context.now - HOLD_MS
        recent = takewhile(lambda place: place[2] > since, reversed(self._places))
        return free >= sum(origin == ref.origin for _, origin, _ in recent)

    def open(self) -> list[BatchRef]:
        """Open and return the batches that now fit in their origin's window, sorted by batch number."""
        opened = sorted(filter(self.has_slot, self.closed.values()), key=attrgetter("number"))
        for ref in opened:
            del self.closed[ref.origin, ref.number]
        return opened

    def is_pending(self, ref: BatchRef) -> bool:
        """Return whether the engine is expected to order a batch.

        This is the case if the batch is open and is the first stored version of its batch number.
        """
        slot = ref.origin, ref.number
        return slot in self._versions and self._versions[slot][0] == ref and slot not in self.closed

    # -- name -----------------------------------------------------------------------------------------------------

    def may_name(self, proposer: ReplicaIndex, ref: BatchRef) -> bool:
        """Record a proposer's reference to a missing batch.

        Returns:
            False if the proposer has already referenced another version of the same batch number.
        """
        return self._named.setdefault((ref.origin, ref.number), {}).setdefault(proposer, ref) == ref

    @property
    def alternative_versions(self) -> list[tuple[ReplicaIndex, BatchRef]]:
        """Return the stored batches that count against a proposer's fetch budget, each with its proposer."""
        named = (
            each for slot, refs in self._versions.items() if refs[1:] for each in self._named.get(slot, {}).items()
        )
        return [(proposer, ref) for proposer, ref in named if ref in self._versions[ref.origin, ref.number]]

    # -- make -----------------------------------------------------------------------------------------------------

    def free_number(self, *, is_control: bool = False) -> int:
        """Return this member's next batch number, or 0 if its window is full.

        Control commands have reserved slots.
        """
        own, used = self._context.settings.own, self._commits.used
        last = used.low[own] + self._window + (self._window if is_control else -self._unexecuted[own])
        for number in range(used.low[own] + 1, last + 1):
            if (own, number) not in self._versions and not used.is_used(own, number):
                return number
        return 0

    # -- follow the log -------------------------------------------------------------------------------------------

    def on_decided(self, position: int, refs: Iterable[BatchRef]) -> list[BatchRef]:
        """Record decided batches, which keep their window slots until they are executed.

        Returns:
            The other stored versions of the same batch numbers, which are now void.
        """
        void: list[BatchRef] = []
        for ref in refs:
            self._places.append((position, ref.origin, self._context.now))
            self._unexecuted[ref.origin] += 1
            versions = self._forget((ref.origin, ref.number))
            if versions != [ref]:
                void += (version for version in versions if version != ref)
        return void

    def on_executed(self) -> None:
        """Release the window slots of executed batches."""
        while self._places and self._places[0][0] <= self._commits.executed:
            self._unexecuted[self._places.popleft()[1]] -= 1

    def on_snapshot_installed(self) -> list[BatchRef]:
        """Remove and return the batches whose sequence numbers are already used in an installed snapshot."""
        self.on_executed()
        used = [slot for slot in (*self._versions, *self._named) if self._commits.used.is_used(*slot)]
        return [ref for slot in used for ref in self._forget(slot)]

    def _forget(self, slot: _Slot) -> list[BatchRef]:
        self.closed.pop(slot, None)
        self._named.pop(slot, None)
        return self._versions.pop(slot, [])

    @property
    def pending(self) -> int:
        """Return the number of batches that are eligible for ordering but still undecided."""
        return len(self._versions) - len(self.closed)

    @property
    def undecided(self) -> tuple[BatchRef, ...]:
        """Return all locally stored undecided batches."""
        return tuple(ref for versions in self._versions.values() for ref in versions)
