"""Linearizable reads without a log entry: ReadIndex (Raft §6.4) and, as an option, leases (§6.4.1).

The leader records its commit index, then confirms its leadership with one heartbeat round that covers all waiting
reads. Followers request the read index from the leader. A leader that holds a lease skips the round.
"""

from bftkit.core.inputs import ReadIndexRequest, Received, TimerFired
from bftkit.core.outputs import EngineOutput, Persist, ReadIndexReady, Send
from bftkit_raft.messages import ReadIndex, ReadIndexReply, ReadIndexSession
from bftkit_raft.replication import next_round
from bftkit_raft.state import Confirmation, RequestedReadIndex, State

MAX_WAITING_READS = 4_096
"""Maximum number of local reads waiting for a read index.

Additional reads are dropped.
"""
REQUESTS_KEPT = 4
"""Maximum number of queued read index requests per follower.

A correct follower has only one outstanding.
"""


def on_read(state: State, event: ReadIndexRequest) -> list[EngineOutput]:
    """Queue a local read, to be processed at the end of the step."""
    if state.sealed is None and state.reads.count < MAX_WAITING_READS:
        state.reads.tokens.append(event.token)
    return []


# --- The leader -------------------------------------------------------------------------------------------------------


def on_read_index(state: State, event: Received) -> list[EngineOutput]:
    """Queue a follower's read index request for the next heartbeat round, ignoring duplicates."""
    message: ReadIndex = event.message
    request = (event.sender, message.incarnation, message.number)
    requests = state.reads.requests
    queued = sum(1 for sender, _, _ in requests if sender == event.sender)
    is_known = request in requests or any(request in each.requests for each in state.reads.confirming)
    if state.leads and not is_known and queued < REQUESTS_KEPT:
        requests.append(request)
    return []


def serve_reads(state: State, out: list[EngineOutput]) -> None:
    """Serve confirmed reads and start a heartbeat round for queued reads."""
    reads = state.reads
    if state.options.lease_reads:
        renew_lease(state)
    while reads.confirming and is_confirmed(state, reads.confirming[0].round):
        reply(state, reads.confirming.pop(0), out)
    # The member paces its own requests, so their rounds may overlap. Followers cannot cause an additional round.
    if not (reads.tokens or (reads.requests and not reads.confirming)) or not may_read(state):
        return
    waiting = Confirmation(0, state.commit, reads.tokens, reads.requests)
    reads.tokens, reads.requests = [], []
    if holds_lease(state):
        reply(state, waiting, out)
        return
    next_round(state)
    waiting.round = state.round
    if is_confirmed(state, waiting.round):
        reply(state, waiting, out)  # a single member is its own quorum
    else:
        reads.confirming.append(waiting)


def may_read(state: State) -> bool:
    """Return whether the leader's commit index is known to be current, so that reads may be served."""
    # Raft §6.4, step 1: at the start of its term a leader may not know which entries are committed. It does once it
    # has committed the entry that begins its term.
    return state.commit >= state.term_begin


def is_confirmed(state: State, round_: int) -> bool:
    """Return whether a quorum has confirmed the leader by replying to heartbeat round `round_` or later."""
    return quorum_round(state) >= round_


def quorum_round(state: State) -> int:
    """Return the latest heartbeat round that a quorum has acknowledged, counting the leader itself."""
    rounds = [state.round if member == state.own else one.round for member, one in enumerate(state.progress)]
    return state.quorum.reached_by_quorum(rounds)


def reply(state: State, confirmed: Confirmation, out: list[EngineOutput]) -> None:
    """Deliver the confirmed read index to the waiting local reads and followers."""
    for token in confirmed.tokens:
        out.append(ReadIndexReady(token, confirmed.position))
    for follower, incarnation, number in confirmed.requests:
        progress = state.progress[follower]
        progress.commit_due = max(progress.commit_due, confirmed.position)
        out.append(Send(follower, ReadIndexReply(state.term, incarnation, number, confirmed.position)))


# --- Leases, Raft §6.4.1 ----------------------------------------------------------------------------------------------


def renew_lease(state: State) -> None:
    """Renew the leader's lease from the latest heartbeat round that a quorum has confirmed."""
    # The lease counts from when the round was sent. The followers' promise began when they received it; counting from
    # the replies would make the lease outlast that promise.
    reached = quorum_round(state)
    sent = state.round_sent_at
    while sent and sent[0][0] <= reached:
        state.lease_from = sent.popleft()[1]


def holds_lease(state: State) -> bool:
    """Return whether the leader's lease is valid, assuming that clock drift is within the configured limit."""
    # The target of a leadership transfer may be elected before the lease ends (§3.10): no lease from then on.
    if not state.options.lease_reads or state.lease_is_over or state.transfer is not None or state.lease_from is None:
        return False
    return state.now < state.lease_from + state.options.lease_ms


# --- Followers --------------------------------------------------------------------------------------------------------


def request_read_index(state: State, out: list[EngineOutput]) -> None:
    """Request a read index for all queued reads, unless a request is already outstanding."""
    reads = state.reads
    if not reads.tokens or reads.sent is not None or state.leader is None or state.sealed is not None:
        return
    if not reads.incarnation_is_recorded:
        # A reply to a request from before a crash would be older than the reads of this process.
        reads.incarnation += 1
        reads.incarnation_is_recorded = True
        out.append(Persist(ReadIndexSession(reads.incarnation)))
    reads.number += 1
    reads.sent = RequestedReadIndex(reads.number, state.leader, reads.tokens)
    reads.tokens = []
    out.append(Send(state.leader, ReadIndex(state.term, reads.incarnation, reads.number)))


def on_read_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Resend the outstanding read index request, in case the request or its reply was lost."""
    sent = state.reads.sent
    return [] if sent is None else [Send(sent.to, ReadIndex(state.term, state.reads.incarnation, sent.number))]


def on_read_index_reply(state: State, event: Received) -> list[EngineOutput]:
    """Release the reads covered by the outstanding request.

    Stale and duplicate replies are ignored.
    """
    message: ReadIndexReply = event.message
    reads = state.reads
    if reads.sent is None or (message.incarnation, message.number) != (reads.incarnation, reads.sent.number):
        return []
    tokens, reads.sent = reads.sent.tokens, None
    return [ReadIndexReady(token, message.position) for token in tokens]
