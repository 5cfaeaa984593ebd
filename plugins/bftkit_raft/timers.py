"""All timers, and the forwarding of batches to the leader.

No timer is set or moved for a single message. A timer whose reason has gone finds that out when it fires.
"""

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import EngineOutput, ForwardBatches
from bftkit.core.timers import cancel_timer, set_timer
from bftkit_raft.election import election_delay_ms
from bftkit_raft.state import State

ELECTION = "election"
"""When it fires without a message of the leader, an election starts."""
HEARTBEAT = "heartbeat"
"""When it fires, the leader sends heartbeats."""
RELAY = "relay"
"""When it fires, batches that the leader has not appended are forwarded to it."""
READ = "read"
"""When it fires without a reply, the read index is requested again."""

OFFERED_AT_ONCE = 64
"""Batches that are forwarded in one message."""

OFFERS_APART = 4
"""A batch is forwarded again after this many times the first delay."""

READ_AGAIN_HEARTBEATS = 4
"""Heartbeats after which an open read index request is sent again."""


def arm_timers(state: State, out: list[EngineOutput]) -> None:
    """Start the timers that are needed now, and stop the others; called after each step."""
    alive, leads, armed, options = state.sealed is None, state.leads, state.armed, state.options
    if alive and leads and state.quorum.members > 1:
        if HEARTBEAT not in armed:
            set_timer(state, out, HEARTBEAT, options.heartbeat_ms)
    elif HEARTBEAT in armed:
        cancel_timer(state, out, HEARTBEAT)
    if alive and not leads:
        if ELECTION not in armed:
            set_timer(state, out, ELECTION, election_delay_ms(state), options.election_timeout_ms)
    elif ELECTION in armed:
        cancel_timer(state, out, ELECTION)
    if alive and not leads and state.leader is not None:
        # The reasons for these two change with almost every message, so they are never stopped: they may fire in vain.
        if RELAY not in armed and len(state.pending):
            set_timer(state, out, RELAY, options.relay_after_ms)
        if READ not in armed and state.reads.sent is not None:
            set_timer(state, out, READ, READ_AGAIN_HEARTBEATS * options.heartbeat_ms)


def on_relay_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Forward batches that the leader has not appended in time; repeat it after a while, since messages get lost."""
    # A member that lacks compacted entries forwards nothing: its batches may have been committed long ago. They would
    # be ordered again, and the others would move on while this member fetches their state.
    if state.leads or state.leader is None or state.commit < state.decided_to:
        return []
    due = []
    for ref in state.pending:
        if state.forward_at[ref.digest] <= state.now:
            due.append(ref)
            if len(due) == OFFERED_AT_ONCE:
                break
    for ref in due:
        state.forward_at[ref.digest] = state.now + OFFERS_APART * state.options.relay_after_ms
    return [ForwardBatches(tuple(due), state.leader)] if due else []
