"""Handlers for stable checkpoints (PBFT §4.3) and catch-up.

Checkpoints are created by the host, not by the engine.
"""

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import Broadcast, EngineOutput, Persist
from bftkit_pbft.messages import Accepted, CompactedState, FetchNewView
from bftkit_pbft.normal_case import deliver, propose, vote
from bftkit_pbft.state import State


def on_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Advance the water marks to a stable checkpoint and compact the records, even during a view change."""
    out: list[EngineOutput] = []
    if event.checkpoint.position < state.own_stable:
        return out
    was_left_behind, state.own_stable = state.is_left_behind, event.checkpoint.position
    if was_left_behind and not state.is_left_behind:
        # An idle group sends nothing that would reveal the views that this replica has missed.
        out.append(Broadcast(FetchNewView(state.view + 1 if state.active else state.view)))
    state.committed = max(state.committed, event.checkpoint.position)
    # A NEW-VIEW may have moved the marks further. Compact the records even then: a slow replica may never reach them.
    if event.checkpoint.position >= state.low:
        advance_window(state, event.checkpoint)
    out.append(Persist(snapshot(state), replaces_earlier=True))
    # Cast the votes that waited for the high water mark to rise.
    if state.active:
        for position in range(max(state.low, state.committed) + 1, state.top + 1):
            slot = state.slots.get(position)
            if slot is not None:
                vote(state, slot, out)
    deliver(state, out)
    propose(state, out)
    return out


def advance_window(state: State, checkpoint: CheckpointCertificate) -> None:
    """Raise the low water mark to a checkpoint, and discard the slots that the checkpoint covers (PBFT §4.3)."""
    state.stable = checkpoint
    state.slots = {position: slot for position, slot in state.slots.items() if position > checkpoint.position}
    state.next_position = max(state.next_position, checkpoint.position + 1)


def snapshot(state: State) -> CompactedState:
    """Return a snapshot of the engine's persistent state that replaces all earlier records."""
    slots = [state.slots[position] for position in sorted(state.slots)]
    return CompactedState(
        state.view,
        state.active,
        state.stable,
        state.own_view_change,
        state.new_view,
        tuple(slot.prepared for slot in slots if slot.prepared is not None),
        tuple(Accepted(state.view, slot.position, slot.refs) for slot in slots if slot.voted and slot.refs is not None)
        if state.active
        else (),
    )


def on_caught_up(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Advance past the log positions that the replica obtained through catch-up."""
    out: list[EngineOutput] = []
    if event.position <= state.committed:
        return out
    # Prepared certificates stay until a stable checkpoint covers them: a VIEW-CHANGE must contain them (PBFT §4.4).
    state.committed = event.position
    state.next_position = max(state.next_position, event.position + 1)
    deliver(state, out)
    return out
