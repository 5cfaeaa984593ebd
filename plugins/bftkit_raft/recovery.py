"""Starting a member: at the beginning of an epoch, or from its records after a restart.

The records restore the term, the vote and the log. The commit index comes from the host (`CaughtUp`) or from
the next leader. A member always restarts as a follower.
"""

from collections.abc import Callable, Sequence
from typing import Any

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.outputs import EngineOutput
from bftkit_raft.election import lead_first_term, start_pre_vote
from bftkit_raft.messages import Appended, CompactedState, HardState, RaftRecord
from bftkit_raft.state import FIRST_TERM, State, initial_state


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
    # The first leader writes a record before it sends anything. Without a record, it has not led the first term yet.
    if not records and position <= context.start.position:
        state.leader = state.scheduled_leader(FIRST_TERM)
    return state


def start_member(state: State) -> list[EngineOutput]:
    """Lead or follow in the first term or, after a restart, schedule an early pre-vote."""
    if state.leader == state.own:
        return lead_first_term(state)
    if state.leader is not None:
        state.heard_at = state.quiet_since = state.now
        return []
    # A pre-vote does not disrupt an existing leader (Raft §9.6).
    options = state.options
    state.quiet_since = state.now + 2 * options.heartbeat_ms - options.election_timeout_ms
    return [] if state.others else start_pre_vote(state)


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
