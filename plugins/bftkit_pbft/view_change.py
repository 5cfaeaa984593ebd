"""View changes: suspecting the primary, leaving its view, and VIEW-CHANGE messages (PBFT §4.4, liveness §4.5.2)."""

from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import CaughtUp, MembersAway, Received, SuspectLeader, TimerFired
from bftkit.core.outputs import Broadcast, EngineOutput, Persist, ReportEquivocation, Send
from bftkit.core.timers import cancel_timer
from bftkit.core.votes import EquivocationProof
from bftkit_pbft.checkpointing import on_synced
from bftkit_pbft.messages import Suspect, ViewChange, ViewChangeCopy, ViewLeft
from bftkit_pbft.new_view import keep_named, make_new_view, retry_pending
from bftkit_pbft.normal_case import (
    fetch_new_view,
    just_entered,
    may_resend,
    send_new_view,
    send_newer_view,
    suspect_costly_primary,
)
from bftkit_pbft.request_timers import (
    RELAY,
    VIEW_CHANGE,
    WATCH,
    deadline,
    extend_for_full_window,
)
from bftkit_pbft.retransmission import forward_to_all, repeat_undecided
from bftkit_pbft.state import State

VIEWS_KEPT = 3
"""Maximum number of VIEW-CHANGEs stored per member.

Those for the highest views are kept.
"""


# --- Leaving a view ---------------------------------------------------------------------------------------------------


