"""Changes of views, broken on purpose in the ways in which others have got them wrong (PBFT §4.4, §4.5.2)."""

from typing import Any

import msgspec

from bftkit.core.checkpoint import EMPTY_CHECKPOINT, CheckpointCertificate
from bftkit.core.outputs import Broadcast
from bftkit_pbft import request_timers as watching, view_change
from bftkit_pbft.messages import (
    Prepare,
    ViewChange,
)
from tests.mutants.pbft.schedules import CALM, VIEWS
from tests.mutants.runner import GroupTest, Mutant, Schedules, doing_nothing, fails
from tests.plugins.pbft import test_view_change

_BRIEF = msgspec.structs.replace(CALM, duration_ms=1_500, clients=1, envelopes=8, loss=0.1)
"""Short, since where views never end every moment of it is dear."""
_HEALED_EARLY = msgspec.structs.replace(_BRIEF, duration_ms=100, clients=2, envelopes=30)
"""Most requests come after healing, when views are counted."""


def _leave_without_p(original: Any) -> Any:
    def leave_view(state: Any, view: int, out: list[Any]) -> None:
        original(state, view, out)
        for place, output in enumerate(out):
            message = getattr(output, "message", None)
            if isinstance(output, Broadcast) and isinstance(message, ViewChange):
                bare = msgspec.structs.replace(message, prepared=())
                state.own_view_change = bare
                out[place] = Broadcast(bare)

    return leave_view


def _take_back_all(state: Any, refs: list[Any]) -> None:
    for ref in refs:
        if ref.digest not in state.ordered:
            state.pending.add(ref)
            watching.track_request(state, ref)


def _joins_one(original: Any) -> Any:
    def join(state: Any, out: list[Any]) -> None:
        wanted = [view for view in view_change.highest_views(state) if view > state.view]
        if wanted:
            view_change.leave_view(state, max(wanted), out)

    return join


def _back_by_catching_up(original: Any) -> Any:
    def on_synced(state: Any, event: Any) -> Any:
        out = original(state, event)
        state.active = True
        return out

    return on_synced


def _ask_for_the_next_view(to: int, message: Any) -> list[tuple[int, Any]]:
    """Ask for the next view with each vote."""
    if not isinstance(message, Prepare):
        return [(to, message)]
    return [(to, message), (to, ViewChange(message.view + 1, CheckpointCertificate(EMPTY_CHECKPOINT, None), ()))]


def _joins_the_farthest(original: Any) -> Any:
    def join(state: Any, out: list[Any]) -> None:
        wanted = [view for view in view_change.highest_views(state) if view > state.view]
        if len(wanted) >= state.quorum.weak:
            view_change.leave_view(state, max(wanted), out)

    return join


def _keeps_all(original: Any) -> Any:
    def store_view_change(state: Any, signer: int, message: Any, out: list[Any]) -> None:
        before = dict(state.view_changes[signer])
        original(state, signer, message, out)
        state.view_changes[signer] = {**before, **state.view_changes[signer]}

    return store_view_change


def _deaf_to_checkpoints(original: Any) -> Any:
    return lambda state, event: original(state, event) if state.active else []


def _undecided_only(original: Any) -> Any:
    def deadline(state: Any) -> int | None:
        return state.progress_at + state.view_timer.timeout_ms if watching.has_undecided(state) else None

    return deadline


def _ask_for_a_far_view(to: int, message: Any) -> list[tuple[int, Any]]:
    """Ask for a view far away in place of the next one."""
    if not isinstance(message, ViewChange):
        return [(to, message)]
    return [(to, msgspec.structs.replace(message, view=message.view + 100))]


def _ask_for_many_views(to: int, message: Any) -> list[tuple[int, Any]]:
    """Ask for many later views as well, all of them led by others."""
    if not isinstance(message, ViewChange):
        return [(to, message)]
    return [(to, msgspec.structs.replace(message, view=message.view + 4 * step)) for step in range(9)]


