"""Log compaction at stable checkpoints (Raft §5), committed entries learnt from peers, and the end of the epoch."""

from bftkit.core.inputs import CaughtUp, CheckpointStable, EpochEnded
from bftkit.core.outputs import EngineOutput, Persist
from bftkit_raft.election import adopt_term, become_follower
from bftkit_raft.follower import acknowledge, depose_stale_leader, drop_deferred_through
from bftkit_raft.messages import CompactedState
from bftkit_raft.replication import send_last_commit
from bftkit_raft.state import Role, State
from bftkit_raft.validation import term_of_proof, window_length


def on_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Compact the log at a stable checkpoint: one record replaces all earlier ones (Raft §5.1)."""
    position = event.checkpoint.position
    if position < state.low:
        return []
    if position > state.commit:
        skip_to(state, position, 0)
    state.discard_through(position)
    state.low = position
    # In memory, a window's length of entries stays below the checkpoint, for followers that lag a little. Sent through
    # a state transfer instead, they might fall behind again each time, while checkpoints follow each other quickly.
    kept_from = position - window_length(state.context)
    if kept_from > state.log.base:
        state.log.begin_behind(kept_from, state.log.term_at(kept_from))
    return [Persist(snapshot(state), replaces_earlier=True)]


def snapshot(state: State) -> CompactedState:
    """Return one record that replaces all earlier ones."""
    log = state.log
    begin = max(log.base, state.low)
    # Term and vote are in it too, or a restart would allow a second vote in the term.
    return CompactedState(
        state.term,
        state.vote,
        begin,
        log.term_at(begin),
        log.highest_term,
        state.reads.incarnation,
        log.behind(begin, len(log.entries)),
    )


def on_synced(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Skip entries that the replica learnt from its peers."""
    out: list[EngineOutput] = []
    if event.position > state.commit:
        term = term_of_proof(event.proof) if event.proof is not None else 0
        if term > state.term:
            adopt_term(state, term, out)  # a member's term is at least that of each entry in its log
        elif leader_is_stale(state, event.position, term):
            depose_stale_leader(state, out)
        skip_to(state, event.position, term)
        if state.sealed is None and state.role is Role.FOLLOWER:
            acknowledge(state, out)
    for ref in event.refs:
        state.discard(ref.digest)
    return out


def skip_to(state: State, position: int, term: int) -> None:
    """Commit everything up to a position without output; `term` is that of the entry there, 0 if it is unknown."""
    # With the same entry there, the log holds all before it too (Raft Fig. 3.2, Log Matching). Otherwise, it begins
    # anew after the position. Entries after a different one can't have been committed and are deleted. If the term is
    # unknown they stay, since this member may have acknowledged them.
    log = state.log
    if position <= log.last and term and log.term_at(position) == term:
        if state.leads:
            behind = log.behind(state.commit, position - state.commit)
            state.uncommitted_bytes -= sum(ref.size for entry in behind for ref in entry.refs)
    else:
        if state.role is not Role.FOLLOWER:
            # Another leader has committed this entry, so this member must not lead with its own log.
            become_follower(state, None)
        if position < log.last and term:
            state.truncate(position + 1)
        state.discard_through(position)
        log.begin_behind(position, term)
    state.commit = position
    if position > state.matched:
        drop_deferred_through(state, position)


def leader_is_stale(state: State, position: int, term: int) -> bool:
    """Return whether the entries of this member's leader conflict with one that was committed at a position."""
    if state.leader is None or state.leads or not term or position <= state.commit:
        return False
    if position <= state.matched:
        return state.log.term_at(position) != term
    waiting = state.deferred[position - state.matched - 1 : position - state.matched]
    return bool(waiting) and waiting[0].term != term


def on_sealed(state: State, event: EpochEnded) -> list[EngineOutput]:
    """Stop taking part at the end of the epoch; the replica proves the end to members that lag."""
    out: list[EngineOutput] = []
    if state.leads:
        send_last_commit(state, out)
    become_follower(state, None)
    state.sealed = event.position
    state.reads.tokens.clear()
    return out
