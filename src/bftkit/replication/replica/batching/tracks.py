"""The rules by which members share the group's work. A *track* is the batches of one origin in one epoch.

No batch costs more than a full one (`bftkit.core.batch.FULL_US`), each number takes effect once (`UsedNumbers`), and
every track has the same few places, W = `Limits.open_batches`. A batch takes a place when it opens, and frees it when
it is executed. So under load all busy tracks advance at the same rate, and a track that is alone gets everything. A
Byzantine origin can do no more than a member with busy clients, and no member has to be caught or punished.

* **Take.** The first version of a number that arrives is stored, from any sender, up to `STORED_WINDOWS` × W ahead.
* **Open.** The engine gets a batch, to propose it or to vote for it, only while its track has a place for it.
* **Name.** Each proposer may have one further version of an open number fetched. It is for votes alone. So a
  proposer has a budget of W × `max_batch_bytes` for each origin. Its use is logged, and survives a restart.
* **Make.** An origin gives its next batch the lowest free number, if that has a place.

Where members trust each other, every batch is open. Decision 0068 has the reasons.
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
"""Windows of W numbers that are stored: this replica may learn of decisions later than the origin."""

HOLD_MS = 400
"""Time after its decision at which a batch frees its place here even if it is not executed. Without it, a slow
application would keep this replica from voting until it suspects the leader."""

_Slot = tuple[ReplicaIndex, int]
"""An origin and a number."""


class Tracks:
    """The undecided batches that are here, and the places that decided ones still take."""

    def __init__(self, context: ReplicaContext, commits: CommitLog) -> None:
        self._context = context
        self._commits = commits
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Forget all batches: they end with their epoch."""
        self._window = self._context.settings.limits.open_batches
        self._versions: dict[_Slot, list[BatchRef]] = {}
        """The batches here for each unused number. Only the first one is proposed and watched."""
        self.closed: dict[_Slot, BatchRef] = {}
        """First versions that the engine has not got."""
        self._named: dict[_Slot, dict[ReplicaIndex, BatchRef]] = {}
        """The missing version that each proposer has named."""
        self._places: deque[tuple[int, ReplicaIndex, int]] = deque()
        """Position, origin and time of the decision for each batch that is not executed."""
        self._unexecuted = defaultdict[ReplicaIndex, int](int)

    # -- take -----------------------------------------------------------------------------------------------------

    def is_in_range(self, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a number is not too far ahead to be stored."""
        return number <= self._commits.used.low[origin] + STORED_WINDOWS * self._window

    def takes(self, epoch: int, origin: ReplicaIndex, number: int) -> bool:
        """Return whether a batch would be the first version of its number here."""
        is_new = epoch == self._context.settings.epoch and (origin, number) not in self._versions
        return is_new and not self._commits.used.is_used(origin, number) and self.is_in_range(origin, number)

    def add(self, ref: BatchRef) -> None:
        """Add a batch with an unused number, whose body is here."""
        versions = self._versions.setdefault((ref.origin, ref.number), [])
        if not versions:
            self.closed[ref.origin, ref.number] = ref
        versions.append(ref)

    # -- open -----------------------------------------------------------------------------------------------------

    def has_place(self, ref: BatchRef) -> bool:
        """Return whether the track of a batch has a place for it."""
        if not self._context.settings.distrusts:
            return True
        free = self._commits.used.low[ref.origin] + self._window - ref.number
        if free < 0 or free >= self._unexecuted[ref.origin]:
            return free >= 0
        since = self._context.now - HOLD_MS
        recent = takewhile(lambda place: place[2] > since, reversed(self._places))
        return free >= sum(origin == ref.origin for _, origin, _ in recent)

    def open(self) -> list[BatchRef]:
        """Return the closed batches that have a place now, in the order of their numbers; they stay open."""
        opened = sorted(filter(self.has_place, self.closed.values()), key=attrgetter("number"))
        for ref in opened:
            del self.closed[ref.origin, ref.number]
        return opened

    def is_pending(self, ref: BatchRef) -> bool:
        """Return whether a batch is the open first version of its number: the one that must be ordered."""
        slot = ref.origin, ref.number
        return slot in self._versions and self._versions[slot][0] == ref and slot not in self.closed

    # -- name -----------------------------------------------------------------------------------------------------

    def may_name(self, proposer: ReplicaIndex, ref: BatchRef) -> bool:
        """Return whether a missing batch is the first one that a proposer names for its number."""
        return self._named.setdefault((ref.origin, ref.number), {}).setdefault(proposer, ref) == ref

    @property
    def further_versions(self) -> list[tuple[ReplicaIndex, BatchRef]]:
        """Return the stored batches that use the budget of a proposer, each with that proposer."""
        named = (
            each for slot, refs in self._versions.items() if refs[1:] for each in self._named.get(slot, {}).items()
        )
        return [(proposer, ref) for proposer, ref in named if ref in self._versions[ref.origin, ref.number]]

    # -- make -----------------------------------------------------------------------------------------------------

    def free_number(self, *, is_control: bool = False) -> int:
        """Return the number for this member's next batch; 0 if it has no place. Operators' commands have a reserve."""
        own, used = self._context.settings.own, self._commits.used
        last = used.low[own] + self._window + (self._window if is_control else -self._unexecuted[own])
        for number in range(used.low[own] + 1, last + 1):
            if (own, number) not in self._versions and not used.is_used(own, number):
                return number
        return 0

    # -- follow the log -------------------------------------------------------------------------------------------

    def on_decided(self, position: int, refs: Iterable[BatchRef]) -> list[BatchRef]:
        """Let decided batches keep their places; return the other versions of their numbers, which are void now."""
        void: list[BatchRef] = []
        for ref in refs:
            self._places.append((position, ref.origin, self._context.now))
            self._unexecuted[ref.origin] += 1
            versions = self._forget((ref.origin, ref.number))
            if versions != [ref]:
                void += (version for version in versions if version != ref)
        return void

    def on_executed(self) -> None:
        """Free the places of executed batches."""
        while self._places and self._places[0][0] <= self._commits.executed:
            self._unexecuted[self._places.popleft()[1]] -= 1

    def on_snapshot_installed(self) -> list[BatchRef]:
        """Remove and return the batches whose numbers were used below a snapshot."""
        self.on_executed()
        used = [slot for slot in (*self._versions, *self._named) if self._commits.used.is_used(*slot)]
        return [ref for slot in used for ref in self._forget(slot)]

    def _forget(self, slot: _Slot) -> list[BatchRef]:
        self.closed.pop(slot, None)
        self._named.pop(slot, None)
        return self._versions.pop(slot, [])

    @property
    def pending(self) -> int:
        """Return the number of open batches that wait for a decision."""
        return len(self._versions) - len(self.closed)

    @property
    def undecided(self) -> tuple[BatchRef, ...]:
        """Return all undecided batches that are here."""
        return tuple(ref for versions in self._versions.values() for ref in versions)
