"""The follower's side of log replication (Raft §3.5).

An acknowledgement covers batch bodies as well as entries, so a follower appends an entry only after its bodies are
durable. Until then, the entry and all later entries wait in `deferred`. The host may forget a request for bodies,
so the follower repeats the request with each message of the leader, which includes the heartbeats.
"""

from itertools import islice, takewhile

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import BatchesAvailable, Received
from bftkit.core.outputs import EngineOutput, FetchBatches, Persist, Reject, Send, StartCatchUp
from bftkit_raft.commit import learn_commit
from bftkit_raft.election import adopt_term, become_follower
from bftkit_raft.messages import (
    AppendAccepted,
    Appended,
    AppendEntries,
    AppendRejected,
    LogEntry,
    SnapshotNeeded,
)
from bftkit_raft.state import Role, State

# --- AppendEntries ----------------------------------------------------------------------------------------------------

MAX_DEFERRED = 1_024
"""Maximum number of deferred entries once the window is full.

This limit is needed because the sender may be Byzantine after a hot swap.
"""

MAX_EMPTY_ENTRIES = 65_536
"""Maximum number of empty entries after the window, for the same reason.

Correct leaders append one for each election that is won before anything commits.
"""

MAX_REQUESTED = 32
"""Maximum number of missing bodies that a follower requests at a time, since the host keeps only 64 requests."""


def accept_leader(state: State, sender: ReplicaIndex, term: int, out: list[EngineOutput]) -> bool:
    """Return whether a message comes from the current leader, and follow the sender if so.

    A sender with a stale term receives a rejection, and a second leader in the same term is reported.
    """
    if term < state.term:
        out.append(Send(sender, AppendRejected(state.term, 0, 0, 0)))  # makes the stale leader step down (Raft §3.3)
        return False
    if state.leads or (state.leader is not None and state.leader != sender):
        out.append(Reject(sender, f"a second leader in term {term}"))
        return False
    if state.role is not Role.FOLLOWER or state.leader is None:
        become_follower(state, sender)
    state.heard_at = state.quiet_since = state.now
    return True


def on_append_entries(state: State, event: Received) -> list[EngineOutput]:
    """Append the leader's entries if the log consistency check passes (Raft Fig. 3.1, AppendEntries RPC)."""
    out: list[EngineOutput] = []
    message: AppendEntries = event.message
    if not accept_leader(state, event.sender, message.term, out):
        return out
    if contradicts_decision(state, message):
        depose_stale_leader(state, out)
        # makes the stale leader step down (Raft §3.3)
        out.append(Send(event.sender, AppendRejected(state.term, 0, 0, 0)))
        return out
    is_new_round = message.round > state.leader_round
    state.leader_round = max(state.leader_round, message.round)
    if not matches_before(state, message):
        if message.previous_position > state.window_end:
            # Earlier entries were dropped because the window was full. A rejection would make the leader resend them in
            # a tight loop, so acknowledge the current match position instead.
            acknowledge(state, out)
        else:
            out.append(Send(event.sender, rejection(state, message)))
        return out
    append_from_leader(state, message, out)
    state.leader_commit = max(state.leader_commit, message.commit)
    # Entries that wait for bodies are acknowledged when the bodies arrive. A new commit index needs no reply.
    if is_new_round or (message.entries and state.matched > message.previous_position):
        acknowledge(state, out)
    else:
        learn_commit(state, out)
    return out


def contradicts_decision(state: State, message: AppendEntries) -> bool:
    """Return whether the message conflicts with a committed entry.

    Entries with unknown terms are ignored.
    """
    log, position = state.log, message.previous_position
    if position > state.commit:
        return False
    for term in (message.previous_term, *[entry.term for entry in message.entries]):
        if position > state.commit:
            return False
        if position >= log.base and term and log.term_at(position) not in (0, term):
            return True
        position += 1
    return False


def depose_stale_leader(state: State, out: list[EngineOutput]) -> None:
    """Move to the next term to depose a leader whose log lacks a committed entry."""
    # A leader has every entry committed before its term (Raft §3.6.3). This entry must therefore have been committed in
    # a later term, which this member knows only through catch-up. Appending the stale leader's entries after it would
    # corrupt the log.
    adopt_term(state, state.term + 1, out)


def matches_before(state: State, message: AppendEntries) -> bool:
    """Return whether the log and deferred entries match the leader's log up to `previous_position` (Raft §3.5)."""
    previous, log = message.previous_position, state.log
    if previous <= max(state.commit, state.matched):
        return True  # committed entries are the same at all members
    if state.deferred and previous <= state.matched + len(state.deferred):
        return state.deferred[previous - state.matched - 1].term == message.previous_term
    return previous <= log.last and log.term_at(previous) == message.previous_term


