"""Fetching missing certified blocks and their ancestors by id (HotStuff §4.2).

A replica requests only ids that appear in a QC or in f + 1 votes, so a matching id authenticates the reply. Blocks that
all peers have discarded are obtained through catch-up instead.

Voting for a relayed proposal is safe. The voting rules (Jolteon Fig. 2, Vote) depend only on the block, its QC and its
TC, which can be verified regardless of who delivered them.
"""

from collections.abc import Iterable

from bftkit.core.block import ChainedBlock, block_of
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received
from bftkit.core.outputs import EngineOutput, Send, StartCatchUp
from bftkit_hotstuff.messages import MAX_BLOCKS, Blocks, Certificates, FetchBlocks, RelayedProposal
from bftkit_hotstuff.state import State, Wanted
from bftkit_hotstuff.validation import window_length

MAX_WANTED = 16
"""Maximum number of blocks that are fetched concurrently.

At this limit, a new fetch evicts the oldest fetch.
"""

MAX_FETCH_ATTEMPTS = 16
"""Maximum number of attempts to fetch a block.

Another certificate for the block restarts the fetch.
"""

RELAYED_TIMEOUTS = 8
"""How long to relay a leader's proposals to a member that missed a proposal, as a multiple of the round timeout."""

FETCH_FANOUT = 2
"""Number of members that receive each block request, so that one unresponsive member causes no delay."""


def want_block(state: State, certificate: QuorumCertificate, out: list[EngineOutput]) -> None:
    """Request a certified block, unless it is already stored or requested."""
    request_block(state, block_of(certificate), certificate.signers, out)


def request_block(state: State, block: bytes, signers: Iterable[ReplicaIndex], out: list[EngineOutput]) -> None:
    """Request a block that at least f + 1 members voted for, unless it is already stored or requested."""
    if block in state.wanted or state.tree.header(block) is not None:
        return
    voters = [voter for voter in signers if voter != state.own]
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
    """Reply with a block and its ancestors, down to the height that the requester has committed.

    If the block belongs to the current round, the reply is the signed proposal, so that the requester can vote too.
    """
    message: FetchBlocks = event.message
    if event.sender == state.own:
        return []
    newest = state.tree.get(message.block)
    if newest is not None and newest.round >= state.round - 1 and newest.block.author != event.sender:
        # The author's messages reach this member late or not at all, so relay its next proposals too.
        state.relays[newest.block.author, event.sender] = state.now + RELAYED_TIMEOUTS * state.options.view_timeout_ms
        if newest is state.proposal and newest.proposal is not None and newest.proposal.signature:
            return [Send(event.sender, RelayedProposal(newest.proposal))]
    found: list[ChainedBlock] = []
    node = state.tree.get(message.block)
    while node is not None and node.height > message.above and len(found) < MAX_BLOCKS:
        found.append(node.block)
        node = state.tree.parent(node)
    return [Send(event.sender, Blocks(message.block, state.committed, tuple(found)))]


def relay(state: State, author: ReplicaIndex, message: RelayedProposal | Certificates, out: list[EngineOutput]) -> None:
    """Relay a leader's proposal or final QC to the members that recently missed a proposal from that leader."""
    out.extend(Send(peer, message) for peer in state.others if state.relays_to(peer, author))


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
    _take(state, message.block, message.blocks)
    return out


def add_if_wanted(state: State, block: ChainedBlock) -> None:
    """Complete the outstanding fetch for a block, if any, when the block's proposal arrives late."""
    found = block.header().id
    if found in state.wanted:
        _take(state, found, (block,))


def _take(state: State, wanted: bytes, blocks: tuple[ChainedBlock, ...]) -> None:
    del state.wanted[wanted]
    for block in blocks:
        if not state.tree.is_orphan(block.header()):
            state.tree.add(block)
    state.tree.shrink(block_of(state.high_qc))


def is_in_reach(state: State, block: ChainedBlock, out: list[EngineOutput]) -> bool:
    """Return whether a block is close enough to the committed branch to fetch its missing ancestors.

    A block with a known parent is in reach at any height, because uncommitted empty blocks accumulate while rounds keep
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
    if state.now - state.behind_reported_at >= state.options.retransmit_delay_ms:
        state.behind_reported_at = state.now
        out.append(StartCatchUp(position, sources))
