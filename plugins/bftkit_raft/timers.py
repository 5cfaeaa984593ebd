"""Raft's election, heartbeat and batch forwarding timers.

Timers are not reset for every message. Instead, each handler checks whether it still has work when its timer fires.
"""

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import EngineOutput, ForwardBatches
from bftkit.core.timers import cancel_timer, set_timer
from bftkit_raft.election import become_follower, election_delay_ms, has_lost_quorum
from bftkit_raft.state import State

ELECTION = "election"
"""Timer that starts an election if the leader has been silent."""
HEARTBEAT = "heartbeat"
"""Timer that makes the leader send heartbeats."""
RELAY = "relay"
"""Timer that forwards pending batches to the leader."""

MAX_FORWARDED = 64
"""Maximum number of batches forwarded in one message."""

FORWARD_RETRY_FACTOR = 4
"""Interval before a batch is forwarded again, as a multiple of the relay delay."""


def arm_timers(state: State, out: list[EngineOutput]) -> None:
    """Start the timers that are needed after a step, and cancel all other timers."""
    leads, armed, options = state.leads, state.armed, state.options
    if leads and state.quorum.members > 1:
        if HEARTBEAT not in armed:
            set_timer(state, out, HEARTBEAT, options.heartbeat_ms)
    elif HEARTBEAT in armed:
        cancel_timer(state, out, HEARTBEAT)
    if not leads:
        if ELECTION not in armed:
            set_timer(state, out, ELECTION, election_delay_ms(state), options.election_timeout_ms)
    elif ELECTION in armed:
        cancel_timer(state, out, ELECTION)
    # Batches come and go with almost every message, so let this timer expire instead of cancelling it.
    if not leads and state.leader is not None and RELAY not in armed and len(state.pending):
        set_timer(state, out, RELAY, options.relay_after_ms)


def on_relay_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Forward batches that the leader has not appended in time, and schedule a retry in case of message loss."""
    # A member that lacks compacted entries forwards nothing: its batches may have been committed long ago. They would
    # be ordered again, and the others would move on while this member fetches their state.
    if state.leads or state.leader is None or state.commit < state.decided_to:
        return []
    due = []
    for ref in state.pending:
        if state.forward_at[ref.digest] <= state.now:
            due.append(ref)
            if len(due) == MAX_FORWARDED:
                break
    for ref in due:
        state.forward_at[ref.digest] = state.now + FORWARD_RETRY_FACTOR * state.options.relay_after_ms
    return [ForwardBatches(tuple(due), state.leader)] if due else []


def on_heartbeat_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Begin the next round of heartbeats, or step down if the leader has lost its quorum."""
    if not state.leads:
        return []
    # Raft §6.2: a leader steps down after an election timeout without replies from a majority. Otherwise, its batches
    # would wait for it although the others may have a new leader.
    if has_lost_quorum(state):
        become_follower(state, None)
        return []
    for progress in state.progress:
        progress.tick()
    state.round += 1  # the engine sends the messages at the end of the step
    return []
