"""Request timers, which forward pending batches to the leader and detect when they are not ordered in time.

If the leader does not propose a batch in time, the replica forwards the batch and only then starts the round timeout. A
correct leader is therefore not blamed for a batch it never received. Leaders rotate every round, so a batch that one
leader ignores is proposed by the next. No timer runs while the group is idle.
"""

from itertools import islice

from bftkit.core.batch import BatchRef
from bftkit.core.block import block_of, round_of
from bftkit.core.block_tree import BlockNode
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import EngineOutput, ForwardBatches
from bftkit.core.timers import cancel_timer, set_timer
from bftkit_hotstuff.state import State, TrackedBatch

ROUND = "round"
"""Timer that ends a round whose deadline has passed."""
RELAY = "relay"
"""Timer that forwards unproposed batches to the leader."""
RETRANSMIT = "retransmit"
"""Timer that retransmits unanswered messages."""

ABANDONED_DIVISOR = 8
"""Minimum wait for a QC after another member has timed out, as a fraction (1/N) of the round timeout."""

MAX_FORWARDED = 64
"""Maximum number of batches forwarded in one message."""


# --- Pending batches --------------------------------------------------------------------------------------------------


def track_request(state: State, ref: BatchRef) -> None:
    """Start tracking a batch that is waiting to be ordered."""
    if state.pending.add(ref):
        state.tracked[ref.digest] = TrackedBatch(ref, state.now)


def note_ordered(state: State, ref: BatchRef) -> None:
    """Stop tracking a batch that has been ordered."""
    state.pending.discard(ref.digest)
    state.tracked.pop(ref.digest, None)


def _newest_block(state: State) -> bytes:
    """Return the id of this round's proposal, or else of the newest certified block."""
    return state.proposal.id if state.proposal is not None else block_of(state.high_qc)


def newest_branch(state: State) -> list[BlockNode]:
    """List the uncommitted blocks on the newest branch, newest first."""
    return list(state.tree.branch(_newest_block(state)))


def is_unfinished(state: State) -> bool:
    """Return whether more blocks are needed to commit the batches already proposed."""
    branch = newest_branch(state)
    if any(node.block.refs for node in branch):
        return True
    # A newer QC may have arrived after this round's proposal, which then does not extend it.
    if state.proposal is not None and state.tree.batches_in_branch(block_of(state.high_qc)):
        return True
    # Undecided empty blocks may fill the window. More of them commit those, and then the window moves for the batches.
    if state.tracked and len(branch) >= state.chain_length and branch[0].height >= state.vote_limit:
        return True
    # A gap above the committed height: the missing blocks may contain batches.
    return bool(branch) and branch[-1].height > state.committed + 1


def window_is_full(state: State) -> bool:
    """Return whether ordering more batches must wait for the next stable checkpoint."""
    if state.is_left_behind:
        return True
    return state.committed >= state.vote_limit or (not is_unfinished(state) and next_height(state) > state.vote_limit)


def next_height(state: State) -> int:
    """Return the height that a child of the newest certified block would have."""
    header = state.tree.header(block_of(state.high_qc))
    return (header.height if header is not None else state.committed) + 1


def has_work(state: State) -> bool:
    """Return whether any batch is waiting to be proposed or committed."""
    return bool(state.tracked) or is_unfinished(state)


# --- Forwarding -------------------------------------------------------------------------------------------------------


def forward_to_leader(state: State, leader: ReplicaIndex | None, out: list[EngineOutput]) -> bool:
    """Forward overdue batches to the leader, if the leader is known.

    Returns:
        Whether any unproposed batch is overdue.
    """
    due = state.now - state.options.relay_after_ms
    in_blocks = state.tree.batches_in_branch(_newest_block(state))
    offered: list[BatchRef] = []
    waiting = False
    for digest, watched in state.tracked.items():
        if watched.arrived > due or len(offered) == MAX_FORWARDED:
            break
        if digest in in_blocks:
            continue
        waiting = True
        if leader is not None and watched.offer_to(leader):
            offered.append(watched.ref)
    if leader is not None and offered:
        out.append(ForwardBatches(tuple(offered), leader))
    return waiting


