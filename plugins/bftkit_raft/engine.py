"""The engine class and its `EngineSpec`, with input dispatch and status reporting."""

from collections.abc import Sequence
from functools import partial

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec, EngineStatus
from bftkit.core.epoch import EpochStart
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import (
    BatchesAvailable,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.outputs import EngineOutput
from bftkit.core.quorum import FaultModel
from bftkit.core.timers import Handler, dispatch_timer
from bftkit_raft.checkpointing import on_stable, on_synced
from bftkit_raft.config import RaftOptions
from bftkit_raft.election import adopt_term, on_election_timeout, on_request_vote, on_suspect_leader, on_vote
from bftkit_raft.follower import deferred_batches, on_append_entries, on_available, on_snapshot_needed
from bftkit_raft.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    RaftMessage,
    RaftRecord,
    RequestVote,
    RequestVoteReply,
    SnapshotNeeded,
)
from bftkit_raft.recovery import restore, start_member
from bftkit_raft.replication import on_append_accepted, on_append_rejected, propose, send_appends
from bftkit_raft.state import Role, State
from bftkit_raft.timers import ELECTION, HEARTBEAT, arm_timers, on_heartbeat_timeout
from bftkit_raft.validation import check, claims, commit_problem, references, routing_key, window_length

MESSAGE_HANDLERS: dict[type, Handler] = {
    RequestVote: on_request_vote,
    RequestVoteReply: on_vote,
    AppendEntries: on_append_entries,
    AppendAccepted: on_append_accepted,
    AppendRejected: on_append_rejected,
    SnapshotNeeded: on_snapshot_needed,
}

_LEADER_MESSAGES = frozenset((AppendEntries, SnapshotNeeded))

TIMER_HANDLERS: dict[str, Handler] = {
    ELECTION: on_election_timeout,
    HEARTBEAT: on_heartbeat_timeout,
}


def on_received(state: State, event: Received) -> list[EngineOutput]:
    """Dispatch a message to its handler, first adopting the sender's term if that term is later (Raft §3.3)."""
    message = event.message
    # A suspected leader's requests for votes still count, because its log may be the only one that can win.
    if event.sender == state.suspect and message.term == state.term and type(message) in _LEADER_MESSAGES:
        return []
    # A RequestVote may be a pre-vote, or one to ignore because a leader is alive (§4.2.3, §9.6): its handler decides.
    if message.term > state.term and type(message) is not RequestVote:
        out: list[EngineOutput] = []
        adopt_term(state, message.term, out)
        return out + MESSAGE_HANDLERS[type(message)](state, event)
    return MESSAGE_HANDLERS[type(message)](state, event)


INPUT_HANDLERS: dict[type, Handler] = {
    Received: on_received,
    BatchesAvailable: on_available,
    TimerFired: partial(dispatch_timer, TIMER_HANDLERS),
    CheckpointStable: on_stable,
    CaughtUp: on_synced,
    SuspectLeader: on_suspect_leader,
}


class RaftEngine:
    """The Raft implementation of `ConsensusEngine` for one member."""

    def __init__(self, state: State) -> None:
        self.state = state
        """The engine's protocol state."""

    def start(self, now: int) -> list[EngineOutput]:
        """Start the engine and return its initial outputs.

        The replica calls this method once, before the first step.
        """
        self.state.now = now
        out = start_member(self.state)
        arm_timers(self.state, out)
        return out

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Handle one input and return the outputs, to be performed in order."""
        state = self.state
        state.now = event.now
        out = INPUT_HANDLERS[type(event)](state, event)
        if state.leads:
            propose(state, out)
            send_appends(state, out)
        arm_timers(state, out)
        return out

    @property
    def view(self) -> int:
        """Return the current term."""
        return self.state.term

    def status(self) -> EngineStatus:
        """Return the term, the leader, and what this member is waiting for."""
        return status(self.state)


def build(
    context: EngineContext, genesis: EpochStart, checkpoint: CheckpointCertificate, records: Sequence[RaftRecord]
) -> RaftEngine:
    """Restore an engine from the latest stable checkpoint and the records persisted after it."""
    return RaftEngine(restore(context, checkpoint, records))


def protocol_name(options: RaftOptions) -> str:
    """Return the name of the published protocol that runs with these options."""
    return "Raft"


SPEC = EngineSpec(
    name="raft",
    protocol=protocol_name,
    version="2",
    fault_model=FaultModel.CRASH,
    messages=RaftMessage,
    records=RaftRecord,
    options_type=RaftOptions,
    build=build,
    check=check,
    claims=claims,
    references=references,
    proposals=frozenset((AppendEntries,)),
    routing_key=routing_key,
    commit_problem=commit_problem,
    signing={},
    window=window_length,
)
"""The specification that a host uses to run the Raft engine."""


def status(state: State) -> EngineStatus:
    """Return the term, the leader, and what this member is waiting for."""
    waiting_for, waiting_on = what_is_missing(state)
    # A suspected leader is still reported, so that the host repeats its suspicion until the term ends.
    leader = state.suspect if state.leader is None else state.leader
    return EngineStatus(state.term, leader, state.commit, state.role.value, waiting_for, waiting_on, _has_voted(state))


def _has_voted(state: State) -> bool:
    """Return whether this member may have helped to commit an entry."""
    # An acknowledged entry that was deleted since was never committed, or the later leader would have it (Raft §3.6.3).
    return state.log.last > state.context.start.position


def what_is_missing(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe the event that the engine is waiting for, and list the members that can cause that event."""
    if state.leads:
        return missing_for_leader(state)
    if state.role is Role.FOLLOWER and state.leader is not None:
        return missing_for_follower(state, state.leader)
    if state.role is Role.FOLLOWER:
        return "a leader", state.others
    silent = tuple(state.quorum.others(state.votes))
    return f"votes for term {state.term + (state.role is Role.PRE_CANDIDATE)}", silent


def missing_for_leader(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what the leader is waiting for, and list the members that have yet to act."""
    if state.log.last > state.commit:
        position = state.commit + 1
        behind = (member for member, one in enumerate(state.progress) if one.match < position)
        return f"acknowledgements of position {position}", tuple(behind)
    if state.pending:
        return f"a stable checkpoint above {state.low}: the window is full", ()
    return "", ()


def missing_for_follower(state: State, leader: ReplicaIndex) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what a follower is waiting to receive from its leader."""
    if state.deferred:
        missing = {ref.digest for ref in deferred_batches(state) if not state.has_body(ref)}
        return f"bodies of {len(missing)} batches after position {state.matched}", (leader,)
    if state.log.last > state.commit:
        return f"the commit of position {state.commit + 1}", (leader,)
    return "", ()
