"""The three phases, broken on purpose (PBFT §4.2, §4.3)."""

from collections import deque
from typing import Any

import msgspec

from bftkit.core.log import CommitProof
from bftkit.core.outputs import Commit, Persist
from bftkit_pbft import normal_case
from bftkit_pbft.messages import (
    Prepare,
    PrePrepare,
    proposal_digest,
)
from bftkit_pbft.state import RETRANSMIT
from bftkit_pbft.window import window_length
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
from tests.plugins.pbft import test_checkpointing, test_new_view, test_normal_case, test_retransmission
from tests.plugins.pbft.parts import batch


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
        certificate = slot.prepares.certificate(slot.digest) if slot.refs is not None else None
        if slot.decision is None and certificate is not None and slot.position > state.committed:
            slot.decision = Commit(slot.position, slot.refs, CommitProof(certificate))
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
    def consider_proposal(state: Any, sender: int, signer: int, message: Any) -> Any:
        slot = state.slots.get(message.position)
        if slot is not None and slot.refs is not None and slot.decision is None and message.view == state.view:
            digest = proposal_digest(message.refs)
            if slot.digest != digest:
                slot.refs, slot.digest, slot.voted, slot.commit_voted = None, b"", False, False
        return original(state, sender, signer, message)

    return consider_proposal


def _counting_the_sender(original: Any) -> Any:
    return lambda state, sender, signer, message: original(state, sender, sender, message)


def _counting_for_two(original: Any) -> Any:
    def consider_proposal(state: Any, sender: int, signer: int, message: Any) -> Any:
        slot = normal_case.admit(state, sender, message, [])
        if slot is not None:
            slot.prepares.add((signer + 2) % state.quorum.members, message.statement(), message.signature)
        return original(state, sender, signer, message)

    return consider_proposal


def _without_bodies(original: Any) -> Any:
    def vote(state: Any, slot: Any, out: list[Any]) -> None:
        was_available, slot.is_available = slot.is_available, True
        original(state, slot, out)
        slot.is_available = was_available

    return vote


def _unbounded(original: Any) -> Any:
    def buffer_early(state: Any, sender: int, message: Any, out: list[Any]) -> None:
        if state.early[sender].maxlen is not None:
            state.early[sender] = deque(state.early[sender])
        original(state, sender, message, out)

    return buffer_early


def _old_votes(original: Any) -> Any:
    def admit(state: Any, sender: int, message: Any, out: list[Any]) -> Any:
        if state.active and message.view < state.view:
            message = msgspec.structs.replace(message, view=state.view)
        return original(state, sender, message, out)

    return admit


def _votes_of_later_views(to: int, message: Any) -> list[Any]:
    """Vote in many later views as well."""
    if not isinstance(message, Prepare):
        return [message]
    return [msgspec.structs.replace(message, view=message.view + step) for step in range(12)]


def _proposing_twice(to: int, message: Any) -> list[Any]:
    """Follow each proposal with another one for the same position."""
    if not isinstance(message, PrePrepare):
        return [message]
    return [message, msgspec.structs.replace(message, refs=(batch("rival"),))]


def _twice_the_window(original: Any) -> Any:
    return property(lambda state: original.fget(state) + window_length(state.context))


def _any_mode(original: Any) -> Any:
    return lambda state, position: state.low < position <= state.vote_limit


def _one_correct_vote(original: Any) -> Any:
    def is_redundant_vote(state: Any, sender: int, message: Any) -> bool:
        slot = state.slots.get(message.position)
        if slot is None:
            return False
        votes = slot.prepares if isinstance(message, Prepare) else slot.commits
        return bool(votes.includes_correct(message.digest))

    return is_redundant_vote


def _keeping_slots(original: Any) -> Any:
    def advance_window(state: Any, checkpoint: Any) -> None:
        slots = dict(state.slots)
        original(state, checkpoint)
        state.slots.update(slots)

    return advance_window


