"""Hold back commits and read indices unless the replica can still trust its epoch (decision 0099).

Every commit, from the engine or from a peer, and every read index of the engine passes this gate:

* A commit with a quorum certificate always passes.
* A commit attested by a single member, which suffices in a crash-tolerant epoch, passes only under a lease.
* Once the handoff is known and `needs_certified_log` holds, only the commits that lead to its commit hash pass.

A forged commit is therefore neither logged nor executed. The engine keeps voting and appending, up to a limit.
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
"""Maximum number of unexecuted commits.

At this limit the replica stops requesting and accepting commits from peers.
"""

UNCONFIRMED_RECORDS = 1_024
"""Number of records that may be logged without a lease before peer messages for the engine are dropped.

A crash-tolerant engine trusts its leader, so a Byzantine member could otherwise fill the memory and the disk of a
member that has missed the handoff.
"""

NO_LEASE = "the node is waiting for a quorum of members to confirm its epoch"


@dataclass(eq=False)
class CommitGate:
    """Passes commits to `Decisions` while the epoch is trusted, and holds them back otherwise."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _confirmations: Confirmations
    _epoch_end: EpochEnd
    _decisions: Decisions

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Drop the commits and the read index held in the previous epoch."""
        self._held: deque[CommitEntry] = deque()
        """Engine commits that are held back, bounded by `record_limit`."""
        self._fetched: tuple[CommitEntry, ...] = ()
        """The commits most recently fetched from a peer."""
        self._read_index: ReadIndexReady | None = None
        self.certified: CertifiedLog | None = None
        """The commits being verified against the epoch handoff, or None if no such verification is needed."""
        self.newest: EpochConfig = self._context.settings.genesis.config
        """The configuration of the newest known epoch."""
        self.record_limit: int = self._context.next_index + UNCONFIRMED_RECORDS
        """Log index at which delivering another message to the engine requires `extend_record_limit`."""
        self.is_holding: bool = False
        """Whether each step must call `release`."""

    @property
    def problem(self) -> str:
        """Return why commits or reads are being held back, or an empty string if nothing is held."""
        if self.certified is not None:
            return "the node is fetching the certified end of its epoch"
        return NO_LEASE if self.is_holding else ""

    def on_transitions(self, later: Sequence[EpochTransition]) -> None:
        """Handle a non-empty sequence of verified transitions that follow the current epoch."""
        self.newest = later[-1].config
        if self.certified is None and needs_certified_log(self._context.settings.genesis.config, later):
            self.certified, self.is_holding = CertifiedLog(self._commits, later[0].start), True

    def extend_record_limit(self, sender: ReplicaIndex) -> bool:
        """Increase `record_limit` if the epoch is still trusted.

        Returns:
            Whether the sender's message may be delivered to the engine.
        """
        is_trusted = self.certified is None and self._confirmations.has_lease()
        if is_trusted:
            self.record_limit = self._context.next_index + UNCONFIRMED_RECORDS
        return is_trusted or sender == self._context.settings.own

    def on_commit(self, output: Commit) -> None:
        """Handle a commit from the engine, unless the epoch has already ended."""
        if output.position > self._commits.position and self._epoch_end.position is None:
            entry = CommitEntry(output.position, output.refs, output.proof)
            if self.is_holding or not self._confirmations.has_lease():
                self._held.append(entry)
                self.is_holding = True
            else:
                self._decisions.decide(entry)
                arm_progress(self._context)

    def on_read_index(self, output: ReadIndexReady) -> None:
        """Emit or hold a read index from the engine.

        Only the newest is held, because readers retry.
        """
        if self.is_holding or not self._confirmations.has_lease():
            self._read_index, self.is_holding = output, True
        else:
            self._context.emit(output)

    def on_fetched(self, message: Commits) -> bool:
        """Handle verified commits from a peer, and return whether they advanced the catch-up."""
        before = self._commits.position
        is_page = self.certified is not None and self.certified.add(message.parent, message.entries)
        if any(entry.position == before + 1 for entry in message.entries):
            self._fetched, self.is_holding = message.entries, True
        if self.is_holding:
            self.release()
        return is_page or self._commits.position > before

    def release(self) -> None:
        """Release the held commits and read index, as far as the lease or the handoff allows."""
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
        """Commit entries fetched from a peer, and notify the engine so that it does not propose them again."""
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
        """Return whether the local log contradicts the epoch handoff in its commits or its end position."""
        if self.certified is None:
            return False
        end = self.certified.end.position
        return self.certified.is_contradicted or self._epoch_end.position not in (None, end)
