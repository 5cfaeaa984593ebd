"""The engine class and its `EngineSpec`, with input dispatch and status reporting."""

from collections.abc import Sequence

from bftkit.core.chained_block import VOTE_KIND, block_of
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext, EngineSpec, EngineStatus, SigningRule
from bftkit.core.ids import MemberIndex
from bftkit.core.inputs import (
    BlockOffered,
    BlockValidated,
    CaughtUp,
    CheckpointStable,
    EngineInput,
    OffersWithdrawn,
    Received,
    SuspectLeader,
    TimerFired,
)
from bftkit.core.outputs import EngineOutput
from bftkit.core.quorum import FaultModel
from bftkit.core.timers import Handler
from bftkit_minimmit import views
from bftkit_minimmit.block_sync import adopt_proposals, ask_sender, on_fetch_blocks, on_fetched, wanted
from bftkit_minimmit.config import FAULT_BOUND, MinimmitOptions, check_group
from bftkit_minimmit.messages import (
    NULLIFY_KIND,
    Certified,
    FetchBlocks,
    Fetched,
    MinimmitMessage,
    Nullify,
    Proposal,
    Reached,
    Saved,
    Sync,
    Vote,
)
from bftkit_minimmit.nullifying import nullifiers, nullify, on_suspect_leader, remaining_back_off_ms
from bftkit_minimmit.proposing import extends, on_block_offered, on_offers_withdrawn, propose
from bftkit_minimmit.recovery import compact, on_caught_up, on_checkpoint_stable, restore, voted_position
from bftkit_minimmit.retransmission import arm_timer, is_waiting, on_reached, on_repeat, on_sync
from bftkit_minimmit.state import State
from bftkit_minimmit.validation import check, claims, commit_problem
from bftkit_minimmit.voting import on_block_validated, on_proposal, vote

MESSAGE_HANDLERS: dict[type, Handler] = {
    Proposal: on_proposal,
    Vote: views.on_vote,
    Nullify: views.on_vote,
    Certified: views.on_certified,
    Sync: on_sync,
    Reached: on_reached,
    FetchBlocks: on_fetch_blocks,
    Fetched: on_fetched,
}


def on_received(state: State, event: Received) -> list[EngineOutput]:
    """Dispatch a received message to the handler for its type."""
    return MESSAGE_HANDLERS[type(event.message)](state, event)


INPUT_HANDLERS: dict[type, Handler] = {
    Received: on_received,
    BlockOffered: on_block_offered,
    OffersWithdrawn: on_offers_withdrawn,
    BlockValidated: on_block_validated,
    TimerFired: on_repeat,
    CheckpointStable: on_checkpoint_stable,
    CaughtUp: on_caught_up,
    SuspectLeader: on_suspect_leader,
}


class MinimmitEngine:
    """The Minimmit implementation of `ConsensusEngine` for one member."""

    def __init__(self, context: EngineContext, stable: Checkpoint, records: Sequence[Saved]) -> None:
        if not context.is_decided:
            check_group(context.quorum)
        self.state: State = restore(context, stable, records)
        """The engine's protocol state."""

    @property
    def view(self) -> int:
        """Return the current view."""
        return self.state.view

    @property
    def leader(self) -> MemberIndex | None:
        """Return the view's leader, or None while this member is far ahead of a quorum."""
        return views.leader(self.state)

    def start(self, now: int) -> list[EngineOutput]:
        """Resume what a restart has interrupted. In a new epoch there is nothing to do."""
        self.state.now = now
        self.state.current.entered_at = now
        return arm_timer(self.state)

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Take note of an input, and then apply the protocol's rules."""
        if type(event) is Received and self.is_redundant(event.sender, event.message):
            return []
        state = self.state
        state.now = event.now
        out = INPUT_HANDLERS[type(event)](state, event)
        adopt_proposals(state)
        if type(event) is Received:
            out += ask_sender(state, event.sender)
        for rule in (views.commit, vote, propose, nullify, arm_timer):
            out += rule(state)
        return out

    def is_redundant(self, sender: MemberIndex, message: MinimmitMessage) -> bool:
        """Return whether a message is a vote in a finalized view, or a certificate that is known."""
        match message:
            case Vote(view) | Nullify(view):
                return view <= self.state.finalized_view
            case Certified(certificate):
                return not views.is_news(self.state, certificate)
        return False

    def compact(self) -> Saved:
        """Return one record that replaces all earlier ones."""
        return compact(self.state)

    def status(self) -> EngineStatus:
        """Explain why nothing is decided."""
        state = self.state
        if not is_waiting(state):
            return EngineStatus()
        if self.leader is None:
            behind = [member for member in state.context.others if state.reached[member] + views.MAX_LEAD < state.view]
            return EngineStatus(f"four fifths of the power to come near view {state.view}", tuple(sorted(behind)))
        back_off_ms = remaining_back_off_ms(state)
        if state.view in state.nullified:
            missing = state.quorum.others(nullifiers(state, state.view))
            return EngineStatus(f"votes to skip view {state.view}", tuple(missing))
        if block := state.votes.get(state.view):
            return EngineStatus(f"votes for the block of view {state.view}", self._missing(state.view, block))
        if (parent := state.parent) is None or wanted(state):
            return EngineStatus("a missing block or certificate", (), back_off_ms)
        if state.gap > state.finalized_view and state.view not in state.proposals:
            missing_voters = self._missing(state.gap, block_of(parent))
            return EngineStatus(f"votes that finalize the block of view {state.gap}", missing_voters, back_off_ms)
        return EngineStatus(f"an acceptable block for view {state.view}", (self.leader,), back_off_ms)

    def _missing(self, view: int, block: bytes) -> tuple[MemberIndex, ...]:
        tally = self.state.collector.tallies.get((VOTE_KIND, view))
        return tuple(range(self.state.context.members)) if tally is None else tally.missing(block)


SPEC: EngineSpec = EngineSpec(
    name="minimmit",
    version="1",
    fault_model=FaultModel.BYZANTINE,
    fault_bound=FAULT_BOUND,
    messages=MinimmitMessage,
    records=Saved,
    options_type=MinimmitOptions,
    build=MinimmitEngine,
    check=check,
    claims=claims,
    signing={VOTE_KIND: SigningRule(raises_floor=0), NULLIFY_KIND: SigningRule(raises_floor=1, blank=True)},
    commit_problem=commit_problem,
    is_redundant=MinimmitEngine.is_redundant,
    protocol=lambda options: "Minimmit",
    voted_position=voted_position,
    extends=lambda engine: extends(engine.state),
)
"""The specification that the plugin's hook returns."""
