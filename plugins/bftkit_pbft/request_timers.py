"""Request timers, which make a backup suspect a primary that does not order pending batches in time.

In PBFT §4.4, a backup starts its timer as soon as it knows of an unexecuted request. This engine first forwards the
batch to the primary and starts the timeout then, so a correct primary is not suspected over a batch it never received.

Batches from one origin are ordered first in, first out. Only each origin's oldest batch has a deadline, so a long queue
alone does not cause suspicion. If the primary has no room for a batch, backups keep forwarding it until it is proposed.
"""

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import EngineOutput, ForwardBatches
from bftkit.core.timers import cancel_timer, set_timer
from bftkit_pbft.state import State, TrackedBatch

WATCH = "watch"
"""Timer that makes the replica suspect the primary if the deadline has passed."""
RELAY = "relay"
"""Timer that forwards unproposed batches to the primary."""
RETRANSMIT = "retransmit"
"""Timer that retransmits unanswered messages."""
VIEW_CHANGE = "view-change"
"""Timer that moves the replica to the next view if no NEW-VIEW arrives."""

MAX_FORWARDED = 64
"""Maximum number of batches forwarded in one message."""


# --- Pending batches --------------------------------------------------------------------------------------------------


def track_request(state: State, ref: BatchRef) -> None:
    """Start tracking a locally stored batch until it is committed."""
    queue = state.tracked[ref.origin]
    if ref.digest in queue:
        return
    if not queue:
        restart_head_timer(state, ref.origin)
    watched = queue[ref.digest] = TrackedBatch(ref, state.now)
    state.tracked_count += 1
    if ref.digest in state.ordered:
        watched.since, watched.is_proposed = state.now, True
    else:
        state.unforwarded[ref.digest] = watched


def restart_head_timer(state: State, origin: ReplicaIndex) -> None:
    """Restart the timeout for an origin's oldest batch."""
    state.head_since[origin] = state.now
    state.window_full_at[origin] = None


def note_proposed(state: State, ref: BatchRef) -> None:
    """Start or restart a batch's timeout when the primary first proposes it."""
    watched = state.unforwarded.pop(ref.digest, None) or state.tracked[ref.origin].get(ref.digest)
    if watched is not None and not watched.is_proposed:
        watched.since, watched.is_proposed = state.now, True


def note_committed(state: State, ref: BatchRef) -> None:
    """Stop tracking a committed batch.

    If the batch was the oldest from its origin, the timeout starts for that origin's next batch.
    """
    queue = state.tracked[ref.origin]
    if ref.digest not in queue:
        return
    if next(iter(queue)) == ref.digest:
        restart_head_timer(state, ref.origin)
    del queue[ref.digest]
    state.tracked_count -= 1
    state.unforwarded.pop(ref.digest, None)


def restart_timers(state: State) -> None:
    """Restart the timeouts of all tracked batches for the primary of a new view."""
    for origin in range(len(state.tracked)):
        restart_head_timer(state, origin)
    waiting = [watched for queue in state.tracked for watched in queue.values()]
    waiting.sort(key=lambda watched: watched.arrived)
    state.unforwarded = {}
    for watched in waiting:
        watched.is_proposed = watched.ref.digest in state.ordered
        watched.since = state.now if watched.is_proposed else None
        if watched.since is None:
            state.unforwarded[watched.ref.digest] = watched


def oldest_tracked(state: State) -> list[TrackedBatch]:
    """List the oldest uncommitted batch of each origin."""
    return [next(iter(queue.values())) for queue in state.tracked if queue]


# --- Deadlines --------------------------------------------------------------------------------------------------------


def has_undecided(state: State) -> bool:
    """Return whether any proposal in the current view is still undecided."""
    for position in range(max(state.committed, state.low) + 1, state.top + 1):
        slot = state.slots.get(position)
        if slot is None or slot.decision is None:
            return True
    return False


def deadline(state: State) -> int | None:
    """Return the time by which the primary must make progress, or None if no work is pending."""
    timeout = state.view_timer.timeout_ms
    times: list[int] = []
    if has_undecided(state):
        times.append(state.progress_at + timeout)
    if state.primary != state.own:
        for queue, head_since in zip(state.tracked, state.head_since, strict=True):
            since = next(iter(queue.values())).since if queue else None
            if since is not None:
                times.append(max(since, head_since) + timeout)
    return min(times, default=None)


def window_is_full(state: State) -> bool:
    """Return whether all positions of the window are committed."""
    return state.committed >= state.vote_limit


