"""Handlers for stable checkpoints and catch-up.

Checkpoints are created by the host, not by the engine.
"""

from bftkit.core.block import ChainedHeader, headers_of
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.log import CommitProof
from bftkit.core.outputs import EngineOutput, Persist
from bftkit_hotstuff.messages import CompactedState
from bftkit_hotstuff.pacemaker import count_timeouts, take_qc
from bftkit_hotstuff.state import State


def on_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Advance the window to a stable checkpoint, discarding the blocks and records that the checkpoint covers."""
    if event.checkpoint.position < state.tree.low:
        return []
    state.stable = event.checkpoint
    state.tree.forget_through(event.checkpoint.position)
    out: list[EngineOutput] = [Persist(snapshot(state), replaces_earlier=True)]
    count_timeouts(state, out)  # a replica that was left behind has not timed out yet, and the TC may need it
    return out


def snapshot(state: State) -> CompactedState:
    """Return a snapshot of the engine's persistent state that replaces all earlier records."""
    tree = state.tree
    nodes = sorted(tree.nodes.values(), key=lambda node: (node.height, node.round))
    return CompactedState(
        state.voted_round,
        state.voted_block,
        state.voted_tc,
        state.timed_out,
        state.high_qc,
        state.tc,
        state.lock,
        tree.anchor,
        tuple(node.block for node in nodes),
    )


def on_synced(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Skip positions learnt through catch-up, leaving the last voted round and the lock unchanged."""
    out: list[EngineOutput] = []
    for ref in event.refs:
        state.offers.pop(ref.digest, None)
    if event.proof is not None and event.proof.certificate is not None:
        take_qc(state, event.proof.certificate, out)
    tip = proved_block(event.position, event.proof)
    if event.position == state.committed and state.tree.tip is None and tip is not None:
        state.tree.learn_tip(tip)
    elif event.position > state.committed:
        state.tree.jump(event.position, tip)
        state.tree.prune()
    return out


def proved_block(position: int, proof: CommitProof | None) -> ChainedHeader | None:
    """Return the header of the block that a commit proof covers.

    The result is None after a state transfer, because a transferred state has no commit proof.
    """
    chain = headers_of(proof.links) if proof is not None else None
    return chain[-1] if chain and chain[-1].height == position else None
