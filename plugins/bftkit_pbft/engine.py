"""The engine class and its `EngineSpec`, with input dispatch and status reporting."""

from collections.abc import Sequence
from functools import partial

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec, EngineStatus, SigningRule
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
from bftkit_pbft.checkpointing import on_caught_up, on_stable
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.messages import (
    COMMIT_KIND,
    NEW_VIEW_KIND,
    PREPARE_KIND,
    VIEW_CHANGE_KIND,
    CommitVote,
    FetchNewView,
    FetchProposal,
    FetchViewChange,
    NewView,
    NewViewCopy,
    PbftMessage,
    PbftRecord,
    Prepare,
    PrePrepare,
    PrePrepareCopy,
    Suspect,
    ViewChange,
    ViewChangeCopy,
)
from bftkit_pbft.new_view import on_new_view, on_new_view_copy
from bftkit_pbft.normal_case import (
    is_redundant_vote,
    on_available,
    on_commit,
    on_pre_prepare,
    on_pre_prepare_copy,
    on_prepare,
)
from bftkit_pbft.recovery import restore, start_again
from bftkit_pbft.retransmission import (
    arm_timer,
    on_fetch_new_view,
    on_fetch_proposal,
    on_fetch_view_change,
    on_retransmit_timeout,
)
from bftkit_pbft.state import RETRANSMIT, State
from bftkit_pbft.validation import check, claims, commit_problem, routing_key
from bftkit_pbft.view_change import on_suspect, on_suspect_leader, on_view_change, on_view_change_copy
from bftkit_pbft.window import window_length

MESSAGE_HANDLERS: dict[type, Handler] = {
    PrePrepare: on_pre_prepare,
    Prepare: on_prepare,
    CommitVote: on_commit,
    Suspect: on_suspect,
    ViewChange: on_view_change,
    NewView: on_new_view,
    FetchViewChange: on_fetch_view_change,
    ViewChangeCopy: on_view_change_copy,
    FetchNewView: on_fetch_new_view,
    NewViewCopy: on_new_view_copy,
    FetchProposal: on_fetch_proposal,
    PrePrepareCopy: on_pre_prepare_copy,
}

FETCHES = (FetchProposal, FetchNewView, FetchViewChange)
"""Request types that trigger a reply without advancing the protocol."""

TIMER_HANDLERS: dict[str, Handler] = {RETRANSMIT: on_retransmit_timeout}


def on_received(state: State, event: Received) -> list[EngineOutput]:
    """Dispatch a message to its handler.

    If this replica is more than a window behind the group, it ignores all peer messages except fetch requests.
    """
    if state.is_left_behind and event.sender != state.own and not isinstance(event.message, FETCHES):
        return []
    return MESSAGE_HANDLERS[type(event.message)](state, event)


INPUT_HANDLERS: dict[type, Handler] = {
    Received: on_received,
    BatchesAvailable: on_available,
    TimerFired: partial(dispatch_timer, TIMER_HANDLERS),
    CheckpointStable: on_stable,
    CaughtUp: on_caught_up,
    SuspectLeader: on_suspect_leader,
}


