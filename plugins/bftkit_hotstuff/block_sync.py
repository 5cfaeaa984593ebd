"""Fetching missing certified blocks and their ancestors by id (HotStuff §4.2).

A replica requests only ids that appear in a QC or in a certified block, so a matching id authenticates the reply.
Blocks that all peers have discarded are obtained through catch-up instead.
"""

from bftkit.core.block import ChainedBlock, block_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.inputs import Received
from bftkit.core.outputs import EngineOutput, Send, StartCatchUp
from bftkit_hotstuff.messages import MAX_BLOCKS, Blocks, FetchBlocks
from bftkit_hotstuff.state import State, Wanted
from bftkit_hotstuff.validation import window_length

MAX_WANTED = 16
"""Maximum number of blocks that are fetched concurrently.

At this limit, a new fetch evicts the oldest fetch.
"""

MAX_FETCH_ATTEMPTS = 16
"""Maximum number of attempts to fetch a block.

A proposal on top of the block restarts the fetch, and so does a round that waits for the block.
"""

FETCH_FANOUT = 2
"""Number of members that receive each block request, so that one unresponsive member causes no delay."""


def want_block(state: State, certificate: QuorumCertificate, out: list[EngineOutput]) -> None:
    """Request a certified block, unless it is already stored or requested."""
    block = block_of(certificate)
    if block in state.wanted or state.tree.header(block) is not None:
        return
    voters = [voter for voter in certificate.signers if voter != state.own]
    # Each replica starts with a different voter to spread the load.
    first = state.own % len(voters) if voters else 0
    voters = voters[first:] + voters[:first]
    rest = [peer for peer in state.others if peer not in voters]
    while len(state.wanted) >= MAX_WANTED:
        del state.wanted[next(iter(state.wanted))]
    state.wanted[block] = Wanted(voters + rest)
    _ask(state, block, out)


def _ask(state: State, block: bytes, out: list[EngineOutput]) -> None:
    wanted = state.wanted[block]
    sources = wanted.sources
    for number in range(min(FETCH_FANOUT, len(sources))):
        peer = sources[(wanted.asked * FETCH_FANOUT + number) % len(sources)]
        out.append(Send(peer, FetchBlocks(block, state.committed)))
    wanted.asked += 1


def retry_fetches(state: State, out: list[EngineOutput]) -> None:
    """Retry each outstanding fetch with the next members, giving up after `MAX_FETCH_ATTEMPTS` attempts."""
    for block in list(state.wanted):
        if state.tree.header(block) is not None or state.wanted[block].asked >= MAX_FETCH_ATTEMPTS:
            del state.wanted[block]
        else:
            _ask(state, block, out)


def on_fetch_blocks(state: State, event: Received) -> list[EngineOutput]:
    """Reply with a block and its ancestors, down to the height that the requester has committed."""
    message: FetchBlocks = event.message
    if event.sender == state.own:
        return []
    found: list[ChainedBlock] = []
    node = state.tree.get(message.block)
    while node is not None and node.height > message.above and len(found) < MAX_BLOCKS:
        found.append(node.block)
        node = state.tree.parent(node)
    return [Send(event.sender, Blocks(message.block, state.committed, tuple(found)))]


def on_blocks(state: State, event: Received) -> list[EngineOutput]:
    """Add fetched blocks to the tree.

    `decide` requests more ancestors if necessary.
    """
    out: list[EngineOutput] = []
    message: Blocks = event.message
    if message.block not in state.wanted:
        return out
    if not message.blocks:
        if message.committed > state.committed:
            report_behind(state, message.committed, (event.sender,), out)
        return out
    take_blocks(state, message.block, message.blocks)
    return out


def take_blocks(state: State, wanted: bytes, blocks: tuple[ChainedBlock, ...]) -> None:
    """Complete the fetch for a block, by storing that block and the ancestors that came with it."""
    del state.wanted[wanted]
    for block in blocks:
        if not state.tree.is_orphan(block.header()):
            state.tree.add(block)
    state.tree.shrink(block_of(state.high_qc))


def is_in_reach(state: State, block: ChainedBlock, out: list[EngineOutput]) -> bool:
    """Return whether a block is close enough to the committed branch to fetch its missing ancestors.

    A block with a known parent is in reach at any height, because uncommitted empty blocks accumulate while views keep
    failing. Any other block far above the window triggers catch-up, because its voters most likely have a stable
    checkpoint within one window of the block.
    """
    if state.tree.header(block_of(block.justify)) is not None:
        return True
    reach = window_length(state.context)
    if block.height <= state.committed + 2 * reach:
        return True
    voters = tuple(voter for voter in block.justify.signers if voter != state.own)
    report_behind(state, block.height - reach, voters, out)
    return False


def report_behind(state: State, position: int, sources: tuple[int, ...], out: list[EngineOutput]) -> None:
    """Ask the host to catch up to a log position, at most once per retransmission delay."""
    if state.now - state.behind_reported_at >= state.options.retransmit_ms:
        state.behind_reported_at = state.now
        out.append(StartCatchUp(position, sources))