MUTANTS = (
    Mutant(
        "pbft: votes are surplus before the quorum is full",
        "Votes are dropped unverified once f + 1 members have voted alike.",
        "bftkit_pbft.normal_case:is_redundant_vote",
        _one_correct_vote,
        (ConformanceHunt("pbft", "surplus", 4),),
    ),
    Mutant(
        "pbft: only what was decided counts as a vote",
        "A member whose vote may have decided something says that it has not voted, until it learns of the decision.",
        "bftkit_pbft.engine:_has_voted",
        lambda original: lambda state: state.committed > state.context.start.position,
        (ConformanceHunt("pbft", "admitted", 4),),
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
        "bftkit_pbft.normal_case:consider_proposal",
        _replaceable,
        (Schedules("pbft", CALM, speak=_proposing_twice),),
    ),
    Mutant(
        "pbft: a forwarded proposal is the vote of its forwarder",
        "A prepared certificate holds the primary's signature in another member's place.",
        "bftkit_pbft.normal_case:consider_proposal",
        _counting_the_sender,
        (GroupTest(test_normal_case.test_a_pre_prepare_is_the_prepare_of_the_primary, (3,)),),
    ),
    Mutant(
        "pbft: a proposal counts as two votes",
        "A proposal is prepared with fewer than 2f PREPAREs beside it (PBFT §4.2).",
        "bftkit_pbft.normal_case:consider_proposal",
        _counting_for_two,
        (Schedules("pbft", ROUGH),),
    ),
    Mutant(
        "pbft: a PREPARE for the new view passes as a proposal",
        "A Byzantine backup can make the host of another one refuse a batch that may be decided.",
        "bftkit_pbft.normal_case:reproposed",
        lambda original: lambda state, position: False,
        (GroupTest(test_normal_case.test_a_pre_prepare_made_from_a_prepare_for_the_new_view_is_not_a_new_proposal),),
    ),
    Mutant(
        "pbft: a vote without the body",
        "A replica votes for batches that it does not hold.",
        "bftkit_pbft.normal_case:vote",
        _without_bodies,
        fails(test_normal_case.test_a_backup_does_not_vote_for_what_it_does_not_hold),
    ),
    Mutant(
        "pbft: the future is kept without bound",
        "Messages of views that have not begun are kept, however many.",
        "bftkit_pbft.normal_case:buffer_early",
        _unbounded,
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
        "bftkit_pbft.checkpointing:advance_window",
        doing_nothing,
        (Schedules("pbft", msgspec.structs.replace(CALM, interval=2)),),
    ),
    Mutant(
        "pbft: votes beyond the window",
        "A replica votes above the high water mark (PBFT §4.3).",
        "bftkit_pbft.state:State.vote_limit",
        _twice_the_window,
        (Schedules("pbft", msgspec.structs.replace(ROUGH, interval=2)), Schedules("pbft", CRASHES)),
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
        "bftkit_pbft.checkpointing:advance_window",
        _keeping_slots,
        (Schedules("pbft", msgspec.structs.replace(CALM, interval=2)),),
    ),
    Mutant(
        "pbft: a withdrawn offer is still proposed",
        "A primary proposes a batch that its host has withdrawn.",
        "bftkit_pbft.normal_case:on_available",
        rewriting("state.offers.pop(ref.digest, None)", "pass"),
        fails(test_checkpointing.test_a_primary_goes_on_when_the_window_moves_but_skips_what_the_host_has_withdrawn),
    ),
    Mutant(
        "pbft: the newest offer is proposed first",
        "A block is ordered before its parent, and is void.",
        "bftkit_pbft.normal_case:propose",
        rewriting("next(iter(state.offers))", "next(reversed(state.offers))"),
        fails(test_normal_case.test_a_primary_proposes_each_offer_at_once_and_in_the_order_of_the_offers),
    ),
    Mutant(
        "pbft: a position stays available in the next view",
        "A backup votes for a batch that its host has not accepted, because it has accepted another one there.",
        "bftkit_pbft.state:State.leave_proposals",
        rewriting("prepared=slot.prepared", "is_available=slot.is_available, prepared=slot.prepared"),
        fails(test_new_view.test_the_batch_of_an_earlier_view_does_not_stand_in_for_another_one_at_its_position),
    ),
    Mutant(
        "pbft: a new proposal has no proposer",
        "The host takes a primary's new batch for a certified one, and does not validate it.",
        "bftkit_pbft.normal_case:request_batch",
        rewriting("if slot.pre_prepare is None", "if True"),
        fails(test_normal_case.test_a_backup_does_not_vote_for_what_it_does_not_hold),
    ),
    Mutant(
        "pbft: a proposal for a committed position has no proposer",
        "The host takes any batch for a certified one if the primary proposes it at a committed position.",
        "bftkit_pbft.normal_case:request_batch",
        rewriting("if slot.pre_prepare is None", "if slot.pre_prepare is None or slot.position <= state.committed"),
        fails(test_checkpointing.test_a_late_proposal_for_a_committed_position_does_not_count_as_certified),
    ),
    Mutant(
        "pbft: a proposal of an earlier view has a proposer",
        "The host may refuse a batch that a NEW-VIEW proposes again, so that no later view decides its position.",
        "bftkit_pbft.normal_case:request_batch",
        rewriting("if slot.pre_prepare is None", "if False"),
        fails(test_normal_case.test_a_pre_prepare_made_from_a_prepare_for_the_new_view_is_not_a_new_proposal),
    ),
    Mutant(
        "pbft: a batch is requested only once",
        "A backup never votes for a batch whose request the host has forgotten.",
        "bftkit_pbft.retransmission:repeat_position",
        rewriting("request_batch(state, slot, out)", "pass"),
        fails(test_retransmission.test_bodies_are_asked_for_again),
    ),
    Mutant(
        "pbft: no time to repeat",
        "The retransmission timer is never set.",
        "bftkit.core.timers:set_timer",
        never_setting(RETRANSMIT),
        (Schedules("pbft", ROUGH),),
    ),
)
"""All of them."""