def on_watch_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Broadcast that this replica suspects the primary, if the oldest batch has waited too long.

    The timer is then restarted, so the message repeats until there is progress.
    """
    out: list[EngineOutput] = []
    until = deadline(state)
    if not state.active or until is None or until > state.now or state.is_left_behind:
        return out
    if extend_for_full_window(state):
        return out
    # In PBFT §4.4 a backup leaves the view immediately, so a briefly partitioned replica is sidelined until the others
    # follow. In this engine it stays and votes until f + 1 members suspect the primary.
    out.append(Broadcast(Suspect(state.view)))
    forward_to_all(state, out)
    return out


def on_suspect_leader(state: State, event: SuspectLeader) -> list[EngineOutput]:
    """Broadcast a suspicion when the host reports the current primary as slow or faulty."""
    is_primary = state.active and event.member == state.primary
    return suspect_costly_primary(state) if is_primary else []


def on_members_away(state: State, event: MembersAway) -> list[EngineOutput]:
    """Record which members are unavailable, and resend missed messages to members that have reconnected."""
    out: list[EngineOutput] = []
    for member in state.unreachable:
        if member in event.unreachable:
            continue
        if member in event.away:
            send_new_view(state, member, out)
        # While another member is away, a quorum may need this one.
        if any(other != member for other in event.away):
            repeat_undecided(state, member, out)
    state.away, state.unreachable = event.away, event.unreachable
    return out


def skip_view(state: State, out: list[EngineOutput]) -> None:
    """Suspect the primary immediately if the current view cannot make progress but another view could.

    Called after each step while a member is away or a view change is in progress. The replica does not leave the view
    yet: a Byzantine primary could announce its absence to a single backup, which would then wait alone in the next
    view.
    """
    if state.skipped_view == state.view or state.own in state.away:
        return
    quorum = state.quorum
    present = quorum.others((*state.away, *state.unreachable))
    if state.primary in state.away:
        # The primary still takes part in the view change while it is connected.
        is_useless = quorum.is_quorum(present if state.primary in state.unreachable else [*present, state.primary])
    elif not state.active:
        # As with the timer, a quorum must have left the views below (PBFT §4.5.2).
        is_useless = state.primary not in present and VIEW_CHANGE in state.armed
    else:
        # A member that left the view on its own is needed for a quorum once another member stops. A Byzantine member
        # can leave every view, so follow at most once per timeout.
        views = highest_views(state)
        staying = [member for member in present if views[member] <= state.view]
        is_useless = quorum.is_quorum(present) and not quorum.is_quorum(staying) and state.now >= state.follows_again_at
        if is_useless:
            state.follows_again_at = state.now + state.options.view_timeout_ms
    if is_useless:
        state.skipped_view = state.view
        out.append(Broadcast(Suspect(state.view)))


def on_suspect(state: State, event: Received) -> list[EngineOutput]:
    """Record that a member suspects the primary.

    The suspicion expires after one view timeout.
    """
    out: list[EngineOutput] = []
    message: Suspect = event.message
    if message.view < state.view:
        send_newer_view(state, event.sender, message.view, out)
    elif message.view > state.view:
        fetch_new_view(state, event.sender, message.view, out)
    state.suspected[event.sender] = (message.view, state.now)
    follow_suspicion(state, out)
    return out


def follow_suspicion(state: State, out: list[EngineOutput]) -> None:
    """Leave the view once f + 1 members have suspected the primary or moved to a later view.

    This threshold guarantees that at least one of those members is correct.
    """
    fresh = state.now - state.options.view_timeout_ms
    against = [
        member
        for member, ((suspected, heard), left) in enumerate(zip(state.suspected, highest_views(state), strict=True))
        if left > state.view or (suspected == state.view and heard >= fresh)
    ]
    if state.quorum.includes_correct(against):
        leave_view(state, state.view + 1, out)


def on_caught_up(state: State, event: CaughtUp) -> list[EngineOutput]:
    """Skip positions learnt through catch-up, and step down as primary if votes are not arriving.

    A primary that learns of commits only through catch-up for a whole timeout can send to a quorum but not receive from
    one. It proposes only as fast as it fetches commits, which is slow but may be enough to avoid suspicion. The paper
    has no such rule, but leaving a view is always safe.
    """
    missed = state.committed + 1
    slot = state.slots.get(missed)
    has_missed_votes = slot is not None and slot.voted and slot.decision is None and event.position > state.committed
    out = on_synced(state, event)
    if has_missed_votes and state.active and state.primary == state.own:
        if state.unheard_since is None or _hears_quorum(state, state.unheard_since[1]):
            state.unheard_since = state.now, missed
        elif state.now - state.unheard_since[0] >= state.options.view_timeout_ms:
            leave_view(state, state.view + 1, out)
    return out


def _hears_quorum(state: State, position: int) -> bool:
    """Return whether a quorum has sent COMMITs for `position` or later.

    Late COMMITs count, because a Byzantine backup can deliver each decision before the slowest correct vote arrives.
    """
    voters = [member for member, voted in state.last_commit_votes.items() if voted >= position]
    return state.quorum.is_quorum([state.own, *voters])


def on_view_change_timeout(state: State, event: TimerFired) -> list[EngineOutput]:
    """Move to the next view because the NEW-VIEW did not arrive in time (PBFT §4.5.2)."""
    out: list[EngineOutput] = []
    if not state.active:
        leave_view(state, state.view + 1, out)
    return out


def leave_view(state: State, view: int, out: list[EngineOutput]) -> None:
    """Permanently leave all views below `view` and broadcast a VIEW-CHANGE (PBFT §4.4)."""
    # An absent primary is not a sign of network delay, so it does not increase the timeout.
    if not state.committed_in_view and state.skipped_view != state.view and state.primary not in state.away:
        state.view_timer.failed()
    state.view, state.active, state.committed_in_view = view, False, False
    state.unheard_since = None
    prepared = (state.slots[position].prepared for position in sorted(state.slots))
    # PBFT §4.4: <VIEW-CHANGE, v + 1, n, C, P, i>, with C for the stable checkpoint and P for the prepared positions.
    message = ViewChange(view, state.stable, tuple(proof for proof in prepared if proof is not None))
    state.own_view_change = message
    for timer in (WATCH, RELAY, VIEW_CHANGE):
        cancel_timer(state, out, timer)
    out.append(Persist(ViewLeft(message)))
    out.append(Broadcast(message))
    state.view_change_sent_at, state.view_change_rounds = state.now, 0
    forward_to_all(state, out)


# --- VIEW-CHANGEs of other members ------------------------------------------------------------------------------------


def on_view_change(state: State, event: Received) -> list[EngineOutput]:
    """Store a VIEW-CHANGE and advance the view change if possible.

    If the requested view has already started, this replica replies with the NEW-VIEW instead.
    """
    out: list[EngineOutput] = []
    message: ViewChange = event.message
    if message.view < state.view or (message.view == state.view and state.active):
        if state.new_view is not None and state.new_view.view >= message.view and not just_entered(state):
            send_new_view(state, event.sender, out)
        return out
    store_view_change(state, event.sender, message, out)
    advance(state, out)
    return out


def on_view_change_copy(state: State, event: Received) -> list[EngineOutput]:
    """Store a VIEW-CHANGE that another member has forwarded."""
    out: list[EngineOutput] = []
    copy: ViewChangeCopy = event.message
    view = copy.view_change.view
    if view > state.view or (view == state.view and not state.active):
        store_view_change(state, copy.signer, copy.view_change, out)
        keep_named(state, copy.signer, copy.view_change)
        retry_pending(state, out)  # it was fetched to verify a NEW-VIEW, not to leave a view
    return out


def store_view_change(state: State, signer: ReplicaIndex, message: ViewChange, out: list[EngineOutput]) -> None:
    """Store a member's VIEW-CHANGE, keeping only that member's `VIEWS_KEPT` highest views.

    A conflicting VIEW-CHANGE for the same view is reported as equivocation.
    """
    kept = state.view_changes[signer]
    known = kept.get(message.view)
    if known is not None:
        first, second = known.statement(), message.statement()
        if first != second:
            out.append(ReportEquivocation(EquivocationProof(signer, first, known.signature, second, message.signature)))
        return
    kept[message.view] = message
    reply_view_change(state, signer, message.view, out)
    if len(kept) > VIEWS_KEPT:
        del kept[min(kept)]


def reply_view_change(state: State, peer: ReplicaIndex, view: int, out: list[EngineOutput]) -> None:
    """Resend this replica's VIEW-CHANGE to a peer that has joined the view change, subject to a rate limit."""
    if state.active or view < state.view or peer == state.own or state.own_view_change is None:
        return
    state.view_change_rounds = 0
    is_due = state.now - state.view_change_sent_at >= state.options.retransmit_delay_ms
    if is_due and may_resend(state, peer, state.own):
        out.append(Send(peer, state.own_view_change))


def advance(state: State, out: list[EngineOutput]) -> None:
    """Advance the view change as far as the stored VIEW-CHANGE messages allow."""
    retry_pending(state, out)
    join_higher_view(state, out)
    follow_suspicion(state, out)
    make_new_view(state, out)


def highest_views(state: State) -> list[int]:
    """List the highest view in each member's stored VIEW-CHANGEs, using 0 for a member without any."""
    return [max(kept, default=0) for kept in state.view_changes]


def join_higher_view(state: State, out: list[EngineOutput]) -> None:
    """Join f + 1 members in a higher view without waiting for the timer (PBFT §4.5.2)."""
    # The view is the highest that f + 1 members have reached or passed. With exactly f + 1 of them it is the smallest
    # of their views, as in the paper. At least one of them is correct.
    view = state.quorum.reached_by_correct(highest_views(state))
    if view > state.view:
        leave_view(state, view, out)