def extend_for_full_window(state: State) -> bool:
    """Extend the primary's deadline if the window is full, and return whether it was extended.

    A full window means that the next stable checkpoint is late, which is not the primary's fault. However, a primary
    that starves an origin gets no extension. Whenever the window advances, the primary must propose each origin's
    oldest batch first, so none of those batches should wait for a whole checkpoint interval.
    """
    if not window_is_full(state):
        return False
    if state.committed > state.vote_limit:
        state.window_full_at = [None] * len(state.window_full_at)  # this replica lags
    elif state.primary != state.own and starves_origin(state):
        return False
    state.progress_at = state.now
    state.head_since = [state.now] * len(state.head_since)
    return True


def starves_origin(state: State) -> bool:
    """Return whether an origin's oldest batch is still unproposed a checkpoint interval after the window filled."""
    interval = state.context.limits.checkpoint_interval
    for origin, queue in enumerate(state.tracked):
        head = next(iter(queue.values())) if queue else None
        if head is None or head.since is None or head.ref.digest in state.ordered:
            continue  # no batch, or the primary may not have it, or it is proposed
        window_full_at = state.window_full_at[origin]
        if window_full_at is None:
            state.window_full_at[origin] = state.committed
        elif state.committed >= window_full_at + interval:
            return True
    return False


# --- Timers -----------------------------------------------------------------------------------------------------------


def arm_timers(state: State, out: list[EngineOutput]) -> None:
    """Start the timers that pending work requires after a step.

    Timers are not reset for every batch. Instead, each handler checks whether any work is overdue when its timer fires.
    """
    armed, active, undecided = state.armed, state.active, state.top > state.committed
    offered = state.tracked_count > len(state.unforwarded)
    if undecided or offered or not active or state.candidates or state.committed < state.low:
        if state.unsettled_since is None:
            state.unsettled_since = state.now
        if RETRANSMIT not in armed:
            set_timer(state, out, RETRANSMIT, retransmit_delay(state))
    else:
        state.unsettled_since = None
    if not active:
        start_view_change_timer(state, out)
        return
    if WATCH not in armed and (undecided or state.tracked_count):
        set_timer(state, out, WATCH, watch_delay(state))
    if RELAY not in armed and state.unforwarded and state.primary != state.own:
        oldest = next(iter(state.unforwarded.values()))
        begun = max(oldest.arrived, state.entered_at)
        set_timer(state, out, RELAY, begun + state.options.relay_after_ms - state.now)


def start_view_change_timer(state: State, out: list[EngineOutput]) -> None:
    """Start the NEW-VIEW timeout once a quorum has left all earlier views (PBFT §4.5.2)."""
    if state.active or VIEW_CHANGE in state.armed:
        return
    # Members in higher views count too, since their VIEW-CHANGE for this view may have been lost. So do members that
    # sent messages of this view or a later one: a crash may have lost the VIEW-CHANGEs that their NEW-VIEW names, and
    # then only the next view helps.
    if state.quorum.is_quorum(state.quorum.others(behind_view(state))):
        set_timer(state, out, VIEW_CHANGE, state.view_timer.timeout_ms)


def behind_view(state: State) -> tuple[ReplicaIndex, ...]:
    """List the members that are not known to have reached the current view."""
    reached = (
        max(max(kept, default=0), seen_view)
        for kept, seen_view in zip(state.view_changes, state.seen_view, strict=True)
    )
    return tuple(index for index, view in enumerate(reached) if view < state.view)


def note_progress(state: State, out: list[EngineOutput]) -> None:
    """Reset the primary's deadline and the timeout backoff after a commit."""
    state.progress_at = state.now
    # After failed views, the watch timer is running with a longer timeout and must be restarted.
    if state.view_timer.failures:
        cancel_timer(state, out, WATCH)
    state.view_timer.progressed()


def watch_delay(state: State) -> int:
    """Return the time until the primary's deadline, or the retransmission delay if the deadline has passed."""
    until = deadline(state)
    if until is None:
        return state.view_timer.timeout_ms
    return until - state.now if until > state.now else state.options.retransmit_delay_ms


def retransmit_delay(state: State) -> int:
    """Return the delay until the next retransmission, with exponential backoff during a stalled view change."""
    if state.active:
        return state.options.retransmit_delay_ms
    shortest = max(state.options.retransmit_delay_ms, state.view_timer.timeout_ms // 4)
    longest = 2 * state.options.view_timeout_ms
    return max(shortest, min(longest, shortest << min(state.view_change_rounds, 8)))


def on_relay_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Forward overdue batches to the primary, and start their timeouts."""
    if not state.active or state.primary == state.own:
        return []
    due = state.now - state.options.relay_after_ms
    offered: list[BatchRef] = []
    for watched in state.unforwarded.values():
        if max(watched.arrived, state.entered_at) > due or len(offered) == MAX_FORWARDED:
            break
        watched.since = state.now
        offered.append(watched.ref)
    for ref in offered:
        del state.unforwarded[ref.digest]
    return [ForwardBatches(tuple(offered), state.primary)] if offered else []
