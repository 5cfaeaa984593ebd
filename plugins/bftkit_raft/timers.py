"""Raft's election and heartbeat timers.

Timers are not reset for every message. Instead, each handler checks whether it still has work when its timer fires.
"""

from bftkit.core.inputs import TimerFired
from bftkit.core.outputs import EngineOutput
from bftkit.core.timers import cancel_timer, set_timer
from bftkit_raft.election import become_follower, election_delay_ms, has_lost_quorum
from bftkit_raft.state import State

ELECTION = "election"
"""Timer that starts an election if the leader has been silent."""
HEARTBEAT = "heartbeat"
"""Timer that makes the leader send heartbeats."""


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
