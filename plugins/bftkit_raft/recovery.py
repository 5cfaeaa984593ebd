"""Rebuilding a member's state from its records after a restart.

The records restore the term, the vote and the log. The commit index comes from the host (`CaughtUp`) or from
the next leader. A member always restarts as a follower.
"""

from collections.abc import Callable, Sequence
from typing import Any

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.outputs import EngineOutput
from bftkit_raft.election import start_election, start_pre_vote
from bftkit_raft.messages import Appended, CompactedState, HardState, RaftRecord
from bftkit_raft.state import State, initial_state


def restore(context: EngineContext, checkpoint: CheckpointCertificate, records: Sequence[RaftRecord]) -> State:
    """Rebuild the state by replaying the records on top of a stable checkpoint."""
    state = initial_state(context, 0)
    for record in records:
        _REPLAYS[type(record)](state, record)
    log, position = state.log, checkpoint.position
    if position > log.base:
        # The records do not show whether the local entry at the checkpoint was committed, so treat its term as unknown.
        log.compact_through(position, 0)
    state.low = position
    state.commit = state.matched = log.base
    for place, entry in enumerate(log.entries, log.base + 1):
        for ref in entry.refs:
            state.held[ref.digest] = ref
            state.ordered[ref.digest] = place
    return state


def start_again(state: State) -> list[EngineOutput]:
    """Schedule an early pre-vote at startup.

    A pre-vote does not disrupt an existing leader (Raft §9.6).
    """
    options = state.options
    state.quiet_since = state.now + 2 * options.heartbeat_ms - options.election_timeout_ms
    if state.quorum.members == 1:
        return start_pre_vote(state)
    if _is_first_leader(state):
        return start_election(state)  # a candidate of term 1 can depose no leader
    return []


def _is_first_leader(state: State) -> bool:
    """Return whether this member is the designated first leader after an epoch change.

    All members are already running at that point, so it needs neither an election timeout nor a pre-vote.
    """
    return state.context.follows and state.term == 0 and state.context.leaders.leader(0) == state.context.own


def _replay_hard_state(state: State, record: HardState) -> None:
    state.term, state.vote = record.term, record.vote


def _replay_appended(state: State, record: Appended) -> None:
    log, before = state.log, record.position - 1
    if before > log.last or (before > log.base and log.term_at(before) != record.previous_term):
        # Between the records, the member learnt from its peers what was committed up to there.
        log.entries.clear()
        log.compact_through(before, record.previous_term)
    elif before >= log.base:
        log.cut(record.position)
    for entry in record.entries:
        log.append(entry)


def _replay_snapshot(state: State, record: CompactedState) -> None:
    state.term, state.vote = record.term, record.vote
    state.log.entries.clear()
    state.log.compact_through(record.position, record.position_term)
    for entry in record.entries:
        state.log.append(entry)
    state.log.highest_term = record.highest_term


_REPLAYS: dict[type, Callable[[State, Any], None]] = {
    HardState: _replay_hard_state,
    Appended: _replay_appended,
    CompactedState: _replay_snapshot,
}
