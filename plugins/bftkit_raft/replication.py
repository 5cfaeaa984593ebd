"""The leader's side of log replication (Raft §3.5).

See `commit.py` for the commit rule.

Messages to followers are marked `early`, so they are sent in parallel with the leader's disk write (Raft §10.2.1). The
leader acknowledges its own write with a message to itself, which is delivered once the write is durable. Until
the first of these acknowledgements in a term, no message is early.
"""

from itertools import islice

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received
from bftkit.core.outputs import EngineOutput, Persist, Reject, Send
from bftkit_raft.commit import commit_by_counting
from bftkit_raft.messages import (
    AppendAccepted,
    Appended,
    AppendEntries,
    AppendRejected,
    LogEntry,
    SnapshotNeeded,
)
from bftkit_raft.progress import Mode, Progress, size_of
from bftkit_raft.state import State

MAX_INFLIGHT_MESSAGES = 64
"""Maximum number of unacknowledged AppendEntries messages per follower, excluding heartbeats."""
MAX_INFLIGHT_BYTES = 1_048_576
"""Maximum size of the unacknowledged entries per follower, excluding batch bodies."""

# --- Appending --------------------------------------------------------------------------------------------------------


def propose(state: State, out: list[EngineOutput]) -> None:
    """Append pending batches to the log, as far as the pipeline, the window and `uncommitted_bytes` allow."""
    log, options = state.log, state.options
    first, entries = log.last + 1, []
    while (
        state.pending
        and log.last < min(state.commit + options.in_flight, state.window_end)
        and state.uncommitted_bytes < options.uncommitted_bytes
    ):
        entry = LogEntry(state.term, tuple(islice(state.pending.values(), options.batches_per_entry)))
        state.uncommitted_bytes += sum(ref.size for ref in entry.refs)
        state.append(entry)
        entries.append(entry)
    if entries:
        record(state, first, tuple(entries), out)


def record(state: State, first: int, entries: tuple[LogEntry, ...], out: list[EngineOutput]) -> None:
    """Persist the leader's newly appended entries, then send the leader its own acknowledgement."""
    out.append(Persist(Appended(first, state.log.term_at(first - 1), entries)))
    out.append(Send(state.own, AppendAccepted(state.term, first + len(entries) - 1)))


# --- Sending ----------------------------------------------------------------------------------------------------------


def send_appends(state: State, out: list[EngineOutput]) -> None:
    """Send at most one message to each follower that needs an update."""
    for peer in state.others:
        progress = state.progress[peer]
        message = message_for(state, progress)
        if message is not None:
            progress.round_sent, progress.commit_sent = state.round, state.commit
            out.append(Send(peer, message, early=state.is_term_durable))


def message_for(state: State, progress: Progress) -> AppendEntries | SnapshotNeeded | None:
    """Return the next message for a follower, or None."""
    log, options = state.log, state.options
    if progress.next <= log.base:
        progress.probe(progress.next)
        progress.mode = Mode.SNAPSHOT
    if progress.mode is Mode.SNAPSHOT:
        return SnapshotNeeded(state.term, log.base, state.round) if is_due(state, progress) else None
    if progress.mode is Mode.PROBE:
        if progress.probe_sent:
            return None
        entries = log.entries_after(progress.next - 1, options.entries_per_message)
        progress.probe_sent = True
        return entries_for(state, progress.next - 1, entries)
    if progress.next <= log.last and not progress.is_full(MAX_INFLIGHT_MESSAGES, MAX_INFLIGHT_BYTES):
        previous = progress.next - 1
        entries = log.entries_after(previous, options.entries_per_message)
        progress.sent(previous + len(entries), size_of(entries))
        return entries_for(state, previous, entries)
    if is_due(state, progress):
        # A heartbeat refers to the last entry that was sent, so a follower that has missed the entry rejects it.
        return entries_for(state, progress.next - 1, ())
    if progress.commit_sent < state.commit:
        # Every member waits for each decision, so a new commit index does not wait for the next heartbeat. The message
        # refers to the acknowledged position, so that even a follower with a full window accepts it.
        return entries_for(state, progress.match, ())
    return None


def is_due(state: State, progress: Progress) -> bool:
    """Return whether the latest heartbeat round has yet to be sent to a follower."""
    return progress.round_sent < state.round


def entries_for(state: State, previous: int, entries: tuple[LogEntry, ...]) -> AppendEntries:
    """Build an AppendEntries message for the entries that follow position `previous`."""
    return AppendEntries(state.term, previous, state.log.term_at(previous), entries, state.commit, state.round)


# --- Replies ----------------------------------------------------------------------------------------------------------


def note_reply(state: State, sender: ReplicaIndex, term: int) -> Progress | None:
    """Record the arrival of a follower's reply.

    Returns:
        The follower's progress, or None if this member is not the leader in the reply's term.
    """
    if not state.leads or term != state.term:
        return None
    progress = state.progress[sender]
    progress.heard_at = state.now
    return progress


def on_append_accepted(state: State, event: Received) -> list[EngineOutput]:
    """Record a follower's acknowledgement, and commit the entries that are replicated on a quorum (Raft §3.6.2)."""
    out: list[EngineOutput] = []
    message: AppendAccepted = event.message
    progress = note_reply(state, event.sender, message.term)
    if progress is None:
        return out
    if message.position > state.log.last:
        out.append(Reject(event.sender, "the follower acknowledges entries that were not sent"))
        return out
    if event.sender == state.own:
        state.is_term_durable = True
    if progress.accepted(message.position) and message.position > state.commit:
        commit_by_counting(state, out)
    return out


def on_append_rejected(state: State, event: Received) -> list[EngineOutput]:
    """Find the position from which a follower needs entries, using the hint in its rejection (Raft §3.5, end)."""
    message: AppendRejected = event.message
    progress = note_reply(state, event.sender, message.term)
    if progress is None or event.sender == state.own or not progress.match < message.position <= state.log.last:
        return []
    if progress.mode is not Mode.REPLICATE and message.position != progress.next - 1:
        return []  # a reply to an earlier probe
    # If this log has entries of the conflicting term, both may match up to the last of them. If it has none, they
    # diverge before the follower's first entry of that term. A log that is only too short may match up to its end.
    nearest = state.log.last_up_to_term(message.conflict_term)
    if not message.conflict_term or nearest >= message.position or state.log.term_at(nearest) != message.conflict_term:
        nearest = message.conflict_position - 1
    progress.probe(min(nearest + 1, message.position))
    return []
