"""What a member persists, how it restarts, and how it follows its host's log."""

from collections.abc import Sequence

from msgspec.structs import replace

from bftkit.core.chained_block import round_of
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import EngineOutput, Persist
from bftkit_minimmit.messages import Saved
from bftkit_minimmit.state import State
from bftkit_minimmit.views import is_news, learn, note_certificate


def persist(state: State, record: Saved) -> Persist:
    """Apply what this member is about to sign, and record it with the certificates that have brought it to its view."""
    _apply(state, record)

    included = [block.justify for block in record.blocks]
    certificates = tuple([each for each in state.unsaved if each not in included])
    state.unsaved = []
    return Persist(replace(record, certificates=certificates))


def _apply(state: State, record: Saved) -> None:
    for block in record.blocks:
        state.tree.add(block)
    state.votes |= {view: block for view, block in record.votes if view > state.finalized_view}
    state.nullified |= {view for view in record.nullified if view > state.finalized_view}
    state.closed_view = max([state.closed_view, *(view for view, _ in record.votes), *record.nullified])


def compact(state: State) -> Saved:
    """Return one record that replaces all earlier ones."""
    certificates = (state.finalization, *state.notarizations.values(), *state.nullifications.values())
    return Saved(
        certificates=tuple([each for each in certificates if round_of(each)]),
        blocks=tuple([node.block for node in state.tree.nodes.values()]),
        votes=tuple(state.votes.items()),
        nullified=tuple(sorted(state.nullified)),
    )


def restore(context: EngineContext, stable: Checkpoint, records: Sequence[Saved]) -> State:
    """Rebuild a member's state from its records."""
    state = State(context, stable.position)
    for record in records:
        for certificate in (*record.certificates, *(block.justify for block in record.blocks)):
            if is_news(state, certificate):
                note_certificate(state, certificate)
        _apply(state, record)
    state.unsaved = []
    state.tree.forget_through(state.stable)
    return state


def voted_position(record: Saved) -> int:
    """Return the highest position at which a record votes. A vote covers the block's ancestors too."""
    return max((block.height for block in record.blocks), default=0)


def on_caught_up(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Continue after the end of the host's log, whose proof has a finalization."""
    state.tree.jump(event.proof)
    return [] if event.proof.certificate is None else learn(state, event.proof.certificate)


def on_checkpoint_stable(state: State, event: CheckpointStable) -> list[EngineOutput]:
    """Forget the blocks up to the checkpoint, which moves the window."""
    state.stable = event.checkpoint.position
    state.tree.forget_through(state.stable)
    return []
