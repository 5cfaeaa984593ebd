"""Handlers for stable checkpoints (PBFT §4.3) and catch-up.

Checkpoints are created by the host, not by the engine.
"""

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import Broadcast, EngineOutput, Persist
from bftkit_pbft.messages import Accepted, CompactedState, FetchNewView
from bftkit_pbft.normal_case import decide, deliver, vote
from bftkit_pbft.request_timers import note_committed, note_progress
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
    return out


def advance_window(state: State, checkpoint: CheckpointCertificate) -> None:
    """Raise the low water mark to a checkpoint, and discard the slots that the checkpoint covers (PBFT §4.3)."""
    old = state.low
    state.stable = checkpoint
    if checkpoint.position > old:
        take_back(state, state.drop_through(checkpoint.position))
        state.next_position = max(state.next_position, checkpoint.position + 1)


def take_back(state: State, refs: list[BatchRef]) -> None:
    """Requeue the tracked batches of abandoned proposals, and drop the untracked ones."""
    for ref in refs:
        if ref.digest in state.ordered:
            continue
        if any(ref.digest in queue for queue in state.tracked):  # `ref.origin` may no longer be a member
            state.pending.add(ref)
        else:
            state.held.pop(ref.digest, None)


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


def on_synced(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Advance past the log positions that the replica obtained through catch-up."""
    out: list[EngineOutput] = []
    for ref in event.refs:
        state.pending.discard(ref.digest)
        note_committed(state, ref)
        if ref.digest not in state.ordered:
            state.held.pop(ref.digest, None)
    if event.position <= state.committed:
        return out
    # Prepared certificates stay until a stable checkpoint covers them: a VIEW-CHANGE must contain them (PBFT §4.4).
    before, state.committed = state.committed, event.position
    decided = {ref.digest for ref in event.refs}
    for position in range(before + 1, event.position + 1):
        slot = state.slots.get(position)
        for ref in (slot.refs or ()) if slot is not None else ():
            if ref.digest not in decided and state.ordered.get(ref.digest) == position:
                del state.ordered[ref.digest]
                if (held := state.held.get(ref.digest)) is not None:
                    take_back(state, [held])
    note_progress(state, out)
    state.next_position = max(state.next_position, event.position + 1)
    for position in range(event.position + 1, state.top + 1):
        slot = state.slots.get(position)
        if slot is not None:
            decide(state, slot, out)
    deliver(state, out)
    return out
