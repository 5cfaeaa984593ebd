"""Rebuilding a replica's state from its records after a restart.

The records restore this replica's votes, its prepared certificates, the view, and whether the view is active. Other
members' votes, suspicions and offers are not restored. The retransmission timer resends the replica's votes after
`CaughtUp` has reported which positions are committed.
"""

from collections.abc import Callable, Sequence
from typing import Any

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.outputs import Broadcast, EngineOutput
from bftkit_pbft.checkpointing import advance_window
from bftkit_pbft.messages import (
    Accepted,
    CompactedState,
    NewView,
    PbftRecord,
    Prepared,
    PreparedProof,
    PrePrepare,
    ViewEntered,
    ViewLeft,
    proposal_digest,
)
from bftkit_pbft.new_view import begin_view
from bftkit_pbft.normal_case import reproposed, request_batch
from bftkit_pbft.state import Slot, State, initial_state


def restore(context: EngineContext, checkpoint: CheckpointCertificate, records: Sequence[PbftRecord]) -> State:
    """Rebuild the state by replaying the records on top of a stable checkpoint."""
    state = initial_state(context, checkpoint)
    for record in records:
        _REPLAYS[type(record)](state, record)
    state.committed = checkpoint.position
    highest = [proposal.position for proposal in slots_with_proposals(state)]
    state.top = max([state.committed, *highest])
    state.next_position = max([state.next_position, state.low + 1, state.committed + 1, *(top + 1 for top in highest)])
    return state


def slots_with_proposals(state: State) -> list[Slot]:
    """List the slots with an accepted proposal, by position."""
    return [state.slots[place] for place in sorted(state.slots) if state.slots[place].refs is not None]


def start_again(state: State) -> list[EngineOutput]:
    """Send the restored VIEW-CHANGE, if any, and request the batches that this replica has not voted for."""
    out: list[EngineOutput] = []
    if not state.active and state.own_view_change is not None:
        out.append(Broadcast(state.own_view_change))
    for slot in slots_with_proposals(state):
        request_batch(state, slot, out)
    state.entered_at = state.view_change_sent_at = state.now
    return out


def _place_again(state: State, position: int, refs: tuple[BatchRef, ...]) -> Slot:
    slot = state.slot(position)
    if slot.refs is None:
        state.place(slot, refs, proposal_digest(refs))
    return slot


def _replay_accepted(state: State, record: Accepted) -> None:
    if record.view == state.view and state.active and record.position > state.low:
        slot = _place_again(state, record.position, record.refs)
        slot.voted = slot.is_available = True  # the batch was durable before the vote
        if (
            state.primary == state.own
            and slot.pre_prepare is None
            and record.refs
            and not reproposed(state, slot.position)
        ):
            slot.pre_prepare = PrePrepare(record.view, record.position, record.refs)


def _replay_proof(state: State, proof: PreparedProof) -> None:
    if not state.low < proof.position <= state.vote_limit:
        return
    slot = state.slot(proof.position)
    if slot.prepared is None or slot.prepared.view <= proof.view:
        slot.prepared = proof
        slot.commit_voted = state.active and proof.view == state.view and slot.voted


def _replay_view_left(state: State, record: ViewLeft) -> None:
    state.view, state.active = record.view_change.view, False
    state.own_view_change = record.view_change
    state.leave_proposals()


def _replay_view_entered(state: State, record: ViewEntered) -> None:
    _begin_again(state, record.new_view)
    if record.checkpoint.position > state.low:
        advance_window(state, record.checkpoint)
    _place_new_view(state, record.new_view)


def _begin_again(state: State, new_view: NewView) -> None:
    begin_view(state, new_view, {})
    state.leave_proposals()


def _place_new_view(state: State, new_view: NewView) -> None:
    for proposal in new_view.proposals:
        if proposal.position > state.low:
            _place_again(state, proposal.position, proposal.refs)


def _replay_snapshot(state: State, record: CompactedState) -> None:
    if record.stable.position > state.low:
        advance_window(state, record.stable)
    state.view, state.active = record.view, record.active
    state.new_view, state.own_view_change = record.new_view, record.view_change
    if record.active and record.new_view is not None:
        _begin_again(state, record.new_view)
        _place_new_view(state, record.new_view)
    for accepted in record.accepted:
        _replay_accepted(state, accepted)
    for proof in record.prepared:
        _replay_proof(state, proof)


_REPLAYS: dict[type, Callable[[State, Any], None]] = {
    Accepted: _replay_accepted,
    Prepared: lambda state, record: _replay_proof(state, record.proof),
    ViewLeft: _replay_view_left,
    ViewEntered: _replay_view_entered,
    CompactedState: _replay_snapshot,
}
