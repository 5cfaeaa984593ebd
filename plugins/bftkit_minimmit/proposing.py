"""The leader's block: its host's offer, or an empty block that finalizes the earlier ones."""

from collections.abc import Sequence

from bftkit.core.block_tree import BlockNode
from bftkit.core.chained_block import ChainedBlock
from bftkit.core.inputs import BlockOffered, OffersWithdrawn
from bftkit.core.log import BlockRef
from bftkit.core.outputs import Broadcast, EngineOutput
from bftkit_minimmit.messages import Proposal, Saved
from bftkit_minimmit.recovery import persist
from bftkit_minimmit.state import State
from bftkit_minimmit.views import back_off_ms, leader
from bftkit_minimmit.voting import ask_host, validated_part

PRUNING_VIEWS = 16
"""After this many views without a finalization, a leader proposes an empty block, which no application can refuse."""


def on_block_offered(state: State, event: BlockOffered) -> list[EngineOutput]:
    """Queue an offer. The leader proposes the first one, and the others end with the view."""
    state.current.offers.append(event.block)
    return []


def on_offers_withdrawn(state: State, event: OffersWithdrawn) -> list[EngineOutput]:
    """Clear the offers."""
    state.current.offers.clear()
    return []


def _branch_to_extend(state: State) -> list[BlockNode] | None:
    """Return the uncommitted ancestors of this member's proposal, or None if it can make none."""
    if state.closed_view >= state.view or leader(state) != state.context.own:
        return None
    return state.open_branch(state.parent)


def extends(state: State) -> list[BlockRef] | None:
    """Name the payloads on which the next one builds, before they are committed."""
    branch = state.open_branch(state.parent)
    if branch is None or state.closed_view >= state.view:
        return None
    return [node.block.payload for node in branch if node.block.payload is not None]


def needs_finality(state: State, branch: Sequence[BlockNode]) -> bool:
    """Return whether a payload waits for a notarized branch to be finalized, in it or behind the window."""
    return any(node.block.payload is not None for node in branch) or bool(branch and state.current.offers)


def needs_pruning(state: State) -> bool:
    """Return whether the certificates since the last finalization have become many."""
    return state.view > state.finalized_view + PRUNING_VIEWS


def _is_empty_block_due(state: State, branch: Sequence[BlockNode]) -> bool:
    if 2 * (state.now - state.current.entered_at) < back_off_ms(state):
        return False
    # The late votes for the last view usually come within a moment. Those for an earlier view have had their time.
    is_overdue = state.current.has_waited or state.gap < state.view - 1
    return needs_pruning(state) or (is_overdue and needs_finality(state, branch))


def propose(state: State) -> list[EngineOutput]:
    """Extend the newest notarized block whose view is not nullified."""
    parent = state.parent
    branch = _branch_to_extend(state)
    if parent is None or branch is None:
        return []
    out = ask_host(state, branch)  # the proposal is a vote
    if len(validated_part(state, branch)) < len(branch):
        return out
    height = state.tree.committed + len(branch) + 1
    offers = state.current.offers
    has_payload = bool(offers) and state.has_room(height) and not needs_pruning(state)
    if not (has_payload or _is_empty_block_due(state, branch)):
        return out
    block = ChainedBlock(state.view, height, state.context.own, offers.popleft() if has_payload else None, parent)
    record = Saved(blocks=(block,), votes=((state.view, block.header().id),))
    return [*out, persist(state, record), Broadcast(Proposal(block))]
