"""The three phases, broken on purpose (PBFT §4.2, §4.3)."""

from typing import Any

import msgspec

from bftkit.core.log import CommitProof
from bftkit.core.outputs import Commit, Persist
from bftkit.core.votes import VoteTally
from bftkit_pbft import normal_case
from bftkit_pbft.messages import (
    Prepare,
    PrePrepare,
)
from bftkit_pbft.state import RETRANSMIT
from tests.chain import test_key_failures
from tests.mutants.runner import (
    ConformanceHunt,
    GroupTest,
    Mutant,
    doing_nothing,
    fails,
    never_setting,
    rewriting,
)
from tests.mutants.schedules import CALM, CRASHES, LOSSY, ROUGH, Schedules
from tests.plugins import test_lagging_member
from tests.plugins.pbft import test_checkpointing, test_new_view, test_normal_case, test_view_change
from tests.plugins.pbft.parts import block


def _without(kind: type) -> Any:
    """Make a handler whose outputs lack one kind."""

    def make(original: Any) -> Any:
        def handler(*arguments: Any) -> Any:
            out = arguments[-1]
            result = original(*arguments)
            out[:] = [output for output in out if not isinstance(output, kind)]
            return result

        return handler

    return make


def _decide_when_prepared(original: Any) -> Any:
    def decide(state: Any, slot: Any, out: list[Any]) -> None:
        certificate = slot.prepares.certificate(slot.digest)
        if slot.decision is None and certificate is not None and slot.position > state.committed:
            slot.decision = Commit(slot.position, slot.block, CommitProof(certificate))
            normal_case.deliver(state, out)
        original(state, slot, out)

    return decide


def _out_of_order(original: Any) -> Any:
    def deliver(state: Any, out: list[Any]) -> None:
        for position in sorted(state.slots):
            slot = state.slots[position]
            if position > state.committed and slot.decision is not None:
                state.committed = position
                out.append(slot.decision)
                break
        original(state, out)

    return deliver


def _replaceable(original: Any) -> Any:
    def on_pre_prepare(state: Any, event: Any) -> Any:
        message = event.message
        slot = state.slots.get(message.position)
        is_open = slot is not None and slot.has_proposal and slot.decision is None and message.view == state.view
        if is_open and slot.block != message.block:
            slot.digest, slot.prepare_voted, slot.commit_voted = b"", False, False
            slot.prepares = VoteTally(state.quorum)
        return original(state, event)

    return on_pre_prepare


def _counting_for_two(original: Any) -> Any:
    def on_pre_prepare(state: Any, event: Any) -> Any:
        if event.message.view == state.followed_view and (slot := normal_case.admit(state, event, [])) is not None:
            slot.prepares.take((event.sender + 2) % state.quorum.members, event.message)
        return original(state, event)

    return on_pre_prepare


def _old_votes(original: Any) -> Any:
    def admit(state: Any, event: Any, out: list[Any]) -> Any:
        if state.active and event.message.view < state.view:
            event = msgspec.structs.replace(event, message=msgspec.structs.replace(event.message, view=state.view))
        return original(state, event, out)

    return admit


def _votes_of_later_views(to: int, message: Any) -> list[Any]:
    """Vote in many later views as well."""
    if not isinstance(message, Prepare):
        return [message]
    return [msgspec.structs.replace(message, view=message.view + step) for step in range(12)]


def _proposing_twice(to: int, message: Any) -> list[Any]:
    """Follow each proposal with one for a block that the schedule submits."""
    if not isinstance(message, PrePrepare):
        return [message]
    return [message, msgspec.structs.replace(message, block=block("b0"))]


def _any_mode(original: Any) -> Any:
    return lambda state, position: state.low < position <= state.high


def _one_correct_vote(original: Any) -> Any:
    def is_redundant_vote(state: Any, sender: int, message: Any) -> bool:
        slot = state.slots.get(message.position)
        if slot is None:
            return False
        votes = slot.prepares if isinstance(message, Prepare) else slot.commits
        return bool(votes.includes_correct(message.digest))

    return is_redundant_vote


