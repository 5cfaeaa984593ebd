"""Recovery from message loss through retransmission and replies to fetch requests."""

from itertools import islice

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, EngineOutput, ForwardBatches, Send, StartCatchUp
from bftkit.core.timers import set_timer
from bftkit_pbft.messages import (
    CommitVote,
    FetchNewView,
    FetchProposal,
    FetchViewChange,
    PrePrepareCopy,
    ViewChangeCopy,
)
from bftkit_pbft.new_view import missing_votes
from bftkit_pbft.normal_case import may_resend, own_prepare, repeat_votes, request_bodies, send_new_view
from bftkit_pbft.request_timers import RETRANSMIT, oldest_tracked
from bftkit_pbft.state import Slot, State

REPEATED_POSITIONS = 32
"""Maximum number of positions whose messages are retransmitted together, oldest first."""

REPEATED_BATCHES = 64
"""Maximum number of batches forwarded to a member when it reconnects."""

CANDIDATE_ROUNDS = 16
"""Number of retransmissions after which unverified NEW-VIEWs are dropped, in case their primary is Byzantine."""


def on_retransmit_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Retransmit unanswered messages, and request missing messages from peers."""
    out: list[EngineOutput] = []
    if state.unsettled_since is None:
        return out
    remaining_ms = state.unsettled_since + state.options.retransmit_delay_ms - state.now
    if remaining_ms > 0:  # the timer was set for earlier messages
        set_timer(state, out, RETRANSMIT, remaining_ms)
        return out
    state.retransmissions += 1
    if state.committed < state.low and state.stable.certificate is not None:
        sources = tuple(signer for signer in state.stable.certificate.signers if signer != state.own)
        out.append(StartCatchUp(state.low, sources, state.stable))
    if state.is_left_behind:
        return out  # it would ignore the replies
    missing = [fetch for candidate in state.candidates.values() for fetch in missing_votes(state, candidate)]
    out.extend(Broadcast(fetch) for fetch in dict.fromkeys(missing))
    if state.retransmissions % CANDIDATE_ROUNDS == 0:
        state.candidates.clear()
    if not state.active:
        if state.own_view_change is not None:
            out.append(Broadcast(state.own_view_change))
            state.view_change_sent_at = state.now
            state.view_change_rounds += 1
        forward_to_all(state, out)
        return out
    if state.new_view is not None and not state.new_view.signature:
        out.append(Broadcast(state.new_view))  # the replica restarted before it was sent
    repeated = 0
    for position in range(max(state.committed, state.low) + 1, state.top + 1):
        slot = state.slots.get(position)
        if slot is not None and slot.decision is not None and not slot.missing:
            continue
        repeat_position(state, position, slot, out)
        repeated += 1
        if repeated == REPEATED_POSITIONS:
            break
    forward_again(state, out)
    return out


def repeat_position(state: State, position: int, slot: Slot | None, out: list[EngineOutput]) -> None:
    """Retransmit this replica's votes for a log position, or fetch the data that it needs in order to vote."""
    if slot is None or slot.refs is None:
        others = state.others
        asked = (state.primary, others[state.retransmissions % len(others)]) if others else ()
        for peer in dict.fromkeys(asked):
            if peer != state.own:
                out.append(Send(peer, FetchProposal(state.view, position)))
        return
    if slot.missing:
        out.append(request_bodies(state, slot))
    if slot.decision is not None or not slot.voted or position > state.vote_limit:
        return
    out.append(Broadcast(own_prepare(state, slot)))
    if slot.commit_voted:
        out.append(Broadcast(CommitVote(state.view, position, slot.digest)))


def repeat_undecided(state: State, peer: ReplicaIndex, out: list[EngineOutput]) -> None:
    """Resend this replica's VIEW-CHANGE or votes to a reconnected member, and forward the pending batches.

    This is not repeated for the same member until those positions are committed or the view changes.
    """
    if (state.view, state.active, state.committed) < state.repeats_from.get(peer, (0, False, 0)):
        return
    before = len(out)
    if not state.active and state.own_view_change is not None:
        out.append(Send(peer, state.own_view_change))
    for position in range(max(state.committed, state.low) + 1, state.top + 1)[:REPEATED_POSITIONS]:
        if (slot := state.slots.get(position)) is not None:
            repeat_votes(state, slot, peer, out)
    waiting = (watched.ref for queue in state.tracked for watched in queue.values())
    if refs := tuple(islice(waiting, REPEATED_BATCHES)):
        out.append(ForwardBatches(refs, peer))
    if len(out) > before:
        state.repeats_from[peer] = state.view, state.active, max(state.top, state.committed + 1)


def forward_again(state: State, out: list[EngineOutput]) -> None:
    """Forward each origin's oldest batch to the primary again if the batch is still unproposed.

    A correct primary may have had no room for the batch, and deserves another chance before being suspected.
    """
    refs = tuple(
        watched.ref
        for watched in oldest_tracked(state)
        if watched.since is not None and watched.ref.digest not in state.ordered
    )
    if refs and state.primary != state.own:
        out.append(ForwardBatches(refs, state.primary))


def forward_to_all(state: State, out: list[EngineOutput]) -> None:
    """Forward the oldest batches to all peers, so that the peers also time out and join the view change."""
    refs = tuple(watched.ref for watched in oldest_tracked(state))
    if refs:
        out.extend(ForwardBatches(refs, peer) for peer in state.others)


# --- Replies ----------------------------------------------------------------------------------------------------------


def on_fetch_proposal(state: State, event: Received) -> list[EngineOutput]:
    """Reply with an accepted proposal and this replica's votes for it."""
    out: list[EngineOutput] = []
    message: FetchProposal = event.message
    if not state.active or message.view != state.view or event.sender == state.own:
        return out
    slot = state.slots.get(message.position)
    if slot is None or slot.refs is None:
        return out
    if slot.pre_prepare is None:
        send_new_view(state, event.sender, out)  # the NEW-VIEW is the proposal
    elif state.primary != state.own:
        out.append(Send(event.sender, PrePrepareCopy(state.primary, slot.pre_prepare)))
    repeat_votes(state, slot, event.sender, out)
    return out


def on_fetch_new_view(state: State, event: Received) -> list[EngineOutput]:
    """Reply with the last NEW-VIEW, if it is for the requested view or a later one."""
    out: list[EngineOutput] = []
    message: FetchNewView = event.message
    if state.new_view is not None and state.new_view.view >= message.view:
        send_new_view(state, event.sender, out)
    return out


def on_fetch_view_change(state: State, event: Received) -> list[EngineOutput]:
    """Reply with the requested VIEW-CHANGE if this replica has a copy."""
    message: FetchViewChange = event.message
    signer: ReplicaIndex = message.signer
    found = state.view_changes[signer].get(message.view)
    if found is None or found.statement().content != message.digest:
        found = state.new_view_votes.get(signer)
    if found is None or found.view != message.view or found.statement().content != message.digest:
        return []
    if not may_resend(state, event.sender, signer):
        return []
    return [Send(event.sender, ViewChangeCopy(signer, found))]
