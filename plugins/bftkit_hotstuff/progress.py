"""Whether a replica has work, and whether the window leaves room for it.

A replica without work sends nothing and runs no timer.
"""

from bftkit.core.block import block_of
from bftkit_hotstuff.state import State


def has_work(state: State) -> bool:
    """Return whether any batch is waiting to be proposed or committed."""
    return bool(state.offers) or is_unfinished(state)


def is_unfinished(state: State) -> bool:
    """Return whether more blocks are needed to commit the batches already proposed."""
    certified = block_of(state.high_qc)
    branch = list(state.tree.branch(state.proposal.id if state.proposal is not None else certified))
    if any(node.block.refs for node in branch):
        return True
    # A newer QC of the previous view may have arrived after this round's proposal, which then does not extend it.
    if state.proposal is not None and state.tree.batches_in_branch(certified):
        return True
    # Undecided empty blocks may fill the window. More of them commit those, and then the window moves for the batches.
    if state.offers and len(branch) >= state.chain_length and branch[0].height >= state.vote_limit:
        return True
    # A gap above the committed height: the missing blocks may contain batches.
    return bool(branch) and branch[-1].height > state.committed + 1


def window_is_full(state: State) -> bool:
    """Return whether ordering more batches must wait for the next stable checkpoint."""
    if state.is_left_behind:
        return True
    return state.committed >= state.vote_limit or (next_height(state) > state.vote_limit and not is_unfinished(state))


def next_height(state: State) -> int:
    """Return the height that a child of the newest certified block would have."""
    header = state.tree.header(block_of(state.high_qc))
    return (header.height if header is not None else state.committed) + 1