def rejection(state: State, message: AppendEntries) -> AppendRejected:
    """Build a rejection that tells the leader where the two logs diverge (end of Raft §3.5)."""
    previous, log = message.previous_position, state.log
    if previous > log.last:
        end = max(log.last, state.matched + len(state.deferred))
        return AppendRejected(state.term, previous, 0, end + 1)
    conflict = log.term_at(previous)
    first = max(log.first_of_term(conflict), state.commit + 1)
    return AppendRejected(state.term, previous, conflict, first)


def append_from_leader(state: State, message: AppendEntries, out: list[EngineOutput]) -> None:
    """Skip entries that are already in the log, and append the rest once their batch bodies are available."""
    log, previous, entries = state.log, message.previous_position, message.entries
    count, known = len(entries), 0
    # Raft Fig. 3.1: only "if an existing entry conflicts with a new one" are entries deleted. A late message that
    # repeats entries must not truncate those after them.
    while known < count and (position := previous + known + 1) <= log.last:
        if position > state.commit and log.term_at(position) != entries[known].term:
            break
        known += 1
    reached = previous + known
    if state.matched < reached <= log.last:
        state.matched = reached
    defer_entries(state, reached, entries[known:])
    if state.deferred and state.matched < log.last:
        # The conflicting entries are deleted now, although their replacements may never get their bodies. The log is
        # then a prefix of the leader's, which the next election relies on: see `discard_uncommitted`.
        log.cut(state.matched + 1)
        out.append(Persist(Appended(state.matched + 1, log.term_at(state.matched), ())))
    append_complete(state, out)


def drop_deferred_through(state: State, position: int) -> None:
    """Advance `matched` to `position` and drop the deferred entries up to that position."""
    state.deferred = state.deferred[position - state.matched :]
    state.matched = position
    state.fetched = {ref.digest: ref for ref in deferred_batches(state) if state.fetched.get(ref.digest) == ref}


def defer_entries(state: State, reached: int, entries: tuple[LogEntry, ...]) -> None:
    """Defer the new entries that follow position `reached`, up to the end of the window.

    Empty entries may exceed the window until `MAX_DEFERRED` entries are waiting. The leader resends the rest.
    """
    end = state.matched + len(state.deferred)
    for entry in entries[max(0, end - reached) :] if reached <= end else ():
        end += 1
        if end > state.window_end and (entry.refs or len(state.deferred) >= MAX_DEFERRED):
            break
        if end > state.window_end + MAX_EMPTY_ENTRIES:
            break
        state.deferred.append(entry)


def append_complete(state: State, out: list[EngineOutput]) -> None:
    """Append deferred entries until one lacks a batch body, and request the missing bodies."""
    taken = tuple(takewhile(lambda entry: all(map(state.has_body, entry.refs)), state.deferred))
    if taken:
        out.append(Persist(Appended(state.matched + 1, state.log.term_at(state.matched), taken)))
        for entry in taken:
            state.append(entry)
        drop_deferred_through(state, state.log.last)
    missing = {ref.digest: ref for ref in deferred_batches(state) if not state.has_body(ref)}
    if missing and state.leader is not None:
        others = (index for index in state.others if index != state.leader)
        out.append(FetchBatches(tuple(islice(missing.values(), MAX_REQUESTED)), (state.leader, *others), state.leader))


def deferred_batches(state: State) -> list[BatchRef]:
    """Return the batches in the deferred entries, in log order."""
    return [ref for entry in state.deferred for ref in entry.refs]


def acknowledge(state: State, out: list[EngineOutput]) -> None:
    """Send the match position to the leader and advance the commit index."""
    if state.leader is not None:
        out.append(Send(state.leader, AppendAccepted(state.term, state.matched)))
    learn_commit(state, out)


def on_snapshot_needed(state: State, event: Received) -> list[EngineOutput]:
    """Start catch-up because the leader has compacted entries that this member lacks (Raft §5)."""
    out: list[EngineOutput] = []
    message: SnapshotNeeded = event.message
    if not accept_leader(state, event.sender, message.term, out):
        return out
    state.leader_round = max(state.leader_round, message.round)
    if message.position > state.commit:
        out.append(StartCatchUp(message.position, (event.sender,)))
    acknowledge(state, out)
    return out


# --- Bodies -----------------------------------------------------------------------------------------------------------


def on_available(state: State, event: BatchesAvailable) -> list[EngineOutput]:
    """Queue or withdraw the host's offers, and append the deferred entries that were waiting for these bodies."""
    out: list[EngineOutput] = []
    awaited = set(deferred_batches(state))
    for ref in event.refs:
        if event.decided:
            state.pending.pop(ref.digest, None)
        else:
            state.pending[ref.digest] = ref
        if ref in awaited:
            state.fetched[ref.digest] = ref
    if not awaited.isdisjoint(event.refs):
        before = state.matched
        append_complete(state, out)
        if state.matched > before:
            acknowledge(state, out)
    return out
