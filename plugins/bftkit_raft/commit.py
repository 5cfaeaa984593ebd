"""The commit rule (Raft §3.5, §3.6.2)."""

from bftkit.core.outputs import Commit, EngineOutput
from bftkit_raft.state import State
from bftkit_raft.validation import proof_of_term


def commit_through(state: State, position: int, out: list[EngineOutput]) -> None:
    """Emit a `Commit` for each uncommitted entry up to and including `position`."""
    log = state.log
    while state.commit < position:
        state.commit += 1
        entry = log.entry(state.commit)
        out.append(Commit(state.commit, entry.refs, proof_of_term(entry.term)))
        if state.leads:
            state.uncommitted_bytes -= sum(ref.size for ref in entry.refs)


def commit_by_counting(state: State, out: list[EngineOutput]) -> None:
    """Commit up to the highest entry that a quorum has acknowledged, provided it is from the leader's term."""
    reached = state.quorum.reached_by_quorum([progress.match for progress in state.progress])
    # Raft §3.6.2, Fig. 3.7: a later leader may overwrite an entry of an earlier term although a majority holds it. So
    # such an entry is committed only together with one of the current term.
    if reached > state.commit and state.log.term_at(reached) == state.term:
        commit_through(state, reached, out)


def learn_commit(state: State, out: list[EngineOutput]) -> None:
    """Advance a follower's commit index to the leader's, but not past the point where their logs match."""
    commit_through(state, min(state.leader_commit, state.matched), out)
