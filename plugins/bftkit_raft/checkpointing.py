"""Handlers for stable checkpoints (Raft §5) and catch-up."""

from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import EngineOutput, Persist
from bftkit_raft.election import adopt_term, become_follower
from bftkit_raft.follower import acknowledge, depose_stale_leader, drop_deferred_through
from bftkit_raft.messages import CompactedState
from bftkit_raft.state import Role, State
from bftkit_raft.validation import term_of_proof, window_length


def on_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Compact the log and the persisted records at a stable checkpoint (Raft §5.1)."""
    position = event.checkpoint.position
    if position < state.low:
        return []
    if position > state.commit:
        skip_to(state, position, 0)
    state.low = position
    # Keep one window of entries below the checkpoint in memory for followers that lag slightly. If they needed a state
    # transfer instead, frequent checkpoints could leave them behind again after every transfer.
    kept_from = position - window_length(state.context)
    if kept_from > state.log.base:
        state.log.compact_through(kept_from, state.log.term_at(kept_from))
    return [Persist(snapshot(state), replaces_earlier=True)]


def snapshot(state: State) -> CompactedState:
    """Return a snapshot of the engine's persistent state that replaces all earlier records."""
    log = state.log
    begin = max(log.base, state.low)
    # The record must include the term and vote; otherwise the member could vote twice in a term after a restart.
    return CompactedState(
        state.term,
        state.vote,
        begin,
        log.term_at(begin),
        log.highest_term,
        log.entries_after(begin, len(log.entries)),
    )


def on_synced(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Advance past the log entries that the replica obtained through catch-up."""
    out: list[EngineOutput] = []
    if event.position > state.commit:
        term = term_of_proof(event.proof) if event.proof is not None else 0
        if term > state.term:
            adopt_term(state, term, out)  # a member's term is at least that of each entry in its log
        elif leader_is_stale(state, event.position, term):
            depose_stale_leader(state, out)
        skip_to(state, event.position, term)
        if state.role is Role.FOLLOWER:
            acknowledge(state, out)
    for ref in event.refs:
        state.pending.pop(ref.digest, None)
    return out


def skip_to(state: State, position: int, term: int) -> None:
    """Advance the commit index to `position` without emitting `Commit` outputs.

    `term` is the term of the entry at that position, or 0 if unknown.
    """
    # If the log has the same entry at this position, all earlier entries match too (Raft Fig. 3.2, Log Matching).
    # Otherwise the log restarts after the position. Entries that follow a conflicting entry cannot be committed and are
    # deleted. If the term is unknown they are kept, because this member may have acknowledged them.
    log = state.log
    if position <= log.last and term and log.term_at(position) == term:
        if state.leads:
            behind = log.entries_after(state.commit, position - state.commit)
            state.uncommitted_bytes -= sum(ref.size for entry in behind for ref in entry.refs)
    else:
        if state.role is not Role.FOLLOWER:
            # Another leader has committed this entry, so this member must not lead with its own log.
            become_follower(state, None)
        if position < log.last and term:
            log.cut(position + 1)
        log.compact_through(position, term)
    state.commit = position
    if position > state.matched:
        drop_deferred_through(state, position)


def leader_is_stale(state: State, position: int, term: int) -> bool:
    """Return whether the current leader's log conflicts with the entry committed at `position`."""
    if state.leader is None or state.leads or not term or position <= state.commit:
        return False
    if position <= state.matched:
        return state.log.term_at(position) != term
    waiting = state.deferred[position - state.matched - 1 : position - state.matched]
    return bool(waiting) and waiting[0].term != term
