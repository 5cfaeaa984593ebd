"""Fetching certified blocks that are missing here, by id, a piece of a branch at a time (HotStuff §4.2).

A replica requests only ids that QCs or f + 1 votes name, so a block with the right id is the right block. Blocks that
all peers have discarded come by catch-up instead.

Voting for a relayed proposal is as safe as for one that came directly: the rules (Jolteon Fig. 2, Vote) concern the
block, its QC and its TC, which prove themselves, and never the way that they took.
"""

from collections.abc import Iterable

from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received
from bftkit.core.outputs import EngineOutput, Send, StartCatchUp
from bftkit_hotstuff.messages import MAX_BLOCKS, Block, Blocks, Certificates, FetchBlocks, RelayedProposal, block_of
from bftkit_hotstuff.state import State, Wanted
from bftkit_hotstuff.validation import window_length

MAX_WANTED = 16
"""Blocks that are requested at the same time; a new one replaces the oldest."""

MAX_ASKED = 16
"""Requests for one block; the next certificate that names it starts again."""

RELAYED_TIMEOUTS = 8
"""For how many timeouts proposals are relayed to a member that lacked one of the same author."""

ASKED_AT_ONCE = 2
"""Members that get each request, so that one silent member delays nothing."""


def want_block(state: State, certificate: QuorumCertificate, out: list[EngineOutput]) -> None:
    """Request a certified block, unless it is here or requested already."""
    request_block(state, block_of(certificate), certificate.signers, out)


def request_block(state: State, block: bytes, signers: Iterable[ReplicaIndex], out: list[EngineOutput]) -> None:
    """Request a block that f + 1 members or more have voted for, unless it is here or requested already."""
    if block in state.wanted or state.tree.header(block) is not None or state.sealed is not None:
        return
    voters = [voter for voter in signers if voter != state.own]
    # Each replica begins with another voter, which spreads the load.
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
    for number in range(min(ASKED_AT_ONCE, len(sources))):
        peer = sources[(wanted.asked * ASKED_AT_ONCE + number) % len(sources)]
        out.append(Send(peer, FetchBlocks(block, state.committed)))
    wanted.asked += 1


def retry_fetches(state: State, out: list[EngineOutput]) -> None:
    """Send each open request to the next members; drop it after `MAX_ASKED` times."""
    for block in list(state.wanted):
        if state.tree.header(block) is not None or state.wanted[block].asked >= MAX_ASKED:
            del state.wanted[block]
        else:
            _ask(state, block, out)


def on_fetch_blocks(state: State, event: Received) -> list[EngineOutput]:
    """Reply with a block and its ancestors, down to the height that the requester has committed.

    If it is this round's block, reply with its proposal, so that the requester can vote too.
    """
    message: FetchBlocks = event.message
    if event.sender == state.own:
        return []
    newest = state.tree.get(message.block)
    if newest is not None and newest.round >= state.round - 1 and newest.block.author != event.sender:
        # The author does not reach this member, or only late. Relay its next proposals, too.
        state.relays[newest.block.author, event.sender] = state.now + RELAYED_TIMEOUTS * state.options.view_timeout_ms
        if newest is state.proposal and newest.proposal is not None and newest.proposal.signature:
            return [Send(event.sender, RelayedProposal(newest.proposal))]
    found: list[Block] = []
    node = state.tree.get(message.block)
    while node is not None and node.height > message.above and len(found) < MAX_BLOCKS:
        found.append(node.block)
        node = state.tree.parent(node)
    return [Send(event.sender, Blocks(message.block, state.committed, tuple(found)))]


def relay(state: State, author: ReplicaIndex, message: RelayedProposal | Certificates, out: list[EngineOutput]) -> None:
    """Send a leader's proposal, or its last QC, to the members that this leader did not reach lately."""
    out.extend(Send(peer, message) for peer in state.others if state.relays_to(peer, author))


def on_blocks(state: State, event: Received) -> list[EngineOutput]:
    """Add the blocks that were requested. `decide` requests further ancestors if it needs them."""
    out: list[EngineOutput] = []
    message: Blocks = event.message
    if message.block not in state.wanted or state.sealed is not None:
        return out
    if not message.blocks:
        if message.committed > state.committed:
            report_behind(state, message.committed, (event.sender,), out)
        return out
    _take(state, message.block, message.blocks)
    return out


def add_if_wanted(state: State, block: Block) -> None:
    """Add a block from a late proposal if it is being fetched: its QC came first."""
    found = block.header().id
    if found in state.wanted:
        _take(state, found, (block,))


def _take(state: State, wanted: bytes, blocks: tuple[Block, ...]) -> None:
    del state.wanted[wanted]
    for block in blocks:
        if not state.tree.is_orphan(block.header()):
            state.tree.add(block)
    state.tree.shrink(block_of(state.high_qc))


def is_in_reach(state: State, block: Block, out: list[EngineOutput]) -> bool:
    """Return whether fetching can connect a block to the committed ones; if not, ask to catch up.

    A block whose parent is here is in reach at any height: when rounds fail for long, many empty blocks pile up that no
    member has committed. Otherwise, the voters for a block above the window most likely have a stable checkpoint at
    most one window below it.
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
    """Ask the replica to catch up to a position, at most once for each retransmission delay."""
    if state.now - state.behind_reported_at >= state.options.retransmit_delay_ms:
        state.behind_reported_at = state.now
        out.append(StartCatchUp(position, sources))