class PbftEngine:
    """The PBFT implementation of `ConsensusEngine` for one replica."""

    def __init__(self, state: State) -> None:
        self.state = state
        """The engine's protocol state."""

    def start(self, now: int) -> list[EngineOutput]:
        """Start the engine and return its initial outputs.

        The replica calls this method once, before the first step.
        """
        self.state.now = now
        out = start_again(self.state)
        arm_timer(self.state, out)
        return out

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Handle one input and return the outputs, to be performed in order."""
        state = self.state
        state.now = event.now
        out = INPUT_HANDLERS[type(event)](state, event)
        arm_timer(state, out)
        return out

    @property
    def view(self) -> int:
        """Return the current view."""
        return self.state.view

    def status(self) -> EngineStatus:
        """Return the view, the primary, and what this replica is waiting for."""
        return status(self.state)


def is_redundant(engine: PbftEngine, sender: ReplicaIndex, message: PbftMessage) -> bool:
    """Return whether a vote is no longer needed and can be dropped without verifying its signature."""
    return isinstance(message, Prepare | CommitVote) and is_redundant_vote(engine.state, sender, message)


def build(
    context: EngineContext, genesis: EpochStart, checkpoint: CheckpointCertificate, records: Sequence[PbftRecord]
) -> PbftEngine:
    """Restore an engine from the latest stable checkpoint and the records persisted after it."""
    return PbftEngine(restore(context, checkpoint, records))


def protocol_name(options: PbftOptions) -> str:
    """Return the name of the published protocol that runs with these options."""
    return "PBFT"


SPEC = EngineSpec(
    name="pbft",
    protocol=protocol_name,
    version="1",
    fault_model=FaultModel.BYZANTINE,
    messages=PbftMessage,
    records=PbftRecord,
    options_type=PbftOptions,
    build=build,
    check=check,
    claims=claims,
    proposals=frozenset((PrePrepare,)),
    routing_key=routing_key,
    commit_problem=commit_problem,
    is_redundant=is_redundant,
    signing={
        PREPARE_KIND: SigningRule(guarded=True, raises_floor=0),
        COMMIT_KIND: SigningRule(guarded=True, raises_floor=0),
        VIEW_CHANGE_KIND: SigningRule(guarded=False, raises_floor=0),
        NEW_VIEW_KIND: SigningRule(guarded=False),
    },
    window=window_length,
)
"""The specification that a host uses to run the PBFT engine."""


def status(state: State) -> EngineStatus:
    """Return the view, the primary, and what this replica is waiting for."""
    mode = "normal" if state.active else "view change"
    waiting_for, waiting_on = what_is_missing(state)
    return EngineStatus(state.view, state.leader, state.committed, mode, waiting_for, waiting_on, _has_voted(state))


def _has_voted(state: State) -> bool:
    """Return whether this replica has sent a COMMIT, and so may have helped to decide a position."""
    # PBFT §4.2: a replica sends COMMIT only with a prepared certificate, which it keeps.
    has_committed = max(state.committed, state.low) > state.context.start.position
    return has_committed or any(slot.prepared is not None for slot in state.slots.values())


def what_is_missing(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe the event that the engine is waiting for, and list the members that can cause that event."""
    if state.is_left_behind:
        return f"the state of checkpoint {state.low}, by execution or catch-up", (state.own,)
    if not state.active:
        return missing_in_view_change(state)
    if state.committed < state.low:
        return f"the state of checkpoint {state.low}, by catch-up", state.others
    if state.committed >= state.vote_limit:
        return f"a stable checkpoint above {state.low}: the window is full", ()
    if state.committed < state.top:
        return missing_at(state, state.committed + 1)
    if state.suspects:
        trusting = tuple(member for member, view in enumerate(state.suspected) if view < state.view)
        return f"further suspicions of the primary of view {state.view}", trusting
    return "", ()


def missing_in_view_change(state: State) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what the view change is waiting for, and list the members that have yet to act."""
    if state.leader is None:
        behind = tuple(member for member, view in enumerate(state.reached) if view < state.view)
        return f"a quorum of view changes to view {state.view}", behind
    return f"the new view {state.view}", (state.primary,)


def missing_at(state: State, position: int) -> tuple[str, tuple[ReplicaIndex, ...]]:
    """Describe what an undecided log position is waiting for, and list the members that have yet to act."""
    slot = state.slots.get(position)
    if slot is None or slot.refs is None:
        return f"the proposal of position {position}", (state.primary,)
    if not slot.is_available:
        return f"the batch of position {position}", (state.primary,)
    if not slot.commit_voted:
        return f"prepares for position {position}", slot.prepares.missing(slot.digest)
    return f"commits for position {position}", slot.commits.missing(slot.digest)
