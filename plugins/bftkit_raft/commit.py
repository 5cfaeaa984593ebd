"""When an entry is committed (Raft §3.5, §3.6.2), and which followers must learn of it at once."""

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import LITTLE_BYTES
from bftkit.core.outputs import Commit, EngineOutput
from bftkit_raft.state import State
from bftkit_raft.validation import proof_of_term


def commit_through(state: State, position: int, out: list[EngineOutput]) -> None:
    """Output all entries up to a committed position, in order."""
    log = state.log
    while state.commit < position:
        state.commit += 1
        entry = log.entry(state.commit)
        out.append(Commit(state.commit, entry.refs, proof_of_term(entry.term)))
        if state.leads:
            note_committed(state, entry.refs)


def note_committed(state: State, refs: tuple[BatchRef, ...]) -> None:
    """At a leader: mark the followers that wait for the entry which was just committed.

    The others learn of it with the next entry or heartbeat (Raft §3.5).
    """
    position, size = state.commit, 0
    # All members wait for the start of a term, for a checkpoint, and for a step of a reconfiguration.
    concerns_all = not refs or position % state.context.limits.checkpoint_interval == 0
    for ref in refs:
        state.progress[ref.origin].commit_due = position  # it answers the clients
        concerns_all |= ref.control
        size += ref.size
    state.uncommitted_bytes -= size
    # Beside long batches one more message costs little, and until it arrives they take their origin's places.
    if concerns_all or size >= LITTLE_BYTES:
        for progress in state.progress:
            progress.commit_due = position


def commit_by_counting(state: State, out: list[EngineOutput]) -> None:
    """At a leader: commit what a quorum has acknowledged, but only if that entry is of the current term."""
    matches = sorted([progress.match for progress in state.progress], reverse=True)
    reached = matches[state.quorum.quorum - 1]
    # Raft §3.6.2, Fig. 3.7: a later leader may overwrite an entry of an earlier term although a majority holds it. So
    # such an entry is committed only together with one of the current term.
    if reached > state.commit and state.log.term_at(reached) == state.term:
        commit_through(state, reached, out)


def learn_commit(state: State, out: list[EngineOutput]) -> None:
    """At a follower: commit what the leader has committed, as far as this log is known to equal the leader's."""
    commit_through(state, min(state.leader_commit, state.matched), out)
