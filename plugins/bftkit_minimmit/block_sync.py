"""Keep the notarized blocks, and fetch those that have not arrived."""

from bftkit.core.chained_block import MAX_LINKS, ChainedBlock, block_of
from bftkit.core.ids import MemberIndex
from bftkit.core.inputs import Received
from bftkit.core.outputs import EngineOutput, Send
from bftkit_minimmit.messages import FetchBlocks, Fetched
from bftkit_minimmit.state import State
from bftkit_minimmit.views import learn


def wanted(state: State) -> tuple[bytes, ...]:
    """Return the ids of the blocks that this member lacks in order to commit, to propose and to vote."""
    proposal = state.proposals.get(state.view)
    tips = [state.finalization, state.parent, None if proposal is None else proposal.justify]
    missing = [_newest_missing(state, block_of(tip)) for tip in tips if tip is not None]
    return tuple(dict.fromkeys(block for block in missing if block is not None))


def _newest_missing(state: State, block: bytes) -> bytes | None:
    for node in state.tree.branch(block):
        if node.height == state.tree.committed + 1:
            return None
        block = node.header.parent
    return block if state.tree.header(block) is None else None


def _keep(state: State, block: ChainedBlock) -> bool:
    """Add a notarized block to the tree, unless this member is so far behind that its host must fetch the log."""
    if block.payload is not None and block.height > state.stable + 2 * state.context.window:
        return False
    if block.height <= state.tree.committed:
        return False
    state.tree.add(block)
    if block.height > state.tree.committed + MAX_LINKS:
        state.tree.discard_through(block.height - MAX_LINKS)
    return True


def adopt_proposals(state: State) -> None:
    """Keep the proposals of past views that are notarized, and drop those of finalized views."""
    past = sorted((view for view in state.proposals if view < state.view), reverse=True)
    for view in past:
        block = state.proposals[view]
        if block.header().id in wanted(state):
            _keep(state, block)
        if view <= state.finalized_view or state.tree.get(block.header().id):
            del state.proposals[view]


def ask_sender(state: State, sender: MemberIndex) -> list[EngineOutput]:
    """Ask the sender of a message for the blocks that the message has shown to be missing. It probably has them."""
    missing = wanted(state)
    new = tuple([block for block in missing if block not in state.asked_for])
    state.asked_for = missing
    return [Send(sender, FetchBlocks(new))] if new and sender != state.context.own else []


def on_fetch_blocks(state: State, event: Received) -> list[EngineOutput]:
    """Send the requested blocks that this member has."""
    nodes = map(state.tree.get, event.message.blocks)
    return [Send(event.sender, Fetched(node.block)) for node in nodes if node is not None]


def on_fetched(state: State, event: Received) -> list[EngineOutput]:
    """Keep a wanted block, whose id a certificate covers."""
    block: ChainedBlock = event.message.block
    if block.header().id not in wanted(state) or not _keep(state, block):
        return []
    return learn(state, block.justify)
