"""The member's disk, as the member sees it: when the log is synced, and which inputs are dropped while the disk lags.

One sync covers all records that were appended since the last one (group commit).

While the disk lags, first only inputs that their senders repeat are dropped: batch bodies and client requests. Votes
are accepted longer. But the group may decide without this member, and each decision adds a record to the log. So in
the end all messages of members are dropped, which every protocol survives.
"""

from typing import Any

from bftkit.core.batch import BatchBody
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import Sync
from bftkit.replication.replica.durability_gate import DurabilityGate
from bftkit.replication.replica.messages import SnapshotChunk
from bftkit.replication.replica.outputs import Append, ReplicaOutput, Trim
from bftkit.replication.replica.reports import DiskFullReport, DiskHasSpaceReport

IDLE_SYNC_MS = 50
"""Delay of the sync for records that no output waits for: they can share one with later records (decision 0007)."""

FULL_DISK_RETRY_MS = 500
"""Pause before another attempt to write to a full disk."""

DISK_IS_FULL = "space on its disk: until there is some, it votes for nothing new and confirms nothing"
"""What a member with a full disk waits for, in `status` and `explain`."""

HIGH_BYTES = 32 * 1024 * 1024
"""Unsynced bytes of the log above which batch bodies and requests are dropped: votes need the rest of its buffer."""

FULL_BYTES = 48 * 1024 * 1024
"""Unsynced bytes of the log above which all messages of members are dropped."""

HELD_BACK = 16_384
"""Outputs behind the durability gate above which the same happens. Timers stop, too: their messages could not leave."""

MOST_CHUNKS = 32
"""Most chunks of snapshots that wait for the disk. Further ones are dropped, and requested again."""


class Disk:
    """The records and outputs that wait for the disk of one member."""

    def __init__(self, context: MemberContext, durable_index: int) -> None:
        self._context = context
        self.gate: DurabilityGate = DurabilityGate(self._append, durable_index)
        self.is_full: bool = False
        """Whether the last sync has found no space."""
        self.is_syncing: bool = False
        """Whether a sync runs, or waits for its next attempt."""
        self.unsynced_bytes: int = 0
        self.chunks: int = 0
        """Chunks that the driver has yet to read or to store."""
        self._appended = self._durable = durable_index
        self._syncing_bytes = 0
        self._trim_below = self._trimming_below = 0
        self._is_due = False
        """Whether a timer wants a sync in this turn."""
        self._idle_since: int | None = None
        """When the first record since the last sync was appended."""

    def _append(self, output: Append) -> int:
        self._context.effects.append(output)
        self.unsynced_bytes += sum(map(len, output.payload)) if output.ref is None else output.ref.size
        self._appended += 1
        return self._appended

    def trim(self, output: Trim) -> None:
        """Delete records after the next sync: they may be needed until their successors are durable."""
        self._trim_below = max(self._trim_below, output.below_index)

    def end_turn(self) -> None:
        """Begin a sync if something waits for one. Only here, so that it covers all records of the turn."""
        if self.is_syncing and not self._is_due:
            return
        if self._is_due or self.gate.needs_sync or self._trim_below or self.unsynced_bytes > HIGH_BYTES:
            self._sync()
        elif self._idle_since is None and self._appended > self._durable:
            self._idle_since = self._context.now
            self._context.call_later(IDLE_SYNC_MS, self._sync_if_idle)

    def _sync_if_idle(self) -> None:
        # Under load this timer is left running, and the syncs for votes are the only ones.
        if self._idle_since is not None:
            left_ms = self._idle_since + IDLE_SYNC_MS - self._context.now
            if left_ms > 0:
                self._context.call_later(left_ms, self._sync_if_idle)
            else:
                self._want_sync()

    def _want_sync(self) -> None:
        self._is_due = True

    def _sync(self) -> None:
        self._is_due = False
        self.is_syncing, self._idle_since, self._syncing_bytes = True, None, self.unsynced_bytes
        self._trimming_below, self._trim_below = max(self._trimming_below, self._trim_below), 0
        self._context.effects.append(Sync(self._trimming_below))

    def synced(self, index: int | None) -> list[ReplicaOutput]:
        """Take the result of a sync, and return the outputs that have waited for it."""
        context = self._context
        if self.is_full != (index is None):
            self.is_full = index is None
            full, free = DiskFullReport(f"it waits for {DISK_IS_FULL}"), DiskHasSpaceReport("nothing was lost")
            context.effects.append(full if self.is_full else free)
        if index is None:
            # Nothing is lost, and the outputs that wait for these records stay back.
            context.counters.disk_full += 1
            context.call_later(FULL_DISK_RETRY_MS, self._want_sync)
            return []
        self.is_syncing, self._trimming_below, self._durable = False, 0, index
        self.unsynced_bytes -= self._syncing_bytes
        return self.gate.durable(index)

    @property
    def stops_timers(self) -> bool:
        """Return whether the replica's timers have to wait."""
        return self.gate.depth > HELD_BACK

    def drops(self, message: Any) -> bool:
        """Return whether to drop a message of another member."""
        if self.unsynced_bytes > FULL_BYTES or self.gate.depth > HELD_BACK:
            return True
        if self.unsynced_bytes > HIGH_BYTES:
            return isinstance(message, BatchBody | SnapshotChunk)
        return self.chunks >= MOST_CHUNKS and isinstance(message, SnapshotChunk)
