"""Vote for the leader's block, and for the notarized blocks that this member has missed."""

from collections.abc import Sequence

from bftkit.core.block_tree import BlockNode
from bftkit.core.chained_block import ChainedBlock, round_of
from bftkit.core.inputs import BlockValidated, Received
from bftkit.core.outputs import Broadcast, EngineOutput, ValidateBlock
from bftkit_minimmit.messages import Saved, Vote
from bftkit_minimmit.recovery import persist
from bftkit_minimmit.state import State
from bftkit_minimmit.views import learn, on_vote


def on_proposal(state: State, event: Received) -> list[EngineOutput]:
    """Keep the leader's first block of a view, and count the leader's vote for it."""
    block: ChainedBlock = event.message.block
    out = learn(state, block.justify)
    if state.keeps(block.round) or block.round == state.finalized_view:
        state.proposals.setdefault(block.round, block)
    return out + on_vote(state, event)


def on_block_validated(state: State, event: BlockValidated) -> list[EngineOutput]:
    """Note the host's answer to a request of this view."""
    if event.block in state.current.requested.values():
        state.current.validated.add(event.block)
    return []


def may_extend(state: State, block: ChainedBlock) -> bool:
    """Safety: a block may skip only nullified views."""
    return round_of(block.justify) >= state.gap


def _branch_to_vote_for(state: State) -> list[BlockNode]:
    """Return the leader's block with its uncommitted ancestors, or else the notarized branch that it should extend."""
    block = state.proposals.get(state.view)
    if block is not None and may_extend(state, block):
        branch = state.open_branch(block.justify)
        if branch is not None and block.height == state.tree.committed + len(branch) + 1:
            header = block.header()
            return [*branch, BlockNode(header.id, header, block)]
    return state.open_branch(state.parent) or []


def vote(state: State) -> list[EngineOutput]:
    """Vote for each block of one branch whose view is still open to this member, oldest first.

    A view ends with the fastest two fifths. The late votes of the others are what finalizes its block.
    """
    if state.closed_view >= state.view:  # Safety: one vote in a view, and none after a vote to skip it.
        return []
    branch = _branch_to_vote_for(state)
    if not branch or branch[-1].round <= state.closed_view:
        return []
    out = ask_host(state, branch)
    for node in validated_part(state, branch):
        if node.round > state.closed_view:
            out.append(persist(state, Saved(blocks=(node.block,), votes=((node.round, node.id),))))
            out.append(Broadcast(Vote(node.round, node.id)))
    return out


def awaits_late_vote(state: State) -> bool:
    """Return whether the last view has a notarized block for which this member could still vote."""
    return state.gap == state.view - 1 > state.closed_view


def _voted_length(state: State, branch: Sequence[BlockNode]) -> int:
    """Return how many of a branch's first blocks one of this member's votes covers."""
    voted = [index + 1 for index, node in enumerate(branch) if state.votes.get(node.round) == node.id]
    return max(voted, default=0)


def ask_host(state: State, branch: Sequence[BlockNode]) -> list[EngineOutput]:
    """Ask the host about the payloads of a branch.

    A notarization is no quorum. So a voter validates the ancestors too, which its vote may finalize.
    """
    out: list[EngineOutput] = []
    requested = state.current.requested
    for node in branch[_voted_length(state, branch) :]:
        payload = node.block.payload
        if payload is not None and state.has_room(node.height) and requested.get(node.height) != payload:
            requested[node.height] = payload
            out.append(ValidateBlock(node.height, payload))
    return out


def validated_part(state: State, branch: Sequence[BlockNode]) -> Sequence[BlockNode]:
    """Return a branch up to its first block that this member may not vote for."""
    for index in range(_voted_length(state, branch), len(branch)):
        node = branch[index]
        payload = node.block.payload
        if payload is not None and not (payload in state.current.validated and state.has_room(node.height)):
            return branch[:index]
    return branch