MUTANTS = (
    Mutant(
        "pbft: VIEW-CHANGE without P",
        "A VIEW-CHANGE says nothing of what prepared (PBFT §4.4).",
        "bftkit_pbft.view_change:leave_view",
        _leave_without_p,
        (Schedules(profile=VIEWS),),
    ),
    Mutant(
        "pbft: suspicion changes no view",
        "A replica goes on in a view that f + 1 members suspect (PBFT §4.4, §4.5.2).",
        "bftkit_pbft.view_change:follow_suspicion",
        doing_nothing,
        (Schedules(profile=CALM, behaviour="silent"), Schedules(profile=VIEWS)),
    ),
    Mutant(
        "pbft: one member is followed",
        "A replica joins a single member in a higher view, which may be Byzantine (PBFT §4.5.2).",
        "bftkit_pbft.view_change:join_higher_view",
        _joins_one,
        (Schedules(profile=_HEALED_EARLY, behaviour="asking for the next view", speak=_ask_for_the_next_view),),
    ),
    Mutant(
        "pbft: catching up ends a view change",
        "A replica that has left a view votes again because it has caught up (PBFT §4.4).",
        "bftkit_pbft.checkpointing:on_synced",
        _back_by_catching_up,
        (Schedules(profile=VIEWS), Schedules(profile="all")),
    ),
    Mutant(
        "pbft: the farthest member is followed",
        "Of f + 1 members in higher views, the one that is farthest sets the view (PBFT §4.5.2: the smallest).",
        "bftkit_pbft.view_change:join_higher_view",
        _joins_the_farthest,
        (Schedules(profile=VIEWS, behaviour="asking for a far view", speak=_ask_for_a_far_view),),
    ),
    Mutant(
        "pbft: VIEW-CHANGEs are kept without bound",
        "All VIEW-CHANGEs of a member are kept, one for each view.",
        "bftkit_pbft.view_change:store_view_change",
        _keeps_all,
        (Schedules(profile=VIEWS, behaviour="asking for many views", speak=_ask_for_many_views),),
    ),
    Mutant(
        "pbft: a view change does not hear of checkpoints",
        "A checkpoint that becomes stable during a view change is ignored (concord-bft#2707).",
        "bftkit_pbft.checkpointing:on_stable",
        _deaf_to_checkpoints,
        (Schedules(profile=msgspec.structs.replace(VIEWS, checkpoint_interval=2)), Schedules()),
    ),
    Mutant(
        "pbft: no replica waits for a proposal",
        "The primary's time runs for what he has proposed only, so that he may propose nothing (PBFT §4.4).",
        "bftkit_pbft.request_timers:deadline",
        _undecided_only,
        (Schedules(profile=CALM, behaviour="proposing nothing"),),
    ),
    Mutant(
        "pbft: batches for votes alone outlive their proposal",
        "A further version that was here for a failed proposal is not proposed again (decision 0068).",
        "bftkit_pbft.new_view:take_back",
        lambda original: _take_back_all,
        fails(
            test_view_change.test_the_next_primary_proposes_the_batches_of_a_failed_proposal_unless_they_need_no_order,
            True,
        ),
    ),
    Mutant(
        "pbft: the next primary is waited for",
        "A NEW-VIEW that does not come is waited for without end (PBFT §4.5.2).",
        "bftkit_pbft.view_change:on_view_change_timeout",
        lambda original: lambda state, event: [],
        (Schedules(profile=VIEWS, behaviour="never changing views"), Schedules(profile=VIEWS)),
    ),
    Mutant(
        "pbft: a costly primary stays",
        "A primary that the replica finds slow or faulty is replaced (decision 0068).",
        "bftkit_pbft.view_change:on_suspect_leader",
        lambda original: lambda state, event: [],
        (GroupTest(test_view_change.test_a_group_replaces_a_primary_that_its_nodes_find_too_costly),),
    ),
)
"""All of them."""