def _forward_around_link(state: State, leader: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Forward the oldest batch immediately if its origin cannot reach the leader.

    Otherwise the leader would sit idle and appear slow.
    """
    oldest = next(iter(state.tracked.values()))
    if state.relays_to(leader, oldest.ref.origin) and oldest.offer_to(leader):
        out.append(ForwardBatches((oldest.ref,), leader))


def forward_to_all(state: State, out: list[EngineOutput], but: ReplicaIndex | None = None) -> None:
    """Forward pending batches to all peers except `but`, so that the peers start their round timers too."""
    receivers = sum(1 << member for member in range(state.quorum.members) if member != but)
    offered = [watched for _, watched in zip(range(MAX_FORWARDED), state.tracked.values(), strict=False)]
    for watched in offered:
        watched.offered |= receivers
    if offered:
        refs = tuple(watched.ref for watched in offered)
        out.extend(ForwardBatches(refs, peer) for peer in state.others if peer != but)


def forward_to_member(state: State, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Forward the oldest pending batches to a member that may have missed them, without starting the round timeout."""
    if refs := tuple(watched.ref for watched in islice(state.tracked.values(), MAX_FORWARDED)):
        out.append(ForwardBatches(refs, peer))


# --- Timers -----------------------------------------------------------------------------------------------------------


def deadline(state: State) -> int | None:
    """Return the current round's deadline, or None if its timeout is not running."""
    if state.has_timed_out or state.waiting_since is None:
        return None
    if state.grace_ms is not None:
        is_here = state.proposal is not None and not state.proposal.missing
        heard_at = state.slow_leaders.since if is_here else None
        return max(state.waiting_since, heard_at or 0) + state.grace_ms
    if may_lack_votes(state):
        wait_ms = max(state.timeout_ms // ABANDONED_DIVISOR, 2 * state.slow_leaders.grace_ms)
        heard_at = max(state.waiting_since, state.slow_leaders.since or 0)
        return min(heard_at + wait_ms, state.waiting_since + state.timeout_ms)
    return state.waiting_since + state.timeout_ms


def may_lack_votes(state: State) -> bool:
    """Return whether this replica has voted in a round in which another member has timed out.

    That member may have skipped the leader by mistake. If f other members are silent, the block cannot be certified
    without its vote. A Byzantine member could exploit this rule, so every round gets the full timeout after one
    failure.
    """
    if state.failures or state.voted_round != state.round:
        return False
    return any(timeout is not None and timeout.round == state.round for timeout in state.timeouts)


def arm_timers(state: State, out: list[EngineOutput], leader: ReplicaIndex | None) -> None:
    """Start the timers that are needed after a step, and cancel all other timers."""
    unfinished = is_unfinished(state)
    work = bool(state.tracked) or unfinished
    if work and not unfinished and leader is not None:
        _forward_around_link(state, leader, out)
    if not work or (not unfinished and window_is_full(state)):
        state.slow_leaders.rest()
    if not work:
        state.waiting_since = None
    elif state.waiting_since is None and (
        unfinished or state.is_skipping_leader or leader == state.own or _is_known_to(state, leader)
    ):
        state.waiting_since = state.now
    if work and not state.has_timed_out:
        _arm_round(state, out)
    else:
        cancel_timer(state, out, ROUND)
    if state.tracked and not state.has_timed_out:
        if RELAY not in state.armed:
            set_timer(state, out, RELAY, state.options.relay_after_ms)
    else:
        cancel_timer(state, out, RELAY)
    if work or state.wanted:
        if RETRANSMIT not in state.armed:
            set_timer(state, out, RETRANSMIT, _retransmit_delay(state))
    else:
        cancel_timer(state, out, RETRANSMIT)


def _arm_round(state: State, out: list[EngineOutput]) -> None:
    """Set the round timer to fire no later than the round's deadline."""
    due = state.armed.get(ROUND)
    if due is None:
        until = deadline(state)
        set_timer(state, out, ROUND, until - state.now if until is not None else state.timeout_ms)
    # If the deadline is now later, leave the timer alone, because its handler rechecks the deadline. If a commit after
    # failed rounds made the deadline earlier, restart the timer.
    elif state.waiting_since is not None and (
        state.is_skipping_leader or may_lack_votes(state) or due > state.waiting_since + state.options.view_timeout_ms
    ):
        until = deadline(state)
        if until is not None and max(until, state.now + 1) < due:
            set_timer(state, out, ROUND, until - state.now)


def _is_known_to(state: State, leader: ReplicaIndex | None) -> bool:
    """Return whether the oldest pending batch was forwarded to the leader."""
    oldest = next(iter(state.tracked.values()), None)
    return oldest is not None and leader is not None and bool(oldest.offered >> leader & 1)


def _retransmit_delay(state: State) -> int:
    """Return the delay until the next retransmission.

    After this replica has timed out, the delay backs off exponentially until the round ends.
    """
    delay = state.options.retransmit_delay_ms
    if not state.has_timed_out:
        passed = state.now - state.entered_at
        return delay - passed if passed < delay else delay
    return max(delay, min(2 * state.options.view_timeout_ms, delay << min(state.retransmissions, 8)))


def is_certified(state: State, round_number: int) -> bool:
    """Return whether a QC for this round or a later round is known."""
    return round_of(state.high_qc) >= round_number
