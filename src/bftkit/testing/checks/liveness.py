"""Check that each kind of pending work has a timer or an operation that will resume it.

The next message may never arrive, so a member must not depend on one. Each kind of work needs its own trigger: a timer
that repeats a request, a batch that is being executed, or a write in flight. Other timers do not count.
"""

from bftkit.replication.replica.batching.dissemination import BATCH_TIMER, FETCH_TIMER
from bftkit.replication.replica.engine_io import ENGINE_TIMER
from bftkit.replication.replica.epochs.epoch_timer import EPOCH_TIMER
from bftkit.replication.replica.sync.timers import PROGRESS_TIMER, SYNC_TIMER
from bftkit.replication.replica.time.alarm import ALARM_TIMER
from bftkit.replication.replica.time.readings import READINGS_TIMER
from bftkit.testing.checks.engine_invariants import EngineInvariants, KnowsItsTimers
from bftkit.testing.checks.watched_member import WatchedMember


class PendingWorkCheck:
    """Detects pending work that no timer or operation will resume."""

    def __init__(self, invariants: EngineInvariants | None) -> None:
        self._forgotten = invariants.forgotten if isinstance(invariants, KnowsItsTimers) else None

    def problem(self, node: WatchedMember) -> str | None:
        """Describe a member's pending work that no timer or operation will resume, or return None."""
        if node.replica.halted or node.member.context.settings is not node.replica.settings:
            return None  # a new epoch sets its timers once its first record is durable
        waits = self._replica_side(node)
        return f"{waits} pending, and no timer or operation to resume them" if waits else self._engine_side(node)

    def _replica_side(self, node: WatchedMember) -> str:
        replica, timers = node.replica, node.member.context.timers
        commits, mempool, transfer = replica.commits, replica.mempool, replica.state_transfer
        installing = transfer.installing is not None
        if FETCH_TIMER not in timers and replica.bodies.is_fetching:
            return "missing bodies"
        if commits.lacks_state and not installing:
            return "" if SYNC_TIMER in timers else "state transfers"
        if commits.executed < commits.position or installing:
            executes = node.application.busy or node.member.disk.is_syncing
            if not executes and (installing or not replica.bodies.is_fetching):
                return "decided positions" if not installing else "snapshot installations"
        asks_again = replica.dissemination.held_since is not None and READINGS_TIMER in timers
        due = replica.dissemination.next_batch_at() if mempool.unbatched.count else None
        if due is not None and replica.tracks.free_number() and not asks_again and not (due and BATCH_TIMER in timers):
            return "requests"
        if ALARM_TIMER not in timers and replica.alarm.awaited_ms is not None:
            return "application timers"
        if FETCH_TIMER not in timers and replica.dissemination.requested:
            return "batches that the engine waits for"
        if FETCH_TIMER not in timers and any(map(replica.tracks.has_slot, replica.tracks.closed.values())):
            return "admissible batches"
        if SYNC_TIMER not in timers:
            if transfer.download is not None:
                return "snapshot chunks"
            # Positions that peers decided after the end of the epoch are discarded.
            ahead = replica.peers.status if replica.epoch_end.position is None else ()
            for claim in ahead:
                if claim is not None and claim.position > commits.position and not installing:
                    return "commit fetches"
        # The checkpoint at the end of an epoch replaces the earlier ones.
        if PROGRESS_TIMER not in timers and not replica.guard.epoch_closed and replica.checkpoints.unstable_votes():
            return "checkpoint votes"
        return ""

    def _engine_side(self, node: WatchedMember) -> str | None:
        if node.replica.guard.epoch_closed:
            is_over = node.replica.epoch_end.position is not None
            waits = is_over and EPOCH_TIMER not in node.member.context.timers
            return "an epoch handoff pending, and no timer to retry it" if waits else None
        if node.replica.host.is_pending:
            names, connected = node.replica.settings.membership, node.replica.peers.connected
            asks = any(
                connected[peer] and node.replica.incarnations.lacks_mark_from(names.name(peer))
                for peer in range(len(names))
            )
            return (
                "an engine that has not started, and no progress timer"
                if asks and PROGRESS_TIMER not in node.member.context.timers
                else None
            )
        if not node.replica.settings.has_vote:
            return None  # voting members send a learner what it lacks
        timers = (timer for timer in node.member.context.timers if isinstance(timer, str))
        running = {name.removeprefix(ENGINE_TIMER) for name in timers if name.startswith(ENGINE_TIMER)}
        if self._forgotten is not None:
            problem = self._forgotten(node.replica.engine, running)
            if problem is not None:
                return f"{problem} pending, and no timer for them"
        if node.replica.tracks.pending and not (running or node.member.disk.is_syncing or node.application.busy):
            return "batches pending, and no timer or operation to resume them"
        return None
