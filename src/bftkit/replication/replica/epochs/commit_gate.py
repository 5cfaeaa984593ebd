"""The one place at which a replica decides whether it still trusts its epoch (decision 0099).

Every commit, from the engine or from a peer, and every read index of the engine passes this gate:

* A commit with the proof of a quorum passes.
* The word of one member, which suffices in a crash-tolerant epoch, passes under a lease. Without a lease it waits.
* Once the handoff is known and `needs_certified_log`, only the positions that lead to its commit hash pass.

So a false commit is neither logged nor executed. The engine votes and appends as always, up to a limit.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from bftkit.core.epoch import EpochConfig
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import CaughtUp
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Commit, ReadIndexReady
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.protocol.reconfig.trust import needs_certified_log
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.decisions import Decisions
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.confirmations import Confirmations
from bftkit.replication.replica.epochs.epoch_end import EpochEnd
from bftkit.replication.replica.messages import Commits
from bftkit.replication.replica.sync.certified_log import CertifiedLog
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.timers import arm_progress

MAX_UNEXECUTED = 256
"""Commits that may wait for execution before the replica neither requests nor accepts more from peers."""

UNCONFIRMED_RECORDS = 1_024
"""Log records after which the engine gets no message of a peer without a lease. A crash-tolerant engine trusts its
leader, so a Byzantine member could otherwise fill the memory and the disk of a member that has missed the handoff."""

NO_LEASE = "it waits for a quorum of the members to confirm its epoch"


@dataclass(eq=False)
class CommitGate:
    """Passes commits to `Decisions`, or holds them."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _confirmations: Confirmations
    _epoch_end: EpochEnd
    _decisions: Decisions

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Drop all that was held in the last epoch."""
        self._held: deque[CommitEntry] = deque()
        """Commits of the engine. `record_limit` bounds them."""
        self._fetched: tuple[CommitEntry, ...] = ()
        """The last commits from a peer."""
        self._read_index: ReadIndexReady | None = None
        self.certified: CertifiedLog | None = None
        """The rest of the epoch, if only the handoff proves it."""
        self.newest: EpochConfig = self._context.settings.genesis.config
        """The newest known epoch."""
        self.record_limit: int = self._context.next_index + UNCONFIRMED_RECORDS
        """Log index from which on a message for the engine needs `extend_record_limit`."""
        self.is_holding: bool = False
        """Whether each step must call `release`."""

    @property
    def problem(self) -> str:
        """Return why commits or reads are held; an empty string if none are."""
        if self.certified is not None:
            return "it fetches the certified end of its epoch"
        return NO_LEASE if self.is_holding else ""

    def on_transitions(self, later: Sequence[EpochTransition]) -> None:
        """Take the verified transitions after this epoch; there is at least one."""
        self.newest = later[-1].config
        if self.certified is None and needs_certified_log(self._context.settings.genesis.config, later):
            self.certified, self.is_holding = CertifiedLog(self._commits, later[0].start), True

    def extend_record_limit(self, sender: ReplicaIndex) -> bool:
        """Allow further records if the epoch is still trusted; return whether the engine may get a message."""
        is_trusted = self.certified is None and self._confirmations.has_lease()
        if is_trusted:
            self.record_limit = self._context.next_index + UNCONFIRMED_RECORDS
        return is_trusted or sender == self._context.settings.own

    def on_commit(self, output: Commit) -> None:
        """Handle a decision of the engine. Decisions after the end of the epoch have no effect."""
        if output.position > self._commits.position and self._epoch_end.position is None:
            entry = CommitEntry(output.position, output.refs, output.proof)
            if self.is_holding or not self._confirmations.has_lease():
                self._held.append(entry)
                self.is_holding = True
            else:
                self._decisions.decide(entry)
                arm_progress(self._context)

    def on_read_index(self, output: ReadIndexReady) -> None:
        """Handle a read index of the engine. Only the newest is held, because readers repeat their request."""
        if self.is_holding or not self._confirmations.has_lease():
            self._read_index, self.is_holding = output, True
        else:
            self._context.emit(output)

    def on_fetched(self, message: Commits) -> bool:
        """Handle commits from a peer, whose proofs are verified; return whether they were of use."""
        before = self._commits.position
        is_page = self.certified is not None and self.certified.add(message.parent, message.entries)
        if any(entry.position == before + 1 for entry in message.entries):
            self._fetched, self.is_holding = message.entries, True
        if self.is_holding:
            self.release()
        return is_page or self._commits.position > before

    def release(self) -> None:
        """Pass on what the lease or the handoff allows now."""
        commits, certified = self._commits, self.certified
        if certified is not None:
            for entries in (self._held, self._fetched):
                next_ones = (entry for entry in entries if entry.position > commits.position)
                certified.add(commits.hashes[commits.position], next_ones)
            self._fetched = ()
            self._decide_fetched(iter(certified.next_entry, None))
        elif self._confirmations.has_lease():
            while self._held:
                entry = self._held.popleft()
                if entry.position > commits.position and self._epoch_end.takes_commits:
                    self._decisions.decide(entry)
                    arm_progress(self._context)
            self._decide_fetched(entry for entry in self._fetched if entry.position == commits.position + 1)
            if self._read_index is not None:
                self._context.emit(self._read_index)
            self._fetched, self._read_index, self.is_holding = (), None, False

    def _decide_fetched(self, entries: Iterable[CommitEntry]) -> None:
        """Decide the next positions, and inform the engine so that it does not propose their batches again."""
        commits, decided = self._commits, list[CommitEntry]()
        for entry in entries:
            is_full = commits.position - max(commits.executed, commits.base) >= MAX_UNEXECUTED
            if is_full or not self._epoch_end.takes_commits:
                break
            self._decisions.decide(entry)
            decided.append(entry)
        if decided:
            refs = tuple(ref for entry in decided for ref in entry.refs)
            self._host.queue(CaughtUp(self._context.now, commits.position, refs, decided[-1].proof))
            arm_progress(self._context)

    @property
    def is_contradicted(self) -> bool:
        """Return whether the log contradicts the handoff: it has other positions, or the epoch ends elsewhere."""
        if self.certified is None:
            return False
        end = self.certified.end.position
        is_abandoned = end == self._context.settings.start < self._commits.position
        return is_abandoned or self.certified.is_contradicted or self._epoch_end.position not in (None, end)
