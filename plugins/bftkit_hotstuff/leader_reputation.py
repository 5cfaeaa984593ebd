"""Leader election, round-robin or by reputation (DiemBFT v4 §3.6; Cohen et al., "Carousel", FC'22).

Under reputation, a member is eligible if it voted for a recently committed block and authored none of the last f. All
replicas must use the same history, so the history comes from the branch of the QC that started the round. Every replica
with that branch elects the same leader, regardless of its own committed height.

After a TC, or while nothing is being committed, election falls back to round-robin. Replicas may then know different
QCs, and a replica that has just caught up may lack the history. Safety never depends on the choice of leader.
"""

from bftkit.core.block import ChainedBlock, block_of, round_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.ids import ReplicaIndex, digest_of
from bftkit.core.leader_schedule import RoundRobin, rotation_by_power
from bftkit_hotstuff.commit import decided_branch, history_length, leader_record, voters_in
from bftkit_hotstuff.messages import LeaderRecord
from bftkit_hotstuff.state import State


def leader(state: State) -> ReplicaIndex | None:
    """Return the leader of the current round, or None if the local history is incomplete."""
    # Cache the result: nearly every input needs it, and only a new certificate or commit changes it.
    block = block_of(state.high_qc)
    if state.elected is None or state.elected_for != (block, state.round, state.committed):
        state.elected = _leader_after(state, block, round_of(state.high_qc), state.round)
        state.elected_for = block, state.round, state.committed
    return state.elected


def next_leader(state: State, node: BlockNode) -> ReplicaIndex | None:
    """Return the member that collects a block's votes and leads the next round if the block is certified."""
    return _leader_after(state, node.id, node.round, node.round + 1)


def may_lead(state: State, block: ChainedBlock) -> bool:
    """Return whether a block's author may be the leader of the block's round.

    If the local history is too incomplete to elect the leader, any author is accepted.
    """
    expected = _leader_after(state, block_of(block.justify), round_of(block.justify), block.round)
    return expected is None or expected == block.author


def _leader_after(state: State, block: bytes, certified: int, round_number: int) -> ReplicaIndex | None:
    """Return the leader of a round, given the newest certified block and the round of that block."""
    scheduled = state.context.leaders.leader(round_number)
    if state.options.leaders == "round_robin" or round_number != certified + 1:
        return scheduled
    deciding = _is_deciding(state, block)
    if not deciding:
        return None if deciding is None else scheduled
    node = state.tree.get(block)
    branch = [leader_record(one.header) for one in reversed(decided_branch(state, node))] if node is not None else []
    # The blocks that the QC commits must join the history here without a gap.
    known_from = branch[0].height - 1 if branch else _decided_by(state, block)
    if known_from > state.committed or (branch and (known_from < state.committed or _misses_the_last(state))):
        return None
    return _choose(state, [*state.history, *branch][-history_length(state) :], round_number)


def _is_deciding(state: State, block: bytes) -> bool | None:
    """Return whether a QC for `block` would commit an ancestor, or None if the ancestors are missing."""
    for _ in range(state.chain_length - 1):
        header = state.tree.header(block)
        if header is None:
            return None
        if header.round != header.parent_round + 1 or header.parent_round == 0:
            return False
        block = header.parent
    return True


def _decided_by(state: State, block: bytes) -> int:
    """Return the maximum height that a QC for `block` commits, assuming that the commit rule is satisfied."""
    header = state.tree.header(block)
    return 0 if header is None else header.height - state.chain_length + 1


def _misses_the_last(state: State) -> bool:
    """Return whether the leader reputation history ends below the committed height."""
    return bool(state.history) and state.history[-1].height != state.committed


def _choose(state: State, history: list[LeaderRecord], round_number: int) -> ReplicaIndex | None:
    """Elect a round's leader by reputation, preferring the scheduled member.

    Returns:
        The leader's index, or None if the history is incomplete.
    """
    scheduled = state.context.leaders.leader(round_number)
    if len(history) < history_length(state):
        first = state.context.start.position + 1
        from_the_start = history[0].height == first if history else state.committed < first
        return scheduled if from_the_start else None
    mask = voters_in(history)
    # Carousel: the voters of the last n committed blocks are eligible, except the authors of the last f. Here a block
    # weighs as much as its author's power, so the excluded members may all be faulty.
    authors, powers, remaining = set(), state.quorum.powers, state.quorum.faults
    for past in reversed(history):
        remaining -= powers[past.author]
        if remaining < 0:
            break
        authors.add(past.author)
    eligible = [member for member in range(state.quorum.members) if mask >> member & 1 and member not in authors]
    if scheduled in eligible or not eligible:
        return scheduled
    rotation = rotation_by_power([powers[member] for member in eligible])
    if isinstance(rotation, RoundRobin):
        return eligible[rotation.leader(round_number)]
    # The schedule is a rotation by power too. The same turn in both would give the rounds of an excluded member to its
    # neighbours in the rotation, so hash the round.
    return eligible[rotation.leader(int.from_bytes(digest_of("substitute leader", round_number)[:8]))]
