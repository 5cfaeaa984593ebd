"""Recovery from message loss through retransmission and replies to fetch requests."""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received, TimerFired
from bftkit.core.outputs import Broadcast, EngineOutput, Send, StartCatchUp
from bftkit.core.timers import set_timer
from bftkit_pbft.messages import (
    CommitVote,
    FetchNewView,
    FetchProposal,
    FetchViewChange,
    PrePrepareCopy,
    Suspect,
    ViewChangeCopy,
)
from bftkit_pbft.new_view import missing_votes
from bftkit_pbft.normal_case import may_resend, may_vote, own_prepare, repeat_votes, request_batch, send_new_view
from bftkit_pbft.state import RETRANSMIT, Slot, State

REPEATED_POSITIONS = 32
"""Maximum number of positions whose messages are retransmitted together, oldest first."""

MAX_DOUBLINGS = 3
"""How often the delay between retransmissions of a VIEW-CHANGE doubles while no further member joins."""

CANDIDATE_ROUNDS = 16
"""Number of retransmissions after which unverified NEW-VIEWs are dropped, in case their primary is Byzantine."""


def arm_timer(state: State, out: list[EngineOutput]) -> None:
    """Start the retransmission timer after a step, if the replica is waiting for any message."""
    is_behind = state.committed < max(state.top, state.low)
    if RETRANSMIT not in state.armed and (is_behind or state.suspects or not state.active or state.candidates):
        state.overdue_through = state.top
        set_timer(state, out, RETRANSMIT, state.options.retransmit_ms)


def on_retransmit_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Retransmit unanswered messages, and request missing messages from peers."""
    out: list[EngineOutput] = []
    if state.suspects:
        out.append(Broadcast(Suspect(state.view)))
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
        repeat_view_change(state, out)
    elif state.new_view is not None and not state.new_view.signature:
        out.append(Broadcast(state.new_view))  # the replica restarted before it was sent
    overdue = range(max(state.committed, state.low) + 1, min(state.top, state.overdue_through) + 1)
    for position in overdue[:REPEATED_POSITIONS]:
        repeat_position(state, position, state.slots.get(position), out)
    return out


def repeat_view_change(state: State, out: list[EngineOutput]) -> None:
    """Broadcast this replica's VIEW-CHANGE again, with exponential backoff because the message may be long."""
    delay_ms = state.options.retransmit_ms << min(state.view_change_rounds, MAX_DOUBLINGS)
    if state.own_view_change is not None and state.now - state.view_change_sent_at >= delay_ms:
        out.append(Broadcast(state.own_view_change))
        state.view_change_sent_at = state.now
        state.view_change_rounds += 1


def repeat_position(state: State, position: int, slot: Slot | None, out: list[EngineOutput]) -> None:
    """Retransmit this replica's votes for an undecided position, or request what it needs in order to vote."""
    if slot is None or slot.refs is None:
        others, view = state.others, state.followed_view
        asked = (state.context.leaders.leader(view), others[state.retransmissions % len(others)]) if others else ()
        out.extend(Send(peer, FetchProposal(view, position)) for peer in dict.fromkeys(asked) if peer != state.own)
    elif slot.decision is None:
        request_batch(state, slot, out)
        if slot.voted and may_vote(state, position):
            out.append(Broadcast(own_prepare(state, slot)))
            if slot.commit_voted:
                out.append(Broadcast(CommitVote(state.view, position, slot.digest)))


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