_WINDOW_MOVES = test_checkpointing.test_a_primary_goes_on_when_the_window_moves_but_skips_what_the_host_has_withdrawn

MUTANTS = (
    Mutant(
        "pbft: votes are surplus before the quorum is full",
        "Votes are dropped unverified once f + 1 members have voted alike.",
        "bftkit_pbft.normal_case:is_redundant_vote",
        _one_correct_vote,
        (ConformanceHunt("pbft", "surplus", 4),),
    ),
    Mutant(
        "pbft: a vote is not recorded",
        "PREPARE leaves before its record exists (PBFT §4.2; here: durable before it leaves).",
        "bftkit_pbft.normal_case:vote",
        _without(Persist),
        fails(test_normal_case.test_a_backup_accepts_a_pre_prepare_and_multicasts_a_prepare),
    ),
    Mutant(
        "pbft: prepared is committed",
        "A position is decided by PREPAREs, without COMMITs (PBFT §4.2).",
        "bftkit_pbft.normal_case:decide",
        _decide_when_prepared,
        (Schedules("pbft", CALM), Schedules("pbft", ROUGH)),
    ),
    Mutant(
        "pbft: decisions are handed out as they come",
        "A position is executed before those below it (PBFT §4.2).",
        "bftkit_pbft.normal_case:deliver",
        _out_of_order,
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: a second proposal replaces the first",
        "A backup accepts two PRE-PREPAREs for one view and position (PBFT §4.2).",
        "bftkit_pbft.normal_case:on_pre_prepare",
        _replaceable,
        (Schedules("pbft", CALM, speak=_proposing_twice),),
    ),
    Mutant(
        "pbft: a proposal counts as two votes",
        "A proposal is prepared with fewer than 2f PREPAREs beside it (PBFT §4.2).",
        "bftkit_pbft.normal_case:on_pre_prepare",
        _counting_for_two,
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: a vote without validation",
        "A replica votes for a block that its host has not validated.",
        "bftkit_pbft.normal_case:on_pre_prepare",
        rewriting("is_valid=False", "is_valid=True"),
        fails(test_normal_case.test_a_backup_votes_only_once_its_host_has_validated_the_block),
    ),
    Mutant(
        "pbft: the future is kept without bound",
        "Messages of views that have not begun are kept, however many.",
        "bftkit_pbft.state:initial_state",
        rewriting("maxlen=2 * context.window", ""),
        (Schedules("pbft", CALM, speak=_votes_of_later_views),),
    ),
    Mutant(
        "pbft: old votes count",
        "Votes of an earlier view are counted in this one (PBFT §4.2).",
        "bftkit_pbft.normal_case:admit",
        _old_votes,
        (Schedules("pbft", ROUGH), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: the window stands still",
        "A stable checkpoint moves no water mark (PBFT §4.3).",
        "bftkit_pbft.state:State.advance_window",
        doing_nothing,
        (Schedules("pbft", msgspec.structs.replace(CALM, interval=2)),),
    ),
    Mutant(
        "pbft: votes beyond the window",
        "A replica votes above the high water mark (PBFT §4.3).",
        "bftkit_pbft.normal_case:may_vote",
        rewriting("state.high", "state.window_end"),
        (Schedules("pbft", msgspec.structs.replace(ROUGH, interval=2)), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: votes far ahead of the decisions",
        "A primary leaves a window of prepared positions to the later views.",
        "bftkit_pbft.normal_case:may_vote",
        rewriting(" <= state.reach", ""),
        fails(test_key_failures.test_a_primary_cannot_leave_a_window_of_votes_to_the_later_views),
    ),
    Mutant(
        "pbft: votes far behind the decisions",
        "Each new view signs votes for all decisions since the checkpoint.",
        "bftkit_pbft.normal_case:may_vote",
        rewriting("-state.reach < ", ""),
        fails(test_key_failures.test_a_new_view_needs_no_votes_for_old_decisions),
    ),
    Mutant(
        "pbft: commits beyond the window",
        "The log of a member that gets no checkpoint grows by another window with each view.",
        "bftkit_pbft.normal_case:deliver",
        rewriting("state.committed < state.high and ", ""),
        (GroupTest(test_lagging_member.test_the_records_are_bounded_and_the_member_rejoins, ("pbft", "changing")),),
    ),
    Mutant(
        "pbft: votes in a view change",
        "A replica that has left a view votes for its proposals as if they were the next view's (PBFT §4.4).",
        "bftkit_pbft.normal_case:may_vote",
        _any_mode,
        (Schedules("pbft", ROUGH), Schedules("pbft", CRASHES)),
    ),
    Mutant(
        "pbft: nothing is said again",
        "What was lost is neither repeated nor asked for.",
        "bftkit_pbft.retransmission:on_retransmit_timeout",
        lambda original: lambda state, event: [],
        (Schedules("pbft", ROUGH), Schedules("pbft", LOSSY)),
    ),
    Mutant(
        "pbft: slots below a stable checkpoint are kept",
        "Proposals and votes are never discarded, so memory grows with every position (PBFT §4.3).",
        "bftkit_pbft.state:State.advance_window",
        rewriting(" if position > checkpoint.position", ""),
        (Schedules("pbft", msgspec.structs.replace(CALM, interval=2)),),
    ),
    Mutant(
        "pbft: a withdrawn offer is still proposed",
        "A primary proposes a block that its host has withdrawn.",
        "bftkit_pbft.normal_case:on_offers_withdrawn",
        rewriting("state.offers.clear()", "pass"),
        fails(_WINDOW_MOVES, True),
    ),
    Mutant(
        "pbft: the newest offer is proposed first",
        "A block is ordered before its parent, and is void.",
        "bftkit_pbft.normal_case:propose",
        rewriting("popleft()", "pop()"),
        fails(_WINDOW_MOVES, False),
    ),
    Mutant(
        "pbft: a proposal after a view change needs no validation",
        "A backup takes every block of a later view for a prepared one.",
        "bftkit_pbft.normal_case:on_pre_prepare",
        rewriting("is_valid=False", "is_valid=state.view > 0"),
        fails(test_new_view.test_the_block_of_an_earlier_view_does_not_stand_in_for_another_one_at_its_position),
    ),
    Mutant(
        "pbft: no time to repeat",
        "The retransmission timer is never set.",
        "bftkit.core.timers:set_timer",
        never_setting(RETRANSMIT),
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: one validation covers every proposal",
        "A backup votes for a block that its host has not validated, because the host has validated another one.",
        "bftkit_pbft.normal_case:on_block_validated",
        rewriting("slot.block == event.block", "slot.has_proposal"),
        fails(test_normal_case.test_the_validation_of_a_block_does_not_cover_its_header_at_another_height),
    ),
    Mutant(
        "pbft: a proposal for a committed position needs no validation",
        "A backup votes for any block if the primary proposes it at a committed position.",
        "bftkit_pbft.normal_case:on_pre_prepare",
        rewriting("is_valid=False", "is_valid=slot.position <= state.committed"),
        fails(test_checkpointing.test_a_late_proposal_for_a_committed_position_is_neither_validated_nor_voted_for),
    ),
    Mutant(
        "pbft: a proposal of an earlier view needs validation",
        "The host may refuse a block that a NEW-VIEW proposes again, so that no later view decides its position.",
        "bftkit_pbft.new_view:begin_view",
        rewriting("is_valid=True", "is_valid=one.block is None"),
        fails(test_new_view.test_a_backup_enters_a_view_and_prepares_what_it_begins_with),
    ),
    Mutant(
        "pbft: validation is requested for a view that was left",
        "A deposed primary makes the hosts fetch and store blocks for which no replica votes.",
        "bftkit_pbft.normal_case:on_pre_prepare",
        rewriting("if state.active and ", "if "),
        fails(test_view_change.test_validation_is_requested_for_the_next_view_and_not_for_the_one_that_was_left),
    ),
)
"""All of them."""
