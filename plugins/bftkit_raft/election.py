"""Elections and role changes (Raft §3.4), with pre-vote (§9.6) and leader stickiness (§4.2.3).

Before starting an election, a member asks whether it could win. This pre-vote changes no state on other members.
Members that have a live leader refuse to vote. Conversely, a leader steps down when it loses contact with a quorum
(check-quorum, §6.2).
"""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received, SuspectLeader, TimerFired
from bftkit.core.outputs import Broadcast, EngineOutput, Persist, Send
from bftkit_raft.messages import HardState, LogEntry, RequestVote, RequestVoteReply
from bftkit_raft.progress import Progress
from bftkit_raft.replication import record
from bftkit_raft.state import Role, State

SUSPICION_TIMEOUTS = 4
"""How long a suspected leader is ignored, in election timeouts. An election begins within three of them."""

# --- Candidates -------------------------------------------------------------------------------------------------------


def on_election_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Start a pre-vote if no leader has sent anything for T to 2 T, where T is the election timeout."""
    if state.leads or election_delay_ms(state) > 0:
        return []
    return start_pre_vote(state)


def on_suspect_leader(state: State, event: SuspectLeader) -> list[EngineOutput]:
    """Stop following a leader that sends heartbeats but makes no progress.

    The thesis has no such rule. To the protocol, the leader's messages are lost, which is always safe. The leader is
    replaced only if a majority ignores it.
    """
    if event.member == state.leader and not state.leads:
        state.ignored_until[event.member] = state.now + SUSPICION_TIMEOUTS * state.options.election_timeout_ms
        become_follower(state, None)
    return []


def election_delay_ms(state: State) -> int:
    """Return the time until the election timeout in milliseconds, which is zero or negative once it has expired."""
    # The paper gives all members the same chance. To elect in proportion to power, the members with the power of the
    # scheduled leader compete first, and the others wait one timeout longer. With equal powers, no member waits.
    powers = state.quorum.powers
    timeouts = 1 if powers[state.own] == powers[state.context.leaders.leader(state.term)] else 2
    return state.quiet_since + timeouts * state.options.election_timeout_ms - state.now


def start_pre_vote(state: State) -> list[EngineOutput]:
    """Become a pre-candidate and request pre-votes from all members."""
    become_follower(state, None)
    state.role = Role.PRE_CANDIDATE
    state.quiet_since = state.now
    log = state.log
    # Raft §9.6: a pre-vote increments no term, so a partitioned member cannot depose the leader when it rejoins.
    return [Broadcast(RequestVote(state.term + 1, log.last, log.last_term, pre=True))]


def start_election(state: State) -> list[EngineOutput]:
    """Become a candidate in the next term and request votes."""
    become_follower(state, None)
    state.term += 1
    state.vote = state.own
    state.role = Role.CANDIDATE
    state.quiet_since = state.now
    log = state.log
    request = RequestVote(state.term, log.last, log.last_term)
    # The broadcast is also delivered locally, so this member counts its own vote only once the record is durable.
    return [Persist(HardState(state.term, state.own)), Broadcast(request)]


# --- Votes ------------------------------------------------------------------------------------------------------------


def on_request_vote(state: State, event: Received) -> list[EngineOutput]:
    """Grant at most one vote per term, and only if the candidate's log is at least as up-to-date as the local log.

    A member that has a live leader refuses to vote.
    """
    out: list[EngineOutput] = []
    message: RequestVote = event.message
    # Raft §4.2.3: a member with a live leader refuses, and neither its term nor a timer changes. If the leader itself
    # requests a vote, it has restarted and lost its role, so it may be elected again.
    if event.sender not in (state.own, state.leader) and has_live_leader(state):
        return [Send(event.sender, RequestVoteReply(state.term, message.term, granted=False, pre=message.pre))]
    # Raft §9.6: granting a pre-vote changes nothing here, so several candidates may get one.
    if message.pre:
        granted = message.term > state.term and may_vote(state, message)
        return [Send(event.sender, RequestVoteReply(state.term, message.term, granted, pre=True))]
    # Raft §3.3: adopt a later term. One record is enough for the term and the vote.
    is_later = message.term > state.term
    if is_later:
        state.term, state.vote = message.term, None
        become_follower(state, None)
    if message.term == state.term and state.vote is None and may_vote(state, message):
        state.vote = event.sender
        state.quiet_since = state.now  # Raft §3.4: granting a vote resets the election timer
        out.append(Persist(HardState(state.term, state.vote)))
    elif is_later:
        out.append(Persist(HardState(state.term, None)))
    granted = message.term == state.term and state.vote == event.sender
    out.append(Send(event.sender, RequestVoteReply(state.term, message.term, granted)))
    return out


def may_vote(state: State, message: RequestVote) -> bool:
    """Return whether a candidate's log is at least as up-to-date as this member's (Raft §3.6.1)."""
    log = state.log
    return (message.last_term, message.last_position) >= (log.last_term, log.last)


def on_vote(state: State, event: Received) -> list[EngineOutput]:
    """Count a granted vote or pre-vote.

    A quorum of pre-votes starts the election, and a quorum of votes makes this member the leader.
    """
    message: RequestVoteReply = event.message
    awaited = Role.PRE_CANDIDATE if message.pre else Role.CANDIDATE
    asked = state.term + 1 if message.pre else state.term
    if not message.granted or state.role is not awaited or message.asked != asked:
        return []
    state.votes |= 1 << event.sender
    if not state.quorum.is_quorum(member for member in range(state.quorum.members) if state.votes >> member & 1):
        return []
    return start_election(state) if message.pre else become_leader(state)


# --- Role changes -----------------------------------------------------------------------------------------------------


def become_leader(state: State) -> list[EngineOutput]:
    """Become the leader, and append a no-op entry for the new term.

    Committing this entry commits all earlier entries (Raft §3.6.2, §6.4). It has no batches and may lie past the end of
    the window; otherwise a new leader could never commit a full window.
    """
    out: list[EngineOutput] = []
    log = state.log
    state.role, state.leader = Role.LEADER, state.own
    state.votes = 0
    state.progress = [Progress(log.last + 1, state.now) for _ in range(state.quorum.members)]
    # This member's log was durable before it voted for itself.
    state.progress[state.own].accepted(log.last)
    state.uncommitted_bytes = sum(
        ref.size for entry in log.entries_after(state.commit, len(log.entries)) for ref in entry.refs
    )
    entry = LogEntry(state.term, ())
    state.append(entry)
    record(state, log.last, (entry,), out)
    state.round = 1
    return out


def adopt_term(state: State, term: int, out: list[EngineOutput]) -> None:
    """Move to a later term as a follower with no vote and no known leader (Raft §3.3)."""
    state.term, state.vote = term, None
    out.append(Persist(HardState(term, None)))
    become_follower(state, None)


def become_follower(state: State, leader: ReplicaIndex | None) -> None:
    """Become a follower in the current term and reset all role-specific state.

    `leader` is None if unknown.
    """
    if state.leads:
        state.quiet_since = state.now
        for ref in state.pending:
            state.forward_at[ref.digest] = state.now + state.options.relay_after_ms
    state.role, state.leader = Role.FOLLOWER, leader
    state.votes = 0
    state.matched = state.commit
    state.leader_commit = state.leader_round = 0
    state.deferred = []
    state.progress = []


def has_live_leader(state: State) -> bool:
    """Return whether this member is the leader or has heard from a leader within the election timeout (Raft §4.2.3)."""
    if state.leads:
        return True
    return state.leader is not None and state.now - state.heard_at < state.options.election_timeout_ms


def has_lost_quorum(state: State) -> bool:
    """Return whether less than a quorum, counting the leader, replied within the last election timeout."""
    since = state.now - state.options.election_timeout_ms
    alive = [peer for peer in state.others if state.progress[peer].heard_at >= since]
    return not state.quorum.is_quorum([state.own, *alive])
