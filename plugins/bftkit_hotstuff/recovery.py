"""Rebuilding a replica's state from its records after a restart.

The records restore this replica's votes and timeouts, the newest QC, and the blocks above the stable checkpoint. Other
members' votes, the host's offers and timers are not restored.
"""

from collections.abc import Callable, Sequence
from typing import Any

from bftkit.core.block import ChainedBlock, round_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit_hotstuff.messages import CompactedState, HotStuffRecord, Proposal, TimedOutView, TimeoutCertificate, Voted
from bftkit_hotstuff.pacemaker import enter_round
from bftkit_hotstuff.state import State, initial_state
from bftkit_hotstuff.views import last_round


def restore(context: EngineContext, checkpoint: CheckpointCertificate, records: Sequence[HotStuffRecord]) -> State:
    """Rebuild the state by replaying the records on top of a stable checkpoint."""
    state = initial_state(context, checkpoint)

    for record in records:
        _REPLAYS[type(record)](state, record)
    # Jolteon Fig. 2, Advance Round: the newest certificate decides which round this is.
    if state.tc is not None and state.tc.round <= round_of(state.high_qc):
        state.tc = None
    enter_round(state, max(round_of(state.high_qc), state.tc.round if state.tc is not None else 0) + 1)
    _propose_again(state)
    return state


def _propose_again(state: State) -> None:
    """Restore the current round's block if this replica voted for that block before the restart.

    No batch bodies are missing, because they were durable before the vote was cast.
    """
    node = state.tree.get(state.voted_block)
    if node is None or node.round != state.round:
        return
    state.proposal = node
    if node.block.author == state.own:
        node.proposal = Proposal(node.block, state.voted_tc)


def _learn(state: State, qc: QuorumCertificate | None, tc: TimeoutCertificate | None) -> None:
    if qc is not None and round_of(qc) > round_of(state.high_qc):
        state.high_qc = qc
    if tc is not None:
        _learn(state, tc.high_qc, None)
        if state.tc is None or tc.round > state.tc.round:
            state.tc = tc


def _add(state: State, block: ChainedBlock) -> None:
    if block.height > state.tree.low:
        state.tree.add(block)


def _replay_voted(state: State, record: Voted) -> None:
    _add(state, record.block)
    state.voted_round, state.voted_block, state.voted_tc = record.block.round, record.block.header().id, record.tc
    state.lock = record.lock
    _learn(state, record.block.justify, record.tc)
    _learn(state, record.high_qc, None)


def _replay_timed_out(state: State, record: TimedOutView) -> None:
    state.voted_round = last_round(record.view)
    state.timed_out = record
    state.lock = record.lock
    _learn(state, record.high_qc, record.tc)


def _replay_snapshot(state: State, record: CompactedState) -> None:
    state.voted_round, state.voted_block, state.voted_tc = record.voted_round, record.voted_block, record.voted_tc
    state.timed_out, state.lock = record.timed_out, record.lock
    _learn(state, record.high_qc, record.tc)
    for block in record.blocks:
        _add(state, block)
    anchor = record.anchor
    if anchor is not None and anchor.height == state.tree.low:
        state.tree.anchor = state.tree.tip = anchor


_REPLAYS: dict[type, Callable[[State, Any], None]] = {
    Voted: _replay_voted,
    TimedOutView: _replay_timed_out,
    CompactedState: _replay_snapshot,
}
