"""Stable checkpoints and catch-up (PBFT §4.3). The host creates the checkpoints and transfers the state."""

from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import EngineOutput
from bftkit_pbft.normal_case import deliver, vote
from bftkit_pbft.state import State


def on_checkpoint_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Advance the water marks, and release the votes, decisions and proposals that have waited for that."""
    out: list[EngineOutput] = []
    state.advance_window(event.checkpoint)
    state.high = event.checkpoint.position + state.context.window
    for slot in state.slots.values():
        vote(state, slot, out)
    deliver(state, out)
    return out


def on_caught_up(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Continue after the positions that the host already has."""
    out: list[EngineOutput] = []
    # Prepared certificates stay until a stable checkpoint covers them: a VIEW-CHANGE must contain them (PBFT §4.4).
    state.committed = max(state.committed, event.position)
    deliver(state, out)
    return out
